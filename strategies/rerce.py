"""RERCE-Fed: consensus ADMM without duals for noisy links and sampled clients (Lari et al. 2024, arXiv 2409.13451).

Symbols     f_k: mean loss of client k; x_k: its model; z^n: the server's model after n steps; I: identity matrix;
            d: number of parameters
Objective   min_x sum_k f_k(x), without weights. In the paper f_k are least squares, with the gradient A_k x - b_k.
Client k    when it joins:       x_k = argmin f_k(x) + rho / 2 ||x - z^0||^2; it has the initial model z^0 already
            when it receives s:  x_k^+ = argmin f_k(x) - <grad f_k(x_k), x> + rho / 2 ||x - s||^2
                                 = (I - rho B_k) x_k + rho B_k s  for least squares, B_k = (A_k + rho I)^-1
Server      in each step sends s^n = 2 z^n - z^{n-1} to a cohort of random clients, receives their new x_k, and sets
            z^{n+1} = the mean of these
Links       With ``uplink_noise`` or ``downlink_noise`` sigma, x + sigma N(0, I) arrives when x is sent.
Solver      ``exact`` computes x_k^+ by the formula for least squares, which needs a problem with linear gradients. It
            counts as one local step. ``steps`` suits all problems: the client makes K steps of the local rule from x_k
            along g(x) + v_k + rho (x - s), and then sets v_k <- v_k + rho (x_k^+ - s), with v_k = 0 at first. If the
            steps reach the minimum, v_k is -grad f_k(x_k); if they do not, v_k lets the next task correct the error.
State       2 d on a client (x_k, v_k; for ``exact`` x_k and the matrix B_k), 2 d on the server (z^n, z^{n-1})
Traffic     1 d down, 1 d up per member of the cohort and step; in the first step nothing is sent down
Defaults    rho = 1, ``solver=steps``, no noise; the authors' simulations have sigma^2 = 0.01 or 6.25e-4. ``weighting``
            is always uniform, because z is the plain mean. The authors' rho = 1 is for losses that are sums over
            examples, divided by an error variance of 1e-4. Here losses are means over examples. For ``least_squares``
            the same method then has rho = 1.4e-6 (``experiment=rerce``).
Departures  The authors' code does not store z^1, so that its third s is 2 z^2 - z^0, and it misses the exact solution.
            The paper has no rule for f_k that are not quadratic. A client without examples takes no part. A proximal
            term of the local rule (``local.prox``) is added to rho in the steps, but not in v_k.

With noise, the error of z grows slowly with the number of steps. With small cohorts z stays at some distance from the
optimum, because it is the mean of few x_k.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Allowance,
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    Problem,
    Reply,
    Strategy,
    Task,
    Work,
    Workload,
    check_choice,
    check_int,
    check_number,
    mean,
    only_uniform,
)

MAX_EXACT_SIZE = 4096
"""Most parameters for the exact solver: its matrix takes 64 MB on each client then, in single precision."""


@dataclass
class ProximalStep(LocalSGD):
    """Computes x^+, the minimum over x' of f(x') + <v, x'> + rho / 2 ||x' - s||^2, where s is ``ctx.start``.

    Clients are trained in groups: a vector such as ``x`` is a stack ``[n, d]`` with a row for each of ``n`` clients.
    The client state is ``x``, ``joined`` (1 for clients that have an x), and ``v``. Instead of ``v``, the exact solver
    has ``inverse``, the matrix B.

    Args:
        solver: ``"steps"`` or ``"exact"``.
        uplink_noise: standard deviation of the noise on what the client sends.
        downlink_noise: standard deviation of the noise on what it receives.
        penalty: rho. In the local steps, rho is part of ``prox``.
    """

    solver: str = "steps"
    uplink_noise: float = 0.0
    downlink_noise: float = 0.0
    penalty: float = 1.0
    replaced_methods = ("run", "origin", "finish", "payload_spec")  # a user's rule must not override these
    times_only_steps = True

    def prepare(self, problem: Problem) -> None:
        """For the exact solver, check that the gradient is linear."""
        super().prepare(problem)
        if self.solver == "exact":
            # A linear gradient has g(0) - 2 g(x) + g(2 x) = 0 for every x, up to rounding errors.
            x = torch.linspace(-1, 1, problem.layout.size, dtype=problem.layout.dtype)
            largest_client = int(problem.samples.argmax())
            g = [problem.gradient(i * x, largest_client, None, 0) for i in range(3)]
            if (g[0] - 2 * g[1] + g[2]).norm() > 1e-3 * (g[0].norm() + g[2].norm()):
                raise ConfigError("strategy.solver=exact: must be steps, the gradient of this problem is not linear")

    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        """Start with v = 0 and without x; the exact solver needs the matrix B ``[d, d]`` instead of v."""
        state = {"x": layout.zeros(), "joined": torch.zeros(1, dtype=layout.dtype)}
        if self.solver == "exact":
            return {**state, "inverse": torch.zeros(layout.size, layout.size, dtype=layout.dtype)}
        return {**super().initial_state(layout), **state, "v": layout.zeros()}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        if self.solver == "steps":
            return super().planned_work(task)
        size = task.layout.size
        return [task.over_all("gradient", 0 if task.has_state else size + 1), Work(flops=2 * size**2)]

    def run(self, ctx: Context) -> dict[str, Tensor]:
        """Compute x^+ by one of the solvers, and return what the client sends."""
        if self.solver == "steps":
            return super().run(ctx)
        self.origin(ctx)  # sets s
        return self.finish(ctx, self.minimiser(ctx))

    def origin(self, ctx: Context) -> Tensor:
        """Return x, or s for a client that joins. For all others, add the noise of the downlink to s."""
        joined = ctx.state["joined"]
        if self.downlink_noise:
            ctx.start = ctx.start + joined * self.downlink_noise * _normal(ctx, "downlink noise")
        x = ctx.start_copy()
        return x.copy_(torch.where(joined > 0, ctx.state["x"], x))

    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        """Return g + v, to which :class:`LocalSGD` adds the proximal term."""
        return super().direction(ctx, x, batch) + ctx.state["v"]

    def minimiser(self, ctx: Context) -> Tensor:
        """Return x^+ = x + B rho (s - x), or for clients that join B (rho s + b); store their B = (A + rho I)^-1."""
        x, s, joined, rho = ctx.state["x"], ctx.start, ctx.state["joined"], self.penalty
        right_side = rho * (s - x)  # x^+ - x solves (A + rho I) (x^+ - x) = rho (s - x)
        if not bool(joined.all()):
            # The gradient is A x - b. At 0 this is -b, and at the i-th unit vector it is column i of A, minus b.
            minus_b = ctx.grad(torch.zeros_like(s))
            identity = torch.eye(s.shape[-1], dtype=s.dtype, device=s.device)
            columns = [ctx.grad(unit.expand_as(s)) - minus_b for unit in identity]
            inverse = torch.linalg.inv(torch.stack(columns, dim=-1) + rho * identity)
            ctx.state["inverse"] = torch.where(joined.unsqueeze(2) > 0, ctx.state["inverse"], inverse)
            right_side = torch.where(joined > 0, right_side, rho * s - minus_b)
        return joined * x + (ctx.state["inverse"] * right_side.unsqueeze(1)).sum(dim=-1)

    def finish(self, ctx: Context, x: Tensor) -> dict[str, Tensor]:
        """Store x^+ and v^+ = v + rho (x^+ - s), and return what the server receives, with its noise."""
        if self.solver == "steps":
            ctx.state["v"] = ctx.state["v"] + self.penalty * (x - ctx.start)
        sent = self.upload(ctx, x)
        if self.uplink_noise:
            sent = sent + self.uplink_noise * _normal(ctx, "uplink noise")
        ctx.state["x"], ctx.state["joined"] = x, torch.ones_like(ctx.state["joined"])
        return {"model": sent}

    def upload(self, ctx: Context, x: Tensor) -> Tensor:
        """Return what clients send, given x^+ ``[n, d]``: x^+ itself."""
        return x


@dataclass
class ContinualStep(ProximalStep):
    """A step of RERCE-Fed with continual local updates: the client also stores r, the last s that it has received.

    Args:
        selected: False for clients that receive and send nothing in this step: they use r in place of s.
    """

    selected: bool = True

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "received": layout.zeros()}

    def origin(self, ctx: Context) -> Tensor:
        """Return x. Selected clients store r <- s, and others use s = r."""
        if not self.selected:
            ctx.start = ctx.state["received"]
            return ctx.start_copy().copy_(ctx.state["x"])
        x = super().origin(ctx)
        ctx.state["received"] = ctx.start
        return x

    def upload(self, ctx: Context, x: Tensor) -> Tensor:
        """Return 2 x^+ - x. For a client that joins, x is z^0, which is its s."""
        return 2 * x - torch.where(ctx.state["joined"] > 0, ctx.state["x"], ctx.start)


def _normal(ctx: Context, purpose: str) -> Tensor:
    """Return standard normal numbers ``[n, d]`` that depend on each client's task only."""
    return torch.from_numpy(ctx.rng(purpose).normal(ctx.start.shape[-1])).to(ctx.start)


