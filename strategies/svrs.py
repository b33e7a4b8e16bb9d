"""SVRS, AccSVRS: few exchanges if clients are similar to data at the server (Lin et al. 2023, arXiv 2304.07504).

Symbols     N: clients that have examples; F_i: mean loss of client i; L: largest curvature of F_1;
            d: number of parameters
Objective   min_x f(x) = 1/N sum_i F_i(x), where f is strongly convex. The first client is the server itself, so that
            tasks with its F_1 cause no traffic.
Similarity  delta, with 1/N sum_i ||grad (F_i - f)(x) - grad (F_i - f)(y)||^2 <= delta^2 ||x - y||^2 for all x and y
Epoch       starts at a point w. All clients send grad F_i(w), with the mean G. From x_0 = w, each step is
            client i, drawn from all    sends grad F_i(x_t) - grad F_i(w);  g_t = G + this difference
            server                      x_{t+1} = argmin_x F_1(x) + <g_t - grad F_1(x_t), x> + ||x - x_t||^2 / (2 theta)
            After each step, the epoch ends with probability 1 / N. Its result is y, the last x_{t+1}.
SVRS        The next epoch starts at w = y.
AccSVRS     The next epoch starts at w = tau z + (1 - tau) y. Before this,
            z <- (z / alpha + mu / 2 y - (w - y) / (N theta)) / (1 / alpha + mu / 2), with z = x_0 at first,
            tau = min(1, sqrt(N mu theta)) / 2 and alpha = N theta / (2 tau); f is mu-strongly convex.
Solver      The server computes x_{t+1} by K steps from x = x_t:
            x <- (x - eta (grad F_1(x) + g_t - grad F_1(x_t)) + eta / theta x_t) / (1 + eta / theta)
State       1 d on a client (grad F_i(w)); 3 d on the server (x, w, G), for AccSVRS 4 d (also z)
Traffic     1 d down, 1 d up per step and per client at the start of an epoch, nothing for the first client. An epoch
            has N steps on average, and exchanges about 4 (N - 1) vectors.
Defaults    theta = 1 / (2 sqrt(N) delta) as in the paper; delta = 1, mu = 0.1, K = 20 and eta = 0.1 suit few problems
Departures  The paper may define the movement of an epoch, (w - y) / (N theta), by gradients at w and y. This would need
            another gradient of all clients. If a client is offline or drops out, the server waits for it. A step of the
            solver takes as long as one pass over the examples of F_1.

For a given accuracy, the number of exchanged vectors grows like N + sqrt(N) delta / mu for SVRS, and like
N + N^(3/4) sqrt(delta / mu) for AccSVRS. It does not depend on L.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim import (
    ConfigError,
    Context,
    Federation,
    Layout,
    LocalSGD,
    PlannedTask,
    Reply,
    SimulationError,
    Strategy,
    Task,
    TensorSpec,
    Work,
    check_int,
    check_number,
    mean,
)
from fedsim.strategies.masha import AnchorGradient


@dataclass
class GradientChange(LocalSGD):
    """Computes grad F_i(x_t) - grad F_i(w). The client state ``anchor`` is grad F_i(w)."""

    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"change": TensorSpec((layout.size,), layout.dtype)}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.over_all("gradient")]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        return {"change": ctx.grad(ctx.start) - ctx.state["anchor"]}


@dataclass
class ProximalStep(LocalSGD):
    """Computes x_{t+1} from x_t, g_t and theta, with all examples of F_1.

    Args:
        solver_steps: K.
    """

    lr: float = 0.1
    solver_steps: int = 20
    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"model": TensorSpec((layout.size,), layout.dtype)}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.over_all("gradient", 1 + self.solver_steps)]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        x, pull = ctx.start, self.lr / ctx.message["theta"]
        correction = ctx.message["gradient"] - ctx.grad(x)
        for _ in range(self.solver_steps):
            x = (x - self.lr * (ctx.grad(x) + correction) + pull * ctx.start) / (1 + pull)
        return {"model": x}


class SVRS(Strategy):
    """Proximal steps on the server's own data, corrected by the gradient of one client in each step.

    Args:
        dissimilarity: delta, how much the curvatures of the clients' functions differ; too small a value may diverge.
        solver_steps: K, the server's gradient steps for one x_{t+1}.
        solver_lr: eta, learning rate of these steps, at most 1 / L, where L is the largest curvature of the first
            client's loss.
    """

    all_clients_participate = sends_other_models = True
    not_private = ("the first client, which is the server",)
    no_transfer_reason = "only the first client has such tasks, and it is the server"

    def __init__(self, dissimilarity: float = 1.0, solver_steps: int = 20, solver_lr: float = 0.1) -> None:
        super().__init__()
        self.dissimilarity = check_number("dissimilarity", dissimilarity, minimum=1e-9)
        self.solver_steps = check_int("solver_steps", solver_steps, minimum=1, maximum=10**5)
        self.solver_lr = check_number("solver_lr", solver_lr, above=0)
        solver = ProximalStep(lr=self.solver_lr, epochs=self.solver_steps + 1, solver_steps=self.solver_steps)
        self.jobs = {"anchor": AnchorGradient(), "train": GradientChange(), "server": solver}
        self.steps = 0
        """Number of steps so far; each is a round of the run."""

    @override
    def unused_settings(self) -> dict[str, str]:
        reason = "because a step asks one client, and a new epoch all of them"
        return {**super().unused_settings(), "selection": reason}

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if fed.layout.statistics:
            name = type(self).__name__
            raise ConfigError(f"problem.buffers=average: {name} trains its model at one client only; take local")

    @override
    def rounds(self, fed: Federation) -> int:
        return self.steps

    def start(self, fed: Federation) -> None:
        """Begin the first epoch from the first model."""
        self.members = np.flatnonzero(fed.samples)
        """Ids of the N clients that have examples. The first is the server."""
        self.theta = 1 / (2 * math.sqrt(len(self.members)) * self.dissimilarity)
        self.begin_epoch(fed.model)

    def begin_epoch(self, w: Tensor) -> None:
        """Set x_0 = w, and ask all clients for grad F_i(w)."""
        self.x = self.w = w
        self.ask("anchor", self.members)

    def ask(self, job: str, clients: NDArray[np.int64]) -> None:
        """Let :meth:`schedule` give a task to each of the clients."""
        self.job, self.missing = job, clients
        self.replies: list[Reply] = []

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Pass g_t and theta to the server's own task, which causes no traffic."""
        return {"gradient": self.g, "theta": self.g.new_full((1,), self.theta)} if task.job == "server" else {}

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Keep an update until all have arrived."""
        self.replies.append(reply)
        self.missing = self.missing[self.missing != reply.client]

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """End the run if an update is not finite: the client would compute the same one again. Else wait for it."""
        if why == "rejected":
            raise SimulationError(
                f"{type(self).__name__} has diverged: numbers from client {task.client} are not finite; take a smaller "
                "strategy.solver_lr or a larger strategy.dissimilarity"
            )

    def schedule(self, fed: Federation) -> None:
        """When all updates have arrived, continue. Then give tasks to all clients that have none and must reply."""
        if not len(self.missing):
            {"anchor": self.end_anchor, "train": self.end_change, "server": self.end_step}[self.job](fed)
        ready = np.intersect1d(self.missing, fed.idle())
        at_server = ready == self.members[0]
        fed.dispatch(ready[~at_server], start=self.x, job=self.job)
        fed.dispatch(ready[at_server], start=self.x, job=self.job, transfer=False)

    def end_anchor(self, fed: Federation) -> None:
        """Compute G, and begin the first step of the epoch."""
        self.G = mean([reply["anchor"] for reply in self.replies])
        fed.publish(fed.model, used=self.replies)  # the same model, but clients only keep grad F_i(w) if it was used
        self.begin_step(fed)

    def begin_step(self, fed: Federation) -> None:
        """Ask a random client for grad F_i(x_t) - grad F_i(w)."""
        self.ask("train", self.members[fed.rng("client", self.steps).choice(len(self.members), 1)])

    def end_change(self, fed: Federation) -> None:
        """Compute g_t, and let the server compute x_{t+1}."""
        self.g, self.change = self.replies[0]["change"] + self.G, self.replies
        self.ask("server", self.members[:1])

    def end_step(self, fed: Federation) -> None:
        """Publish x_{t+1}. With probability 1 / N, it ends the epoch."""
        self.x = self.replies[0]["model"]
        self.steps += 1
        fed.publish(self.x, used=[*self.change, *self.replies])
        if fed.rng("end of epoch", self.steps).uniform() < 1 / len(self.members):
            self.begin_epoch(self.next_start(self.x))
        else:
            self.begin_step(fed)

    def next_start(self, y: Tensor) -> Tensor:
        """Return the w of the next epoch, given the result y of the last one."""
        return y


class AccSVRS(SVRS):
    """SVRS with momentum between the epochs.

    Args:
        strong_convexity: mu, a lower bound on the curvature of the objective.
    """

    def __init__(
        self,
        dissimilarity: float = 1.0,
        strong_convexity: float = 0.1,
        solver_steps: int = 20,
        solver_lr: float = 0.1,
    ) -> None:
        super().__init__(dissimilarity, solver_steps, solver_lr)
        self.strong_convexity = check_number("strong_convexity", strong_convexity, minimum=1e-9)

    def start(self, fed: Federation) -> None:
        """Set z = x_0, and begin the first epoch."""
        super().start(fed)
        self.z = self.w

    def next_start(self, y: Tensor) -> Tensor:
        """Update z, and return tau z + (1 - tau) y."""
        n_theta, mu = len(self.members) * self.theta, self.strong_convexity
        tau = min(1.0, math.sqrt(mu * n_theta)) / 2
        alpha = n_theta / (2 * tau)
        self.z = (self.z / alpha + mu / 2 * y - (self.w - y) / n_theta) / (1 / alpha + mu / 2)
        return tau * self.z + (1 - tau) * y
