"""FZooS: clients without gradients fit a surrogate of their loss, and follow its gradient (Shu et al. 2023, arXiv
2308.04077).

Symbols     f_i: loss of client i over all its examples, of which it can only compute values; x^r: the server's model
            after r rounds; (X, y): the points at which a client has computed f_i, and the values, shifted and scaled
            to mean 0 and variance 1; l: ``length``; M: ``features``; s^2 = 1e-6; d: number of parameters
Objective   min_x sum_i p_i f_i(x), p_i = 1 / |S| (``uniform``) or n_i / sum_{j in S} n_j, S the clients of a round
Surrogate   mean of a Gaussian process with the kernel k(x, x') = exp(-||x - x'||^2 / (2 l^2)):
            grad mu_i(x) = J(x)^T (k(X, X) + s^2 I)^{-1} y, J(x) the gradients of k(x, X) by x
Features    phi(x) = sqrt(2 / M) cos(Omega^T x + b), the same for all clients: phi(x)^T phi(x') is about k(x, x').
            h_w(x) = phi(x)^T w approximates a loss by M numbers w.
Client i    1. receives x^r, computes f_i at points near it, and sends the w_i for which h_{w_i} fits y best
            2. receives w = sum_i p_i w_i, and makes K steps from x^r along
               grad mu_i(x) + (grad h_w(x) - grad h_{w_i}(x)) / t in step t = 1 .. K; sends Delta_i = x_K - x^r.
               Before each step it computes f_i at x, and at points near x.
            Of random points, it takes those at which the surrogate's gradient is least certain.
Server      x^{r+1} = x^r + eta_g sum_i p_i Delta_i
State       (X, y), at most ``history`` points, and w_i on every client; d on the server
Traffic     d + M down, d + M up per client and round, in two exchanges
Defaults    K = 10 as in the authors' code. The others suit up to about 100 parameters. That code has M = 10000, l = 1
            for parameters in [0, 1], and Adam: ``optimizer=adam local.lr=0.01``.
Departures  Surrogate and features have the same kernel here, but different ones in the authors' code. Clients compute
            w_i at the beginning of a round instead of its end, because each round has a new cohort.

:class:`FedZO` estimates gradients from differences along random directions.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Allowance,
    Context,
    Draw,
    Federation,
    Layout,
    LocalSGD,
    PlainStep,
    PlannedTask,
    Reply,
    Strategy,
    Task,
    TensorSpec,
    Work,
    check_choice,
    check_int,
    check_number,
    reply_weights,
    weighted_sum,
)
from fedsim.strategies.fedavg import FedAvg

NOISE = 1e-6
"""s^2, the variance of the noise that the surrogate assumes in the scaled values."""

OWN_PROBLEM = {"problem": "quadratic", "clients": 10}
"""For a run without a problem. With 100 clients, the noise of sampling exceeds the distance to the optimum."""

LARGEST_BLOCK = 2**22
"""How many numbers of J are computed at once, unless one point has more. For all candidates, J can take gigabytes."""


class Surrogate:
    """The Gaussian process of one client, for points ``[h, d]`` and values ``[h]`` in float64."""

    def __init__(self, points: Tensor, values: Tensor, length: float) -> None:
        self.points, self.length = points, length
        self.scale = values.std(correction=0).clamp_min(1e-300) if len(values) else values.new_ones(())
        self.scaled_values = (values - values.mean()) / self.scale
        # By default, cdist subtracts products, whose rounding errors are larger than NOISE far from the origin.
        distances = torch.cdist(points, points, compute_mode="donot_use_mm_for_euclid_dist")
        covariance = torch.exp(-(distances**2) / (2 * length**2))
        self.factor = torch.linalg.cholesky(covariance + NOISE * torch.eye(len(points)).to(points))

    def kernel_gradients(self, x: Tensor) -> Tensor:
        """Return J ``[k, h, d]`` at the points ``x [k, d]``."""
        difference = x.unsqueeze(1) - self.points
        k = torch.exp(-(difference**2).sum(dim=2, keepdim=True) / (2 * self.length**2))
        gradients: Tensor = -difference * k / self.length**2
        return gradients

    def gradient(self, x: Tensor) -> Tensor:
        """Return grad mu(x) ``[d]`` in the units of the values, at ``x [d]``."""
        solution = torch.cholesky_solve(self.scaled_values.unsqueeze(1), self.factor)
        gradient: Tensor = self.scale * (self.kernel_gradients(x.unsqueeze(0))[0] * solution).sum(dim=0)
        return gradient

    def uncertainty(self, x: Tensor) -> Tensor:
        """Return the variance of the scaled gradient, summed over its d entries, at points ``x [k, d]``; ``[k]``."""
        at_once = max(1, LARGEST_BLOCK // self.points.numel())
        if len(x) > at_once:
            return torch.cat([self.uncertainty(each) for each in torch.split(x, at_once)])
        j = self.kernel_gradients(x).transpose(0, 1)  # [h, k, d]
        whitened = torch.linalg.solve_triangular(self.factor, j.flatten(1), upper=False).view(j.shape)
        variance: Tensor = x.shape[1] / self.length**2 - (whitened**2).sum(dim=(0, 2))
        return variance


class Features:
    """The random features phi, which depend only on d and on these settings.

    Args:
        size: d.
        count: M.
        length: l.
        device: the device of the points.
    """

    def __init__(self, size: int, count: int, length: float, device: torch.device | str = "cpu") -> None:
        self.omega = torch.from_numpy(Draw(1).normal((size, count))).div_(length).to(device)
        self.b = 2 * math.pi * torch.from_numpy(Draw(2).uniform(count)).to(device)
        self.factor = math.sqrt(2 / count)

    def __call__(self, x: Tensor) -> Tensor:
        """Return phi at points ``x [k, d]``, ``[k, M]``."""
        return self.factor * torch.cos(x @ self.omega + self.b)

    def gradient(self, x: Tensor, w: Tensor) -> Tensor:
        """Return grad h_w(x) ``[d]`` at ``x [d]``."""
        return -self.factor * self.omega @ (torch.sin(x @ self.omega + self.b) * w)

    def fit(self, surrogate: Surrogate) -> Tensor:
        """Return the w ``[M]`` for which h_w fits the client's values, by ridge regression."""
        phi = self(surrogate.points)
        ridge = phi @ phi.T + NOISE * torch.eye(len(phi)).to(phi)
        w: Tensor = surrogate.scale * phi.T @ torch.linalg.solve(ridge, surrogate.scaled_values)
        return w