class RERCE(Strategy):
    """A server that sends an extrapolated model to a cohort in each step, and takes the mean of the cohort's models.

    Args:
        rho: penalty on the distance between the clients' models and the global model.
        solver: how clients minimise: steps of the local rule, or exact, for problems whose gradient is linear.
        uplink_noise: standard deviation of the noise on every number sent up.
        downlink_noise: standard deviation of the noise on every number sent down.
        weighting: always uniform: the global model is the plain mean of the clients'.

    Attributes:
        joined: ``[clients]``: True for clients that have an x_k.
        waiting: tasks of the current step that have not ended.
        replies: updates of the current step.
        finished: completed steps; each is a round of the run.
        running: True if the current step has tasks.
    """

    no_server_reason = "takes the mean of models and adds no step"
    sends_other_models = True
    no_transfer_reason = "silent replies are only published so that their clients keep x_k; the model uses the uploads"
    local_rule: ClassVar[type[ProximalStep]] = ProximalStep
    """The rule that wraps the user's ``local``."""
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        rho: float = 1.0,
        solver: str = "steps",
        uplink_noise: float = 0.0,
        downlink_noise: float = 0.0,
        weighting: str = "uniform",
    ) -> None:
        local = local if local is not None else LocalSGD()
        self.solver = check_choice("solver", solver, ("steps", "exact"))
        if solver == "exact":
            if local != LocalSGD():
                raise ConfigError(
                    "solver=exact: makes no local steps, so settings of local have no effect; leave them out"
                )
            local = local.replace(steps=1)
        rho = check_number("rho", rho, above=0)
        rule = self.local_rule.wrapping(
            local,
            prox=local.prox + rho,
            penalty=rho,
            solver=solver,
            uplink_noise=check_number("uplink_noise", uplink_noise, minimum=0),
            downlink_noise=check_number("downlink_noise", downlink_noise, minimum=0),
            uploads="model",
        )
        super().__init__(rule)
        self.weighting = only_uniform(weighting, "the server's model is the plain mean of the clients'")
        self.waiting: set[int] = set()
        self.replies: list[Reply] = []
        self.finished = 0
        self.running = False

    @override
    def allowed_concurrency(self, fed: Federation) -> Allowance:
        return Allowance(fed.cohort, "cohort")

    @override
    def check_federation(self, fed: Federation) -> None:
        if fed.layout.statistics:
            raise ConfigError("problem.buffers=average: RERCE-Fed extrapolates models, also variances; take local")
        if self.solver == "exact" and not 0 < fed.layout.size <= MAX_EXACT_SIZE:
            raise ConfigError(f"strategy.solver=exact: needs a matrix of {fed.layout.size}^2 numbers; take steps")

    @override
    def planned_workload(
        self, rounds: int, cohort: int, clients: NDArray[np.int64], edge_of: NDArray[np.int64] | None
    ) -> Workload:
        later = super().planned_workload(max(0, rounds - 1), cohort, clients, edge_of)
        return later._replace(tasks=1 + later.tasks)  # all clients join in the first step

    @override
    def rounds(self, fed: Federation) -> int:
        return self.finished

    def start(self, fed: Federation) -> None:
        """Set z^0 to the initial model."""
        self.initial = self.z = self.previous = fed.model
        self.joined = np.zeros(fed.clients, dtype=np.bool_)

    def on_samples(self, fed: Federation, before: NDArray[np.int64]) -> None:
        """Reject the changes that the method cannot follow, because its server has no duals to correct."""
        if self.joined.any() and fed.samples[before == 0].any():
            raise ConfigError(
                "strategy: RERCE cannot take a client that joins late; raise deployment.wait_seconds so that all "
                "clients start together, or take strategy=fedadmm"
            )
        if getattr(self.jobs["train"], "solver", "") == "exact" and (fed.samples != before)[self.joined].any():
            raise ConfigError("strategy.solver=exact: cannot follow a client's new examples; take solver=steps")

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        self.waiting.discard(reply.task.id)
        self.replies.append(reply)

    @override
    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        self.waiting.discard(task.id)

    def schedule(self, fed: Federation) -> None:
        """When all tasks of a step have ended, make the server's step and begin the next one."""
        if self.waiting:
            return
        self.finished += int(self.running)
        if self.replies:
            replies, self.replies = self.replies, []
            self.joined[[each.client for each in replies]] = True
            model = self.step(fed, [each for each in replies if each.task.tag == "upload"])
            fed.publish(model, used=replies)
        self.waiting = set(self.begin_step(fed))
        self.running = bool(self.waiting)

    def step(self, fed: Federation, uploads: Sequence[Reply]) -> Tensor:
        """Return z^{n+1}, the mean of the x_k in ``uploads``, or z^n if there are none."""
        if uploads:
            self.z, self.previous = mean([each["model"] for each in uploads]), self.z
        return self.z

    def begin_step(self, fed: Federation) -> list[int]:
        """Give tasks to a new cohort, which gets s^n, and to all new clients; return the ids of the tasks.

        New clients join without sending anything. Only in the first step, the cohort consists of new clients.
        """
        available = fed.idle()
        new = available[~self.joined[available]]
        if self.joined.any():
            chosen = fed.pick(fed.cohort, among=available[self.joined[available]])
            tasks = fed.dispatch(chosen, start=2 * self.z - self.previous, tag="upload")
        else:
            chosen = fed.pick(fed.cohort, among=new)
            tasks = fed.dispatch(chosen, start=self.initial, send_start=False, tag="upload")
            new = np.setdiff1d(new, chosen)
        return tasks + fed.dispatch(new, start=self.initial, transfer=False, tag="silent")

    def own_models(self, fed: Federation) -> Mapping[int, Tensor]:
        """Return each client's x_k, unless the local rule trains personal models."""
        return super().own_models(fed) or {
            client: x for client, x in fed.client_states("x").items() if self.joined[client]
        }


