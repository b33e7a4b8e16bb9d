"""Lets a module with more outputs than the data have classes train output ``k`` with label ``k``, as in PyTorch.

The data number their labels without gaps, before the module is known. If its trial shows that it has an output for each
label and further ones, the problem numbers the classes again, and repeats its preparation.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.problems.checks.form_choice import given_form
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.copy_trial import difference, restoring, trial
from fedsim.problems.torch_modules.modules import evaluation_mode

_NUMBERING: ContextVar[Encoding | None] = ContextVar("numbering", default=None)


class FurtherOutputsError(Exception):
    """Ends the trial of a module, because the data need a class for each of its ``count`` outputs."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.count = count


@contextmanager
def numbered_as(encoding: Encoding | None) -> Iterator[None]:
    """A context in which problems keep the classes of an encoding, such as a resumed run's; None for no change."""
    token = _NUMBERING.set(encoding or _NUMBERING.get())
    try:
        yield
    finally:
        _NUMBERING.reset(token)


def check_output_count(module: nn.Module, batch: Batch, data: Dataset) -> None:
    """Raise :class:`FurtherOutputsError` if a module has an output for each label of the data, and for others."""
    if count := _further_outputs(module, batch, data):
        raise FurtherOutputsError(count)


def check_renumbering(module: nn.Module, batch: Batch, data: Dataset, hides_outputs: bool = False) -> None:
    """As :func:`check_output_count`, for a user's loss or step. These take any outputs, which may be no classes.

    A module that ``hides_outputs`` returns only its loss. It needs a class for each label that this loss accepts.
    """
    labels, form = given_form(data).values, batch._loss.form
    if not labels or (form and form.values):
        return
    if not (count := _further_outputs(module, batch, data, max(labels) + 1 if hides_outputs else 0)):
        return
    # A loss that only compares labels, as a contrastive one does, is the same for any numbers.
    classes = len(labels) - 1 - torch.arange(len(batch)) % 2
    ours, given = (trial(module, replace(batch, targets=each)) for each in (classes, torch.tensor(labels)[classes]))
    if difference(given, ours):
        raise FurtherOutputsError(count)


def _further_outputs(module: nn.Module, batch: Batch, data: Dataset, if_unknown: int = 0) -> int | None:
    """Return the number of a module's outputs, if each label has one and the data may get a class for each."""
    if not (labels := _labels(data)) or min(labels) < 0:
        return None
    count = if_unknown
    with suppress(Exception), restoring(module, batch._loss.function), evaluation_mode(module):
        outputs = batch.forward(module).outputs
        _, count = (module(batch.inputs.clone()) if outputs is None else outputs).shape  # a step need not return them
    numbering = _NUMBERING.get()
    if count <= max(*labels, data.outputs) or (numbering is not None and numbering.classes != count):
        return None
    return count


def _labels(data: Dataset) -> Sequence[int]:
    """Return the whole number that the user has given for each class; nothing if the labels are strings."""
    if data.targets != "classes" or not data.classes:
        return ()
    if numbers := given_form(data).values:
        return numbers
    # A table's labels are known only after their conversion. Other data may have names beside their numbers.
    were_numbers = data.encoding.inputs["kind"] != "table" and data.as_given is not None and data.as_given.label_dtype
    if data.label_names is None or (were_numbers and not any(str(each).isdecimal() for each in data.label_names)):
        return range(data.classes)
    return ()


def with_classes(data: Dataset, count: int) -> Dataset:
    """Return the data with ``count`` classes, in which each label is the number of its class."""
    labels, names = torch.tensor(list(_labels(data))), None
    if data.label_names and not given_form(data).values:
        names = (*data.label_names, *(f"output {each}" for each in range(len(data.label_names), count)))
    parts: Any = data.train_x, data.test_x
    if data.is_lazy:
        parts = [replace(each, labels=labels[each.labels], classes=count, label_names=names) for each in parts]
    y = labels[data.train_y], labels[data.test_y]
    return replace(data, train_x=parts[0], test_x=parts[1], train_y=y[0], test_y=y[1], classes=count, label_names=names)
