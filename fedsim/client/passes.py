"""Counts the passes of the model that a local rule has not declared, so that the clock can charge them."""

from __future__ import annotations

from inspect import isroutine
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from fedsim.client.overrides import TRAINING_METHODS
from fedsim.client.sgd import LocalSGD
from fedsim.client.work import PlannedTask, Work
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.core.user_code.shortcuts import ending_override

STEP_DECLARATIONS = ("gradients_per_step", "extra_gradients")
"""The members by which a class declares its work for all compute models."""

FLOP_DECLARATIONS = (*STEP_DECLARATIONS, "planned_work")
"""Those that hold if time follows from FLOPs."""

_KINDS = {"gradient": 0, "input_gradient": 0, "loss": 1}
_IN_STEPS, _OVER_ALL = 0, 1


class Passes(NamedTuple):
    """The passes of the model in a task, in units that also fit the tasks of other clients."""

    gradients: float = 0.0
    """Gradients over a mini-batch, for each local step."""
    losses: float = 0.0
    """Forward passes over a mini-batch, for each local step."""
    full_gradients: float = 0.0
    """Gradients over all examples of the client."""
    full_losses: float = 0.0
    """Forward passes over all examples of the client."""

    def work_in(self, task: PlannedTask) -> list[Work]:
        """Return the work of a task that makes these passes."""
        return [
            task.in_steps("gradient", self.gradients),
            task.in_steps("loss", self.losses),
            task.over_all("gradient", self.full_gradients),
            task.over_all("loss", self.full_losses),
        ]


def undeclared_classes(rule: LocalSGD, declarations: tuple[str, ...] = STEP_DECLARATIONS) -> list[type]:
    """Return the classes of a rule whose methods may make passes that no declaration includes.

    A class declares its work for itself and its base classes. It cannot do so for its subclasses, or for a rule that
    it wraps. The included classes declare all their work, except the passes of a ``client_loss``.
    """
    classes = [each for each in type(rule).__mro__ if each not in LocalSGD.__mro__]
    declaring = [each for each in classes if not vars(each).keys().isdisjoint(declarations)]
    declared = {base for each in declaring for base in each.__mro__}
    return [each for each in classes if each not in declared and _may_make_passes(each)]


def _may_make_passes(kind: type) -> bool:
    if is_fedsim(kind.__module__):
        return "client_loss" in vars(kind)
    return any(isroutine(member) and not name.startswith("__") for name, member in vars(kind).items())


def needs_counting(rule: LocalSGD, declarations: tuple[str, ...] = STEP_DECLARATIONS) -> bool:
    """Return whether a rule may make more passes than it declares."""
    if undeclared_classes(rule, declarations):
        return True
    override = ending_override(rule, TRAINING_METHODS, described=type(rule).__mro__)
    return override is not None and override.is_assigned


class PassCounter:
    """Counts the passes of each task in a stack.

    A rule's own loss is called for parts of a batch, and with ``privacy=examples`` for each example of a batch whose
    size is secret. So the further passes within the loss count as a share of the call of the context that needs them.

    Args:
        rows: number of tasks in the stack. A rule with its own loss has one.
        has_own_loss: whether the rule overrides ``client_loss``.
    """

    def __init__(self, rows: int, has_own_loss: bool) -> None:
        self._has_own_loss = has_own_loss
        self._counts = np.zeros((2, 2, rows))
        """The calls of the context: in steps or over all examples, by kind and row."""
        self._within_loss = np.zeros((2, 2))
        """The further passes of the loss, in the same order."""
        self._calls_of_loss = self._calls_with_examples = 0.0
        """The calls in steps that need the loss, and those in which it had examples. A private batch may be empty."""
        self._loss_examples = 0
        self._further_examples = np.zeros(2)
        """The examples of the loss, and of its further passes by kind, in the present call of the context."""

    def note_loss(self, examples: int) -> None:
        """Note a call of ``client_loss``."""
        self._loss_examples += examples

    def note_within_loss(self, kind: str, examples: int) -> None:
        """Note a further pass of ``client_loss``: a ``gradient``, or a ``loss`` for a forward pass."""
        self._further_examples[_KINDS[kind]] += examples

    def add_in_steps(self, kind: str, count: ArrayLike, rows: int | None = None) -> None:
        """Add passes over a mini-batch that have just ended, for the first ``rows``; one number or one for each."""
        self._add(_IN_STEPS, kind, count, rows)

    def add_over_all(self, kind: str, count: ArrayLike) -> None:
        """Add passes over all examples of each client that have just ended; one number or one for each row."""
        self._add(_OVER_ALL, kind, count, None)

    def _add(self, place: int, kind: str, count: ArrayLike, rows: int | None) -> None:
        self._counts[place, _KINDS[kind], :rows] += np.asarray(count)
        if not self._has_own_loss or kind == "input_gradient":  # which is that of the problem's loss
            return
        calls = np.ravel(count)[0]
        if place == _IN_STEPS:
            self._calls_of_loss += calls
            if self._loss_examples:
                self._calls_with_examples += calls
        if self._loss_examples:
            self._within_loss[place] += calls * self._further_examples / self._loss_examples
            self._loss_examples = 0
            self._further_examples[:] = 0

    def of_row(self, row: int, steps: int) -> Passes | None:
        """Return the passes of a task that has made so many steps; None if all its private batches were empty."""
        counts = self._counts[:, :, row].copy()
        if self._has_own_loss:
            calls, seen = self._calls_of_loss, self._calls_with_examples
            if calls and not seen:
                return None
            counts[_OVER_ALL] += self._within_loss[_OVER_ALL]
            if seen:
                counts[_IN_STEPS] += self._within_loss[_IN_STEPS] * calls / seen
        counts[_IN_STEPS] /= max(steps, 1)
        return Passes(*counts.ravel().tolist())
