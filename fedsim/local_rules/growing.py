"""A local rule whose mini-batches grow during the training."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD
from fedsim.core.checks import check_number
from fedsim.core.errors import ConfigError
from fedsim.core.vectors import Layout
from fedsim.optimizers.base import Memory


@dataclass
class GrowingBatches(LocalSGD):
    """Averages the gradients of several mini-batches in a step, of more if they disagree: the norm test of AdAdaGrad.

    A *step* is one change of the parameters. It follows the mean gradient ``g`` over ``b`` mini-batches, at first two.
    ``V`` is the variance of the gradients of these mini-batches, summed over all parameters. The next step uses::

        b <- max(b, ceil(V / (noise^2 ||g||^2)))       at most all mini-batches of the client

    So ``b`` never shrinks, and the client keeps ``b`` for its next task. In virtual time, a step takes as long as ``b``
    steps of plain SGD. With ``epochs``, a task processes as many examples as with plain SGD, in fewer steps if ``b`` is
    larger. With ``steps``, a task has this number of steps, and takes longer if ``b`` is larger.

    Other rules make a step for each mini-batch. Therefore ``ctx.step``, ``ctx.steps``, :meth:`local_steps` and the
    column ``steps`` of a run's records count mini-batches here.

    Source: Lau et al. 2024 (arXiv 2402.11215). The authors compare the gradients of single examples, which corresponds
    to ``batch_size=1``. AdAdaGrad is this rule with ``optimizer=adagrad``.

    Args:
        noise: largest standard error of the mean gradient, divided by its norm (eta in the paper).
    """

    noise: float = 0.5

    unmirrored_state = ("batches",)

    def __post_init__(self) -> None:
        super().__post_init__()
        self.noise = check_number("noise", self.noise, above=0)
        if self.batch_size is None:
            raise ConfigError("local.batch_size=null: must be a number, batches of all examples cannot grow")
        if self.optimizer.reads_layers:
            name = type(self.optimizer).__name__
            raise ConfigError(f"local.optimizer={name}: needs one mini-batch for each step, this rule takes several")

    @property
    @override
    def trains_at_dispatch(self) -> bool:
        return self.steps is not None  # only the training shows how many mini-batches these steps need

    @property
    @override
    def trains_alone(self) -> bool:
        return True  # clients differ in the number of mini-batches for a step

    @override
    def require_sgd(self, because: str) -> None:
        raise ConfigError(f"local._target_={type(self).__name__}: makes steps over several mini-batches, but {because}")

    @override
    def initial_state(self, layout: Layout) -> dict[str, Tensor]:
        return {**super().initial_state(layout), "batches": torch.full((1,), 2.0)}

    @override
    def local_steps(self, clients: NDArray[np.int64], samples: NDArray[np.int64]) -> NDArray[np.int64]:
        batches = super().local_steps(clients, samples)
        # With `steps`, the task may need up to all mini-batches in every step. It ends earlier if it needs fewer.
        return batches if self.steps is None else batches * self.batches_per_epoch(samples)

    @override
    def make_steps(self, ctx: Context, x: Tensor) -> Tensor:
        # These attributes do not reach other tasks, because the trainer copies the rule for each task.
        self.max_batches = max(int(self.batches_per_epoch(ctx.samples)[0]), 1)
        self.batches_per_step = min(int(ctx.state["batches"].item()), self.max_batches)
        self.gradients: list[Tensor] = []
        self.steps_left = math.inf if self.steps is None else super().local_steps(ctx.clients, ctx.samples).item()
        x = super().make_steps(ctx, x)
        ctx.state["batches"] = torch.full_like(ctx.state["batches"], self.batches_per_step)
        return x

    @override
    def one_step(self, ctx: Context, x: Tensor, batch: Any, memory: Memory) -> Tensor:
        self.gradients.append(self.direction(ctx, x, batch))
        if len(self.gradients) < self.batches_per_step and ctx.step + 1 < ctx.steps[0]:
            return x  # no step yet: it needs more mini-batches, and the task has some left
        gradients, self.gradients = torch.cat(self.gradients), []
        needed = max(self.batches_per_step, batches_needed(gradients, self.noise))
        self.batches_per_step = min(needed, self.max_batches)
        self.steps_left -= 1
        if not self.steps_left:
            ctx.steps[0] = ctx.step + 1  # ends the task
        return self.apply_gradient(ctx, x, gradients.mean(0, keepdim=True), memory)


def batches_needed(gradients: Tensor, noise: float) -> int:
    """Return how many mini-batches a step needs so that the standard error of its gradient is ``noise`` times its norm.

    The result is 0 if this number cannot be estimated, for example from a single gradient.

    Args:
        gradients: the gradients of ``b`` mini-batches, ``[b, d]``.
        noise: the largest relative standard error, above 0.
    """
    squared_norm = float(gradients.mean(0).square().sum())
    variance = float(gradients.var(0).sum()) if len(gradients) > 1 else 0.0
    needed = variance / (noise**2 * squared_norm) if squared_norm else 0.0
    return math.ceil(min(needed, 1e9)) if math.isfinite(needed) else 0  # more than 1e9 batches are never available
