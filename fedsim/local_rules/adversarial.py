"""Adversarial training as a local rule."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Context, LocalSGD, PlannedTask, Work
from fedsim.core.checks import MOST_ITERATIONS, check_int, check_number, check_optional_number
from fedsim.core.tensors.device_copies import moved

InputGradient = Callable[[Tensor, Tensor], Tensor]
"""A function that returns the gradient of the loss with respect to examples ``[n, ...]``, given these examples and
their targets."""


class Ascent:
    """Projected gradient ascent: changes examples so that the loss rises (Madry et al. 2018, arXiv 1706.06083).

    A step is ``x' <- x' + step_size * sign(gradient of the loss with respect to x')``. After it, every value (pixel) is
    clipped to within ``radius`` of its original, and to the range of all values in ``x``.

    Args:
        radius: largest change of a value.
        step_size: change of a value in one step.
        steps: number of steps.
    """

    def __init__(self, radius: float, step_size: float, steps: int) -> None:
        self.radius, self.step_size, self.steps = radius, step_size, steps

    def __call__(self, x: Tensor, input_gradient: Callable[[Tensor], Tensor], start: Tensor) -> Tensor:
        """Return the changed examples ``[n, ...]``.

        Args:
            x: the examples, ``[n, ...]``.
            input_gradient: returns the gradient of the loss with respect to examples with the shape of ``x``.
            start: where to start, relative to ``x`` and to the radius: numbers in [-1, 1] with the shape of ``x``.
        """
        low, high = torch.maximum(x - self.radius, x.min()), torch.minimum(x + self.radius, x.max())
        changed = (x + self.radius * start).clamp(low, high)
        for _ in range(self.steps):
            changed = (changed + self.step_size * input_gradient(changed).sign()).clamp(low, high)
        return changed


@dataclass
class Adversarial(LocalSGD):
    """Adversarial training: trains on examples that are changed to raise the loss, so that such changes harm less.

    In every local step, :class:`Ascent` changes the examples of the mini-batch, given the client's current model. It
    starts at random points near the examples. Evaluations get the column ``robust_accuracy``, the accuracy on test
    examples that were changed in the same way. For them, the ascent starts at the examples themselves.

    Source: federated adversarial learning, Li, Song and Yang 2022 (arXiv 2208.03635).

    Args:
        radius: largest change of a value, in the units of the model's inputs.
        step_size: change of a value in one step of the ascent; None takes a quarter of the radius.
        ascent_steps: number of steps of an ascent in training. Each computes a gradient of the examples, and takes as
            long as a local step of SGD unless time follows from FLOPs.
        test_steps: number of steps of an ascent in evaluations.
    """

    radius: float = 0.3
    step_size: float | None = None
    ascent_steps: int = 7
    test_steps: int = 20
    changes_examples = True

    def __post_init__(self) -> None:
        super().__post_init__()
        self.radius = check_number("radius", self.radius, minimum=0)
        self.step_size = check_optional_number("step_size", self.step_size, above=0)
        self.ascent_steps = check_int("ascent_steps", self.ascent_steps, minimum=1, maximum=MOST_ITERATIONS)
        self.test_steps = check_int("test_steps", self.test_steps, minimum=1, maximum=MOST_ITERATIONS)

    def _ascent(self, steps: int) -> Ascent:
        return Ascent(self.radius, self.radius / 4 if self.step_size is None else self.step_size, steps)

    @property
    @override
    def gradients_per_step(self) -> int:
        return (1 + self.ascent_steps) * super().gradients_per_step

    @override
    def planned_work(self, task: PlannedTask) -> list[Work]:
        gradients = task.gradients_per_step / (1 + self.ascent_steps)
        ascent = task.in_steps("input_gradient", task.directions * gradients * self.ascent_steps)
        return [ascent, *super().planned_work(task._replace(gradients_per_step=gradients))]

    @override
    def prepare(self, problem: Any) -> None:
        super().prepare(problem)
        ascent = self._ascent(self.test_steps)

        def robust_accuracy(
            predict: Callable[[Tensor], Tensor], input_gradient: InputGradient, x: Tensor, y: Tensor
        ) -> float:  # of a model, given as two functions, on the test examples x with the classes y
            changed = ascent(x, lambda examples: input_gradient(examples, y), torch.zeros_like(x))
            return float(problem.to_predictions.are_right(predict(changed), y).double().mean())

        problem.add_metric("robust_accuracy", robust_accuracy)

    @override
    def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
        draw = ctx.rng(f"ascent {ctx.step}")

        def change(examples: Tensor, input_gradient: Callable[[Tensor], Tensor]) -> Tensor:
            (uniform,) = draw.uniform(tuple(examples.shape))  # one row, because this rule trains clients one by one
            start = moved(torch.from_numpy(2 * uniform - 1).to(examples.dtype), examples.device)
            return self._ascent(self.ascent_steps)(examples, input_gradient, start)

        return ctx.grad_at(x, batch, change)
