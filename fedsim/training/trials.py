"""Inputs and comparisons for the trials that a trainer makes of a user's local rule before its first task."""

from __future__ import annotations

import copy
import itertools
from bdb import BdbQuit
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor

from fedsim.client import LocalSGD
from fedsim.core.tensors.gpu_errors import is_rejection
from fedsim.training.steppers import CorrectionTypeError
from fedsim.training.tasks import TaskInput

TRIAL_RATE = 0.01
"""The learning rate at which the two forms of a step are compared. That of a run may be 0 at first."""


def other_task(task: TaskInput, factor: float = 1.5) -> TaskInput:
    """Return a task whose tensors are multiplied by a factor, and have small offsets; integers stay as they are."""
    divisors = itertools.count(1)  # with equal offsets, a difference such as `c - c_i` would stay zero

    def changed(tensor: Tensor) -> Tensor:
        return factor * tensor + 0.01 / next(divisors) if tensor.is_floating_point() else tensor

    return replace(
        task,
        start=changed(task.start),
        message={name: changed(tensor) for name, tensor in task.message.items()},
        state={name: changed(tensor) for name, tensor in task.state.items()},
    )


def copy_for_trial(rule: LocalSGD) -> LocalSGD:
    """Return a copy of a rule that shares as little as possible with it."""
    try:
        return copy.deepcopy(rule)
    except Exception:  # user code may raise anything
        return copy.copy(rule)


def are_equal(one: Sequence[Tensor], other: Sequence[Tensor]) -> bool:
    """Return whether tensors have equal values; NaN counts as 0, infinity as the largest number."""
    return len(one) == len(other) and all(
        torch.equal(a.nan_to_num(), b.nan_to_num()) for a, b in zip(one, other, strict=True)
    )


def forms_agree(rule: LocalSGD, start: Tensor, train: Callable[[LocalSGD], list[Tensor]]) -> bool | None:
    """Return whether compiled steps give the result of ``direction``, up to rounding; None if the trial cannot tell.

    Args:
        rule: the local rule.
        start: the model from which the trial starts.
        train: trains a task by a rule, and returns the change of the parameters, the uploads and the state.
    """
    results = []
    for follows_direction in (True, False):
        tried = copy_for_trial(rule)
        tried._follows_direction = follows_direction
        try:
            results.append(train(tried))
        except BdbQuit:
            raise
        except CorrectionTypeError:  # the first task reports it
            return True
        except (Exception, SystemExit) as error:  # an error of `direction` comes again when the task is trained
            if is_rejection(error):
                raise
            return None if follows_direction else False
    plain, compiled = results
    if not plain[0].isfinite().all():
        return None
    rounding = 2 * torch.finfo(start.dtype).eps * start.norm()
    # An upload or a state may magnify the rounding errors of the steps, for example if it divides by the rate.
    tolerances = [1e-4, *[1e-2] * (len(plain) - 1)]
    return [each.shape for each in plain] == [each.shape for each in compiled] and all(
        are_equal([a], [b]) or (a.float() - b.float()).norm() <= tolerance * a.float().norm() + rounding
        for a, b, tolerance in zip(plain, compiled, tolerances, strict=True)
    )


def warning_of_two_forms(rule: LocalSGD) -> str:
    """Return the warning for a rule whose compiled steps differ from its ``direction``."""
    classes = type(rule).__mro__
    owner, method = next((x, name) for x in classes for name in ("as_correction", "corrected_by") if name in vars(x))
    remedy = "delete as_correction" if method == "as_correction" else "state this formula in direction"
    return (
        f"{owner.__name__}.{method} gives other steps in compiled code than direction does, so the clients follow "
        f"direction, which is slower; {remedy}"
    )