@dataclass
class SurrogateRule(LocalSGD):
    """Base of the rules whose clients compute values of their loss. Their state has the points and the values.

    Args:
        features: M.
        length: l.
        queries: how many values a client computes at points near x, each time.
        radius: how far each parameter of these points may be from x.
        history: how many points a client keeps.
        noise: standard deviation of the noise on each value.
    """

    features: int = 500
    length: float = 1.0
    queries: int = 5
    radius: float = 0.01
    history: int = 150
    noise: float = 0.0

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        problem.require_example_losses()

    @property
    @override
    def gradients_per_step(self) -> int:
        return math.ceil((1 + self.queries) / 3)  # a value takes a third of the time of a gradient

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        empty = torch.zeros((0, layout.size), dtype=torch.float64)
        return {**super().initial_state(layout), "points": empty, "values": empty.sum(dim=1)}

    def query(self, ctx: Context, x: Tensor, radius: Tensor) -> list[Surrogate]:
        """Compute f_i at ``x [n, d]`` and at points near it, and return the clients' new surrogates."""
        points, values, name = ctx.state["points"], ctx.state["values"], f"queries {ctx.step}"
        uniform = torch.from_numpy(ctx.rng(name).uniform((4 * self.queries, x.shape[1]))).to(x.device)
        near = x.double().unsqueeze(1) + radius.view(-1, 1, 1) * (2 * uniform - 1)
        if points.shape[1]:
            surrogates = [Surrogate(*known, self.length) for known in zip(points, values, strict=True)]
            variances = [surrogate.uncertainty(each) for surrogate, each in zip(surrogates, near, strict=True)]
            order = torch.stack(variances).argsort(dim=1, descending=True, stable=True)
            near = near.gather(1, order.unsqueeze(2).expand_as(near))
        chosen = torch.cat([near[:, : self.queries], x.double().unsqueeze(1)], dim=1)
        found = torch.cat([ctx.loss(each.to(x)) for each in chosen.unbind(dim=1)], dim=1)
        found += self.noise * torch.from_numpy(ctx.rng(f"noise of {name}").normal(found.shape[1])).to(x.device)
        ctx.state["points"] = points = torch.cat([points, chosen], dim=1)[:, -self.history :]
        ctx.state["values"] = values = torch.cat([values, found], dim=1)[:, -self.history :]
        return [Surrogate(*known, self.length) for known in zip(points, values, strict=True)]