class RERCECLU(RERCE):
    """RERCE-Fed with continual local updates, from a second script of the authors: all clients train in every step.

    Client k    x_k^+ = (I - rho B_k) x_k + rho B_k r_k, where r_k is the last model that it has received
    Server      in each step sends z^n to some selected clients, which set r_k = z^n and send q_k = 2 x_k^+ - x_k;
                z^{n+1} = the mean of the last q_k of all clients. In the first step all clients send q_k = 2 x_k - z^0.
    State       3 d on a client (also r_k), N d on the server (all q_k)
    Traffic     1 d down, 1 d up per selected client; in the first step 1 d up from every client
    Defaults    4 clients are selected per step, as in the authors' script; ``cohort`` has no effect. Errors of
                inexact or stochastic steps stay in z, and a neural network diverges. So the default problem is
                ``least_squares``, with 50 steps on all examples.
    Departures  A client that is offline makes no step.

    Args:
        selected: number of clients that send and receive in a step; a step is a round.
    """

    all_clients_participate = True
    local_rule = ContinualStep
    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        rho: float = 1.0,
        selected: int = 4,
        solver: str = "steps",
        uplink_noise: float = 0.0,
        downlink_noise: float = 0.0,
        weighting: str = "uniform",
    ) -> None:
        super().__init__(local, rho, solver, uplink_noise, downlink_noise, weighting)
        self.jobs["continue"] = self.jobs["train"].replace(selected=False, uplink_noise=0.0)
        self.selected = check_int("selected", selected, minimum=1)

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        if given.get("strategy.solver") == "exact" or "local.epochs" in given:
            return {"problem": "least_squares"}
        return {"problem": "least_squares", "local.steps": 50, "local.batch_size": 1000}

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "cohort": f"with strategy.selected={self.selected}"}

    def start(self, fed: Federation) -> None:
        """Set z^0, and reserve memory for the q_k."""
        super().start(fed)
        self.q = fed.model.new_zeros(fed.clients, fed.layout.size)

    def step(self, fed: Federation, uploads: Sequence[Reply]) -> Tensor:
        """Return z^{n+1}, the mean of the last q_k of all clients that have joined."""
        for reply in uploads:
            self.q[reply.client] = reply["model"]
        self.z = self.q[torch.from_numpy(self.joined)].mean(dim=0)
        return self.z

    def begin_step(self, fed: Federation) -> list[int]:
        """Give a task to every available client, and return the ids of the tasks.

        New clients send their first q_k. Of the others, the selected ones receive z^n and send q_k.
        """
        available = fed.idle()
        known = available[self.joined[available]]
        chosen = fed.pick(self.selected, among=known)
        return [
            *fed.dispatch(available[~self.joined[available]], start=self.initial, send_start=False, tag="upload"),
            *fed.dispatch(chosen, start=self.z, tag="upload"),
            *fed.dispatch(np.setdiff1d(known, chosen), start=self.z, job="continue", transfer=False, tag="silent"),
        ]
