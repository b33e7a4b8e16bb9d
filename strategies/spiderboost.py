"""Private SpiderBoost: private stationary points of non-convex objectives (Arora et al. 2022, arXiv 2206.00846).

Symbols     N: clients that have examples; F_i: mean loss of client i; x_t: the server's model after t rounds;
            q, L0, L1, eta, z: the settings ``period``, ``bound``, ``smoothness``, ``lr``, ``noise``;
            d: number of parameters
Objective   min_x 1/N sum_i F_i(x), with differential privacy for each client as a whole
Client i    sends its gradient in every q-th round; in all other rounds the difference of its gradients at x_t and
            x_{t-1}
Server      clips what clients send to the norm L0, or differences to D = min(L1 ||x_t - x_{t-1}||, 2 L0). From the
            clipped vectors c_i of the b clients of a round it estimates the gradient by v:
            every q-th round    v = 1/b sum_i c_i + normal noise with standard deviation z L0 / b
            all other rounds    v <- v + 1/b sum_i c_i + normal noise with standard deviation z D / b
            x_{t+1} = x_t - eta v
Why         Differences need less noise than gradients, because they are small between near points.
State       none on clients, 3 d on the server (x_t, x_{t-1}, v)
Traffic     2 d down (x_t, x_{t-1}), 1 d up per client and round; every q-th round 1 d down
Defaults    q = 10, L0 = 1, L1 = 10, eta = 0.1 and z = 1; b is the run's ``cohort``
Departures  The result is the last model, while the theorem is about a random one of all rounds. Epsilon is computed as
            with ``privacy=gaussian``, as if every round published one sum with Gaussian noise. In a cohort of fixed
            size, another client takes the place of an absent one, so the sensitivity is 2 L0 or 2 D. A gradient takes
            as long as one epoch of training. The noise follows from the run's seed, which must stay secret.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim import (
    Accountant,
    Context,
    Federation,
    GaussianNoise,
    Layout,
    LocalSGD,
    PlannedTask,
    Reply,
    Round,
    Synchronous,
    Task,
    TensorSpec,
    Work,
    check_int,
    check_number,
    row_norms,
    widened,
)


@dataclass
class FullGradient(LocalSGD):
    """Sends a client's gradient, or its change if the server has sent the previous model, too."""

    times_only_steps = True

    @override
    def payload_spec(self, layout: Layout) -> dict[str, TensorSpec]:
        return {"gradient": TensorSpec((layout.size,), layout.dtype)}

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        return [task.over_all("gradient", 2 if "previous" in task.message else 1)]

    @override
    def run(self, ctx: Context) -> dict[str, Tensor]:
        gradient = ctx.grad(ctx.start)
        if "previous" in ctx.message:
            gradient = gradient - ctx.grad(ctx.message["previous"])
        return {"gradient": gradient}


class SpiderBoost(Synchronous):
    """Private gradient descent that estimates most gradients from the last one and a difference with little noise.

    Args:
        lr: learning rate eta of the server.
        period: number q of rounds between two estimates from gradients alone; 1 is private gradient descent.
        noise: noise multiplier z, the standard deviation of the noise divided by the sensitivity.
        bound: norm L0 to which gradients are clipped.
        smoothness: differences of gradients are clipped to L1 = ``smoothness`` times the distance of the two models, or
            to twice the bound if this is less.
        delta: the delta of the privacy guarantee.
        neighbours: the neighbouring relation of the guarantee, add_remove or zero_out, see
            :class:`fedsim.GaussianNoise`.
    """

    adds_noise = True  # a run then rejects `privacy`, which would add noise a second time
    works_on_any_device = True

    def __init__(
        self,
        lr: float = 0.1,
        period: int = 10,
        noise: float = 1.0,
        bound: float = 1.0,
        smoothness: float = 10.0,
        delta: float = 1e-5,
        round: Round | None = None,
        neighbours: str = "add_remove",
    ) -> None:
        super().__init__(FullGradient(), round)
        self.lr = check_number("lr", lr, above=0)
        self.period = check_int("period", period, minimum=1)
        self.noise = check_number("noise", noise, minimum=0)
        self.bound = check_number("bound", bound, above=0)
        self.smoothness = check_number("smoothness", smoothness, above=0)
        self.privacy = GaussianNoise(noise_multiplier=self.noise, delta=delta, neighbours=neighbours)

    @property
    @override
    def publishes_noise_alone(self) -> bool:
        return self.noise > 0

    @classmethod
    @override
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        # The norm of the noise grows with the root of d. With a neural network, it hides the gradients of ten clients.
        is_tuned = any(f"strategy.{name}" in given for name in ("lr", "period", "noise", "bound", "smoothness"))
        return {} if is_tuned else {"problem": "least_squares"}

    def start(self, fed: Federation) -> None:
        """Set v = 0, and let the first round estimate it from gradients alone."""
        self.v = fed.layout.zeros()
        self.previous: Tensor | None = None
        """x_{t-1}; None in rounds whose estimate uses only gradients."""
        self.accountant = Accountant(self.privacy, fed.clients, self.privacy.neighbours_if(self.absence_leaves_gap))

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Send x_{t-1}, except in rounds whose estimate uses only gradients."""
        return {} if self.previous is None else {"previous": self.previous}

    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Update v, and return x_{t+1} = x_t - eta v."""
        x = fed.model
        b = self.updates_at_once(fed)  # the planned number, because the actual one would reveal who has replied
        largest_norm = self.bound
        if self.previous is not None:  # two gradients of norm L0 differ by at most 2 L0
            largest_norm = min(self.smoothness * float(row_norms(widened(x) - self.previous)), 2 * self.bound)
        if self.noise and self.aggregator.redrawn:  # the first draw was empty, and no client may take its place
            replies = []
        sent = widened(torch.stack([reply["gradient"] for reply in replies] or [torch.zeros_like(x)]))
        norms = row_norms(sent).clamp_min(torch.finfo(sent.dtype).tiny)
        clipped = sent * (largest_norm / norms).clamp_max(1)
        normal = torch.from_numpy(fed.rng("noise", self.draws).normal(len(x))).to(sent)  # new in each round
        estimate = clipped.sum(dim=0) / b + self.noise * largest_norm / b * normal
        self.v = estimate if self.previous is None else self.v + estimate
        self.previous = None if fed.round % self.period == 0 else x
        self.accountant.count_release([reply.client for reply in replies])
        return (x - self.lr * self.v).to(x.dtype)

    def aggregate_nothing(self, fed: Federation) -> Tensor:
        """Make the step with noise alone."""
        return self.aggregate(fed, [])

    @override
    def metrics(self, fed: Federation) -> Mapping[str, float]:
        """Return the epsilon of the client that has taken part most often."""
        return {"epsilon": self.accountant.epsilon()}