@dataclass
class Fit(SurrogateRule):
    """The first task of a round, which sends w_i."""

    sent_as_statistics = ("w",)
    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"w": TensorSpec((self.features,), torch.float64)}

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "w": torch.zeros(self.features, dtype=torch.float64)}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        points = self.history if task.has_state else min(self.history, 1 + self.queries)
        fit = Work(flops=2 * points * self.features * (task.layout.size + points + 1))
        return [task.over_all("loss", 1 + self.queries), fit]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        radius = ctx.start.new_full((len(ctx.clients),), self.radius, dtype=torch.float64)
        if ctx.state["points"].shape[1]:  # half of the distance to the client's last point, if this is more
            distance = (ctx.start - ctx.state["points"][:, -1]).abs().mean(dim=1)
            radius = torch.maximum(radius, distance / 2)
        features = Features(ctx.start.shape[1], self.features, self.length, ctx.start.device)
        ctx.state["w"] = torch.stack([features.fit(each) for each in self.query(ctx, ctx.start, radius)])
        return {"w": ctx.state["w"]}


@dataclass
class SurrogateSteps(SurrogateRule):
    """The second task of a round: steps along the corrected gradient of the surrogate."""

    replaced_methods = ("run", "make_steps", "direction")  # a user's rule must not override these
    times_only_steps = True

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        corrections = Work(flops=task.steps * 4 * task.layout.size * self.features)
        others = super().planned_work(task._replace(directions=0))
        return [task.over_all("loss", task.steps * (1 + self.queries)), corrections, *others]

    @override
    def begin(self, ctx: Context) -> None:
        super().begin(ctx)
        self.phi = Features(ctx.start.shape[1], self.features, self.length, ctx.start.device)

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        radius = x.new_full((len(x),), self.radius, dtype=torch.float64)
        gradients = []
        for surrogate, point, w, own in zip(
            self.query(ctx, x, radius), x.double(), ctx.message["w"], ctx.state["w"], strict=True
        ):
            correction = self.phi.gradient(point, w - own)  # grad h is linear in w
            gradients.append(surrogate.gradient(point) + correction / (ctx.step + 1))
        return torch.stack(gradients).to(x)


class FZooS(Strategy):
    """Rounds of two exchanges, in which clients only compute values of their loss.

    Args:
        features: M, how many random features describe a client's loss.
        length: l, how far parameters must change for the loss to become very different.
        queries: how many values a client computes before each step, besides the one at its model.
        fit_queries: how many values it computes at the beginning of a round.
        radius: largest distance of these points from the client's model in each parameter; at the beginning of a round,
            half of the distance to the client's last point if this is more.
        history: number of the newest points that a client keeps.
        noise: standard deviation of the noise that is added to all values.
        weighting: weights of updates: samples or uniform.
        server_lr: eta_g, the server learning rate.
    """

    def __init__(
        self,
        local: LocalSGD | None = None,
        features: int = 500,
        length: float = 1.0,
        queries: int = 5,
        fit_queries: int = 20,
        radius: float = 0.01,
        history: int = 150,
        noise: float = 0.0,
        weighting: str = "uniform",
        server_lr: float = 1.0,
        server: PlainStep | None = None,
    ) -> None:
        shared: dict[str, Any] = {
            "features": check_int("features", features, minimum=1, maximum=10**6),
            "length": check_number("length", length, above=1e-100),  # the square of a smaller one is 0
            "radius": check_number("radius", radius, above=0),
            "history": check_int("history", history, minimum=2, maximum=10**4),
            "noise": check_number("noise", noise, minimum=0),
        }
        queries = check_int("queries", queries, minimum=0, maximum=1000)
        local = local if local is not None else LocalSGD()
        steps = 10 if local.steps is None else local.steps
        super().__init__(SurrogateSteps.wrapping(local, steps=steps, queries=queries, **shared), server)
        fit_queries = check_int("fit_queries", fit_queries, minimum=1, maximum=1000)
        self.jobs["fit"] = Fit(steps=1, batch_size=None, queries=fit_queries, **shared)
        self.weighting = check_choice("weighting", weighting, ("samples", "uniform"))
        self.server_lr = check_number("server_lr", server_lr, above=0)
        self.finished = 0
        """Number of completed rounds."""
        self.replies: list[Reply] = []
        """Updates of the current exchange."""
        self.w: Tensor | None = None
        """w in the second exchange of a round, None in the first."""

    @override
    def allowed_concurrency(self, fed: Federation) -> Allowance:
        return Allowance(fed.cohort, "cohort")

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        rule = self.jobs["fit"]
        assert isinstance(rule, Fit)
        # The points and the client's share of Omega, in float64.
        return (rule.history + rule.features / fed.clients) * 8 / fed.layout.dtype.itemsize

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        return OWN_PROBLEM  # each client keeps 150 models, which is too much for a neural network

    @override
    def unused_settings(self) -> dict[str, str]:
        return {**super().unused_settings(), "local.batch_size": "because values are those of all examples"}

    @override
    def rounds(self, fed: Federation) -> int:
        return self.finished

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send w in the second exchange."""
        return {} if self.w is None else {"w": self.w}

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Keep an update until all clients of the exchange have replied, or were lost."""
        self.replies.append(reply)

    def schedule(self, fed: Federation) -> None:
        """Compute w after the first exchange of a round, and x^{r+1} after the second; then begin the next one."""
        if fed.in_flight:
            return
        replies, self.replies = self.replies, []
        p = reply_weights(replies, self.weighting)
        if self.w is None and replies:
            self.w = weighted_sum([reply["w"] for reply in replies], p)
            fed.publish(fed.model, used=replies)  # the same model again, because clients only keep w_i if it was used
            clients = np.intersect1d([reply.client for reply in replies], fed.idle())
            if len(clients):
                fed.dispatch(clients, send_start=False)
                return
        if self.w is not None:
            self.w = None
            self.finished += 1
            if replies and "delta" in replies[0].payload:  # not if no client was left for the second exchange
                step = weighted_sum([reply["delta"] for reply in replies], p)
                fed.publish(fed.model + self.server(self.server_lr * step), used=replies)
        fed.dispatch(fed.pick(fed.cohort), job="fit")


