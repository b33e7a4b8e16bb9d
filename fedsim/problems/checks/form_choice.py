"""Decides in which form a user's loss and metrics get their tensors.

The first of these forms with which a function works is taken:

1. *fedsim's form*, see :mod:`fedsim.problems.scoring.measures`.
2. The *given form*: the outputs as the module returns them, and the labels as the user has given them.
3. The labels as floats in the shape of the outputs. Torch's binary losses need that for the labels of files.

The second also replaces the first if only the first is broadcast over the batch.

A function that pairs a tensor with itself, as in ``outputs.view(-1, 1) - outputs``, keeps the first. So does one whose
values in the two forms differ for another reason, such as the labels -1 and 1; the run says so at its start.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from itertools import combinations
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from fedsim.core.errors import warn_once
from fedsim.core.randomness import seeded
from fedsim.data.batching.batches import tensors_in
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.given import FLOATS, FORMS, AsGiven
from fedsim.data.summary import listed
from fedsim.problems.gradients.copy_trial import restoring
from fedsim.problems.scoring.given_form import GivenForm
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.scoring.metric_values import as_numbers, values_by_column

SIZES = (5, 7)
"""Sizes of the batches that are watched. Another axis than that of the examples cannot have both lengths."""


def given_form(data: Dataset, are_scaled: bool = False) -> GivenForm:
    """Return the form of the labels that a data set was made of. Numbers that ``are_scaled`` stay floats."""
    given, names = data.as_given or AsGiven(), data.label_names or ()
    was_flattened = len(given.label_shape) == 1 and data.train_y.ndim == 1 and data.has_targets
    were_numbered = data.targets == "classes" and all(type(each) is int for each in names)
    return GivenForm(
        dtype=FLOATS if are_scaled else given.label_dtype,
        columns=given.label_shape[0] if was_flattened else 0,
        values=names if were_numbered else (),
    )


class FormChoice:
    """Chooses the forms during one preparation of a problem.

    Attributes:
        given: the given form.
        chosen: the entry ``FORMS`` of the run's encoding.
        remarks: a line for ``run.log`` about each function.
        doubts: lines about the functions that work in both forms, with different results.
    """

    def __init__(self, given: GivenForm, of_server: Encoding | None) -> None:
        self.given = given
        self._of_server: Mapping[str, Any] = {} if of_server is None else of_server.inputs.get(FORMS, {})
        self.chosen: dict[str, Any] = {}
        self.remarks: list[str] = []
        self.doubts: list[str] = []

    def choose(
        self, column: str, measure: Measure, outputs: Tensor, targets: Tensor, is_aligned: bool = False
    ) -> Measure:
        """Return a loss or metric in its form. If it fails in all, this is fedsim's, and its check reports the error.

        Args:
            column: ``loss``, or the name of the metric.
            measure: the user's function.
            outputs, targets: a batch in fedsim's form.
            is_aligned: whether the call of the module has moved or dropped an axis of these outputs.
        """
        trial = _FunctionTrial(measure, column == "loss", outputs, targets)
        with restoring(nn.Module(), measure.function), warnings.catch_warnings(action="ignore"):
            form = self._form(column, trial, self.given._replace(unaligns=is_aligned))
        self.chosen[column] = form and form._asdict()
        self.remarks.append(f"{trial.setting}: gets {trial.described(form)}")
        return measure.in_form(form)

    def forget(self) -> None:
        """Drop the choices of a trial that is repeated."""
        self.chosen, self.remarks, self.doubts = {}, [], []

    def recorded_in(self, encoding: Encoding | None) -> Encoding | None:
        """Return an encoding with the chosen forms, from which the nodes of a deployment take them."""
        if encoding is None or not self.chosen:
            return encoding
        return replace(encoding, inputs={**encoding.inputs, FORMS: self.chosen})

    def _form(self, column: str, trial: _FunctionTrial, given: GivenForm) -> GivenForm | None:
        if column in self._of_server:
            fields = self._of_server[column]
            form = GivenForm(**fields) if fields else None
            if trial.run(form).works:  # a node's loader may bring another function of this name
                return form
        if trial.run(None).works:
            return self._better_form(trial, given)
        if trial.resized(len(trial.targets), len(given.values)).run(given).works:
            return given
        floats = GivenForm(FLOATS, unaligns=given.unaligns, like_outputs=True)
        return floats if trial.run(floats).works else None

    def _better_form(self, trial: _FunctionTrial, given: GivenForm) -> GivenForm | None:
        """Compare the first two forms of a function that has worked in fedsim's."""
        ours, own = trial.described(None), trial.described(given)
        if ours == own and not given.unaligns:
            return None
        batches = [trial.resized(size, len(given.values)) for size in SIZES]
        in_ours, as_given = ([each.run(form, is_watched=True) for each in batches] for form in (None, given))
        if not all(each.works for each in as_given) or all(each.has_pairs for each in as_given):
            return None
        if not all(each.works for each in in_ours):
            # The few examples of a loss have fitted by chance. A metric has worked for many, and may need them.
            return given if trial.is_loss else None
        if all(each.has_pairs for each in in_ours):
            # A ranking by `x.view(-1, 1) - x` has no pairs for columns either, but then it compares nothing.
            if trial.run(given).is_void and not trial.run(None).is_void:
                return None
            if all(each.means_pairs for each in in_ours):
                return None
            warn_once(
                f"{trial.setting}: would compare all pairs of examples for {ours}, so it gets {own}, as given; if the "
                "pairs are meant, begin your function by flattening its tensors of the shape [n, 1]"
            )
            return given
        if not all(map(_Attempt.agrees, in_ours, as_given)):
            if given.values:
                ours += f" with the values 0 to {len(given.values) - 1}"
            self.doubts.append(
                f"{trial.setting}: gets {ours}, and has another value for {own}, as they were given; if it is written "
                "for these, take fedsim.StepProblem"
            )
        return None