@dataclass
class RandomDifferences(LocalSGD):
    """Estimates each gradient from differences of the loss along random orthonormal directions v_1, ..., v_q.

    Args:
        directions: q, at most d.
        radius: r, length of the differences.
        noise: standard deviation of the noise on each value.
    """

    directions: int = 20
    radius: float = 0.01
    noise: float = 0.0
    replaced_methods = ("run", "direction")  # a user's rule must not override these
    dimension = 10**6
    """d, after :meth:`prepare`."""

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        self.dimension = problem.layout.size
        problem.require_example_losses()

    @property
    @override
    def gradients_per_step(self) -> int:
        values = 1 + min(self.directions, self.dimension)
        return math.ceil(values / 3)  # a value takes a third of the time of a gradient

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        others = super().planned_work(task._replace(gradients_per_step=super().gradients_per_step, directions=0))
        return [task.in_steps("loss", 1 + min(self.directions, self.dimension)), *others]

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        size, count = x.shape[1], min(self.directions, x.shape[1])
        v = x.new_empty(len(x), size, count)
        # One client at a time, because drawing d q numbers takes several times their memory.
        for row, key in enumerate(np.atleast_1d(ctx.rng(f"directions {ctx.step}").key)):
            v[row] = torch.linalg.qr(torch.from_numpy(Draw(int(key)).normal((size, count)))).Q
        moved = [ctx.loss(x + self.radius * each, batch) for each in v.unbind(dim=2)]
        values = torch.cat([ctx.loss(x, batch), *moved], dim=1)
        values += self.noise * torch.from_numpy(ctx.rng(f"noise of values {ctx.step}").normal(1 + count)).to(x.device)
        slopes = (values[:, 1:] - values[:, :1]) / self.radius
        return size / count * v.mul_(slopes.to(x).unsqueeze(1)).sum(dim=2)


class FedZO(FedAvg):
    """FedAvg with gradients that are estimated from values of the loss (Fang et al. 2022, arXiv 2201.09531).

    Client i    as in FedAvg, with (d / q) sum_j v_j (f(x + r v_j) - f(x)) / r instead of the gradient of the
                mini-batch's loss f
    Traffic     1 d down, 1 d up per client and round
    Defaults    q = 20 and r = 0.01, as in the code of FZooS

    Args:
        directions: q, number of random directions for each step; at most d are used.
        radius: r, length of the differences.
        noise: standard deviation of the noise that is added to all values.
    """

    works_on_any_device = True

    def __init__(
        self,
        local: LocalSGD | None = None,
        directions: int = 20,
        radius: float = 0.01,
        noise: float = 0.0,
        weighting: str = "uniform",
        **settings: Any,
    ) -> None:
        rule = RandomDifferences.wrapping(
            local,
            directions=check_int("directions", directions, minimum=1, maximum=10**6),
            radius=check_number("radius", radius, above=0),
            noise=check_number("noise", noise, minimum=0),
        )
        super().__init__(rule, weighting, **settings)

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # The variance of a step grows with d / q, so a neural network needs a much smaller rate.
        return {} if "local.lr" in given else OWN_PROBLEM