class _Attempt(NamedTuple):
    """What one call of a function has shown."""

    works: bool
    means: tuple[float, ...] = ()
    has_pairs: bool = False
    """Whether it has made a tensor with two axes that are as long as the batch."""
    is_void: bool = False
    """Whether its value is NaN, or its gradient is 0."""
    means_pairs: bool = False
    """Whether it has paired a tensor with itself, which no mistaken broadcast does."""

    def agrees(self, other: _Attempt) -> bool:
        """Return whether two calls have the same values, up to rounding."""
        return len(self.means) == len(other.means) and np.allclose(self.means, other.means, 1e-4, 1e-6, equal_nan=True)


class _FunctionTrial(NamedTuple):
    """A user's function, and a batch in fedsim's form."""

    measure: Measure
    is_loss: bool
    outputs: Tensor
    targets: Tensor

    @property
    def setting(self) -> str:
        return f"problem.{'loss' if self.is_loss else 'metrics'}={self.measure.name}"

    def described(self, form: GivenForm | None) -> str:
        """Return the shapes and the dtype that the function gets in a form."""
        outputs, labels = self.measure.in_form(form).arguments(self.outputs[:1], self.targets[:1])
        shapes = [", ".join(["n", *map(str, each.shape[1:])]) for each in (outputs, labels)]
        text = f"outputs [{shapes[0]}] and labels [{shapes[1]}] of {str(labels.dtype).removeprefix('torch.')}"
        return f"{text} with the values {listed(form.values)}" if form and form.values else text

    def resized(self, size: int, renumbered: int) -> _FunctionTrial:
        """Return a batch of another size. It has the first and the last of so many ``renumbered`` classes."""
        rows = torch.linspace(0, len(self.targets) - 1, size).round().long()
        targets = self.targets[rows]
        if renumbered:
            targets[0], targets[-1] = 0, renumbered - 1
        return self._replace(outputs=self.outputs[rows], targets=targets)

    def run(self, form: GivenForm | None, is_watched: bool = False) -> _Attempt:
        """Call the function in a form."""
        measure, watch = self.measure.in_form(form), _PairWatch(len(self.targets))
        outputs = self.outputs.detach().requires_grad_(self.is_loss)
        try:
            with seeded(0), torch.set_grad_enabled(self.is_loss), watch if is_watched else nullcontext():
                value = (measure if self.is_loss else measure.precisely)(outputs.clone(), self.targets.clone())
            has_gradient = True
            if self.is_loss:
                if value.shape not in ((), (len(outputs),)):
                    return _Attempt(works=False)
                has_gradient = bool(torch.autograd.grad(value, outputs, torch.ones_like(value))[0].any())
            arrays = list(map(as_numbers, values_by_column(measure.name, value).values()))
        except Exception:  # user code may raise anything
            return _Attempt(works=False)
        watch.see(arrays)  # it does not see the calls of NumPy
        means = tuple(float(each.mean()) for each in arrays)
        is_void = bool(np.isnan(means).all()) or not has_gradient
        return _Attempt(True, means, watch.has_pairs, is_void, watch.means_pairs)


class _PairWatch(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Notices results with two axes of one length. A ``TorchFunctionMode`` would miss those within ``mse_loss``."""

    def __init__(self, length: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._length = length
        self.has_pairs = self.means_pairs = False

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # otherwise the first call imports torch's compiler, which takes seconds

    def see(self, arrays: Iterable[Any]) -> None:
        """Note the shapes of some results."""
        self.has_pairs |= any(each.shape.count(self._length) > 1 for each in arrays)

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = function(*args, **(kwargs or {}))
        results = list(tensors_in(result))
        self.see(results)
        if any(each.shape.count(self._length) > 1 for each in results):
            self.means_pairs |= any(_are_crossed(*two) for two in combinations(tensors_in(args), 2))
        return result


def _are_crossed(one: Tensor, other: Tensor) -> bool:
    """Return whether two operands are views of the same numbers along different axes, also if they are expanded."""
    if one.layout is not torch.strided or other.layout is not torch.strided:
        return False
    return one.data_ptr() == other.data_ptr() and (one.shape, one.stride()) != (other.shape, other.stride())
