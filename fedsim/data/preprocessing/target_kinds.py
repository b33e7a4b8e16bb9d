"""The kinds of targets: how labels are checked, converted, split and described.

The setting ``targets`` is a key of ``TARGET_KINDS``. What a model's outputs mean for each kind is in
:mod:`fedsim.problems.scoring.output_kinds`.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_choice, check_int, normal_name
from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.preprocessing.arrays import as_array, item_type
from fedsim.data.preprocessing.labels import IGNORED, number_classes, one_per_example, whole_numbers
from fedsim.data.summary import counted, listed

Names = tuple[Any, ...] | None
"""The names of the classes or of the columns of the targets; None if they have none."""

Fitted = tuple[list[Tensor], int | None, Names]
"""The targets for training and perhaps for testing, and the attributes ``classes`` and ``label_names`` of the data."""


class Known(NamedTuple):
    """What is known about labels before they are read."""

    names: Names = None
    """The user's ``label_names``."""
    classes: int | None = None
    """The number of classes, from the user or from an encoding that must be used."""
    labels: Names = None
    """The ``known_labels`` of such an encoding."""


class Cell(Enum):
    """How the cells in a table's column of labels are read."""

    CLASS = auto()
    """As they are written. This is only for a single column."""
    NUMBER = auto()
    """As measurements, among which ``data.missing`` marks gaps."""
    CODE = auto()
    """As numbers, or as ``true`` and ``false``."""


class Kept(Enum):
    """What the one pass over lazy examples keeps of their labels."""

    LABELS = auto()
    LARGEST = auto()
    NOTHING = auto()


class TargetKind(ABC):
    """One kind of labels. Kinds whose targets are no numbers of classes derive from :class:`Values`."""

    @property
    @abstractmethod
    def description(self) -> str:
        """What the data hold, for messages."""

    @abstractmethod
    def convert(self, where: str, raw: Any) -> Tensor:
        """Check labels and return the targets ``[n, ...]``; converting the result again must not change it.

        Floats must be float64, and a problem gives them the dtype of its model. In int64 targets with more than one
        axis, losses and means leave out the positions that are ``IGNORED``.

        Raises:
            ConfigError: for another shape or other values; the message begins with ``where``.
        """

    @abstractmethod
    def cells(self, count: int) -> Sequence[Cell]:
        """Return how each of a table's ``count`` columns of labels is read, before :meth:`convert` gets them."""

    @abstractmethod
    def strata(self, targets: NDArray[Any]) -> NDArray[np.int64] | None:
        """Return each example's stratum ``[n]``, from 0, by which splits and partitions divide; None for none."""

    @abstractmethod
    def columns(self, targets: NDArray[Any]) -> list[tuple[NDArray[Any], bool]]:
        """Return the columns ``[n]`` that no feature should give away, and whether each holds classes."""

    @abstractmethod
    def describe(self, outputs: int, names: Names) -> str:
        """Return a part of the line about the data, given their ``outputs`` and ``label_names``; may be empty."""

    @property
    @abstractmethod
    def padding(self) -> int | None:
        """The label that fills up short targets in a batch; None if all have one shape."""

    @abstractmethod
    def fit(self, name: str, train: Any, test: Any, known: Known) -> Fitted:
        """Convert the labels for training and, unless ``test`` is None, for testing, and find their classes."""

    @abstractmethod
    def known_labels(self, classes: int | None, names: Names) -> Names:
        """Return the labels to which those of other data are matched."""

    @abstractmethod
    def renumbered(self, name: str, parts: Sequence[Tensor], before: Names, after: Names) -> Fitted | None:
        """Return the two parts of targets for other :meth:`known_labels`; None if they stay as they are."""

    @abstractmethod
    def checked_classes(self, name: str, classes: Any) -> int | None:
        """Return the attribute ``classes`` of a data set whose ``targets`` are ``name``, or reject it."""

    @abstractmethod
    def outside(self, targets: Tensor, classes: int | None) -> Tensor:
        """Return the targets that are none of the classes, ``[k]``."""

    @abstractmethod
    def kept(self, some_targets: Callable[[], Tensor], classes: int | None) -> Kept:
        """Return what is kept of lazy examples, given a function that reads a few of their targets."""

    @abstractmethod
    def fit_lazy(self, name: str, labels: Sequence[Any], largest: int, known: Known) -> Fitted:
        """As :meth:`fit`, given what was :meth:`kept` of each part. Without labels, the list of targets is empty."""

    @abstractmethod
    def of_batch(self, raw: Any, classes: int | None, names: Names) -> Tensor:
        """As :meth:`convert`, for a batch of lazy examples."""


class _Numbered(TargetKind):
    """Base of the kinds whose targets are classes ``0 .. k - 1``."""

    @override
    def checked_classes(self, name: str, classes: Any) -> int | None:
        return check_int("classes", classes, minimum=2)

    @override
    def outside(self, targets: Tensor, classes: int | None) -> Tensor:
        is_outside = (targets < 0) | (targets >= (classes or 2**31))
        return targets[is_outside if self.padding is None else is_outside & (targets != self.padding)]


class Classes(_Numbered):
    """int64 ``[n]``."""

    description = "a class for each example"
    padding = None

    @override
    def convert(self, where: str, raw: Any) -> Tensor:
        return whole_numbers(where, one_per_example(where, raw))

    @override
    def cells(self, count: int) -> Sequence[Cell]:
        return [Cell.CLASS] if count == 1 else [Cell.CODE] * count  # one-hot

    @override
    def strata(self, targets: NDArray[Any]) -> NDArray[np.int64] | None:
        return targets

    @override
    def columns(self, targets: NDArray[Any]) -> list[tuple[NDArray[Any], bool]]:
        return [(targets, True)]

    @override
    def describe(self, outputs: int, names: Names) -> str:
        return f"{outputs:,} classes{_in_brackets(names)}"

    @override
    def fit(self, name: str, train: Any, test: Any, known: Known) -> Fitted:
        if known.labels is None:
            return number_classes(name, train, test, known.names)
        if known.names not in (None, known.labels):  # the labels may be positions
            own, _, _ = number_classes(name, train, test, known.names)
            train, test = (*(np.array(known.names)[each.numpy()] for each in own), None)[:2]
        fitted, names = number_classes(name, train, test, known.labels), list(known.labels)
        # Names that the data have given are in alphabetical order, which few files with numbers follow.
        is_sorted = all(isinstance(each, str) and not each.isdecimal() for each in names) and names == sorted(names)
        first = np.ravel(train)[:1].astype(str)[0]
        if known.names is None and is_sorted and normal_name(first) not in map(normal_name, names):
            order = ", ".join(f"{at} = {each}" for at, each in enumerate(names[:2]))
            warn_once(f"{name}: its numbers are read as {order} and so on; write the names if that is wrong")
        return fitted

    @override
    def known_labels(self, classes: int | None, names: Names) -> Names:
        return tuple(range(classes or 0)) if names is None else names

    @override
    def renumbered(self, name: str, parts: Sequence[Tensor], before: Names, after: Names) -> Fitted | None:
        if before == after:
            return None
        train, test = (np.array(before)[each.numpy()] for each in parts)
        return number_classes(name, train, test, after)

    @override
    def kept(self, some_targets: Callable[[], Tensor], classes: int | None) -> Kept:
        return Kept.LABELS

    @override
    def fit_lazy(self, name: str, labels: Sequence[Any], largest: int, known: Known) -> Fitted:
        given = range(known.classes) if known.names is None and known.classes else known.names
        targets, count, names = number_classes(name, labels[0], labels[1] if len(labels) > 1 else None, given)
        if known.classes not in (None, count):
            raise ConfigError(f"{name}: classes={known.classes}, but there are {count} label_names")
        return targets, count, names

    @override
    def of_batch(self, raw: Any, classes: int | None, names: Names) -> Tensor:
        return number_classes("a batch", raw, None, names or range(classes or 0))[0][0]


class Positions(_Numbered):
    """int64 ``[n, positions]``, or with further axes for the masks of images."""

    description = "a class for each position of an example"
    padding = IGNORED

    @override
    def convert(self, where: str, raw: Any) -> Tensor:
        return whole_numbers(where, _with_axes(where, raw, 2, "[examples, positions]"))

    @override
    def cells(self, count: int) -> Sequence[Cell]:
        return [Cell.CODE] * count

    @override
    def strata(self, targets: NDArray[Any]) -> NDArray[np.int64] | None:
        return None

    @override
    def columns(self, targets: NDArray[Any]) -> list[tuple[NDArray[Any], bool]]:
        return []

    @override
    def describe(self, outputs: int, names: Names) -> str:
        return ""  # the classes of texts are not known before a tokenizer has read them

    @override
    def fit(self, name: str, train: Any, test: Any, known: Known) -> Fitted:
        targets = _converted(self, name, train, test)
        counts = (int(each.max()) + 1 for each in targets)
        return targets, max(*counts, len(known.names or ()), known.classes or 2), known.names

    @override
    def known_labels(self, classes: int | None, names: Names) -> Names:
        return names

    @override
    def renumbered(self, name: str, parts: Sequence[Tensor], before: Names, after: Names) -> Fitted | None:
        return None

    @override
    def kept(self, some_targets: Callable[[], Tensor], classes: int | None) -> Kept:
        some_targets()  # rejects other labels now, and not in the first task
        return Kept.LARGEST if classes is None else Kept.NOTHING

    @override
    def fit_lazy(self, name: str, labels: Sequence[Any], largest: int, known: Known) -> Fitted:
        return [], known.classes or max(largest + 1, len(known.names or ()), 2), known.names

    @override
    def of_batch(self, raw: Any, classes: int | None, names: Names) -> Tensor:
        return self.convert("the target of a batch", raw)


class Values(TargetKind):
    """Base of the kinds with the same number of values for each example, for which ``classes`` is None."""

    padding = None

    @override
    def fit(self, name: str, train: Any, test: Any, known: Known) -> Fitted:
        return _converted(self, name, train, test), None, known.names

    @override
    def known_labels(self, classes: int | None, names: Names) -> Names:
        return names

    @override
    def renumbered(self, name: str, parts: Sequence[Tensor], before: Names, after: Names) -> Fitted | None:
        return None

    @override
    def checked_classes(self, name: str, classes: Any) -> int | None:
        if classes is not None:
            raise ConfigError(f"classes={classes}: must be None for targets={name}")
        return None

    @override
    def outside(self, targets: Tensor, classes: int | None) -> Tensor:
        return targets.new_empty(0)

    @override
    def kept(self, some_targets: Callable[[], Tensor], classes: int | None) -> Kept:
        some = some_targets()
        return Kept.LABELS if some.ndim == 1 or self.strata(some.numpy()) is not None else Kept.NOTHING

    @override
    def fit_lazy(self, name: str, labels: Sequence[Any], largest: int, known: Known) -> Fitted:
        targets = [self.convert(f"{name}: labels", each) for each in labels if each is not None]
        return targets if len(targets) == len(labels) else [], known.classes, known.names

    @override
    def of_batch(self, raw: Any, classes: int | None, names: Names) -> Tensor:
        return self.convert("the target of a batch", raw)


class Numbers(Values):
    """float64 ``[n]`` or ``[n, k]``, or with further axes for images."""

    description = "numbers for each example"

    @override
    def convert(self, where: str, raw: Any) -> Tensor:
        numbers = _numeric(where, _with_axes(where, raw, 1, "[examples] or [examples, numbers]")).astype(np.float64)
        if not np.isfinite(numbers).all():
            raise ConfigError(f"{where} has {int((~np.isfinite(numbers)).sum())} values that are not finite")
        return torch.from_numpy(numbers[:, 0] if numbers.ndim == 2 and numbers.shape[1] == 1 else numbers)

    @override
    def cells(self, count: int) -> Sequence[Cell]:
        return [Cell.NUMBER] * count

    @override
    def strata(self, targets: NDArray[Any]) -> NDArray[np.int64] | None:
        return None

    @override
    def columns(self, targets: NDArray[Any]) -> list[tuple[NDArray[Any], bool]]:
        return [(each, False) for each in targets.reshape(len(targets), -1).T]

    @override
    def describe(self, outputs: int, names: Names) -> str:
        return f"{counted(outputs, 'number')} to predict{_in_brackets(names)}"


class Multilabel(Values):
    """bool ``[n, labels]``, or with further axes for the masks of images."""

    description = "yes or no for each of several labels"

    @override
    def convert(self, where: str, raw: Any) -> Tensor:
        array = _numeric(where, _with_axes(where, raw, 2, "[examples, labels]"))
        if not ((array == 0) | (array == 1)).all():
            raise ConfigError(f"{where} must hold 0 and 1 only, to say which labels an example has")
        return torch.from_numpy(array.astype(np.bool_))

    @override
    def cells(self, count: int) -> Sequence[Cell]:
        return [Cell.CODE] * count

    @override
    def strata(self, targets: NDArray[Any]) -> NDArray[np.int64] | None:
        return None

    @override
    def columns(self, targets: NDArray[Any]) -> list[tuple[NDArray[Any], bool]]:
        return [(each, True) for each in targets.reshape(len(targets), -1).T]

    @override
    def describe(self, outputs: int, names: Names) -> str:
        return f"{counted(outputs, 'label')} to predict{_in_brackets(names)}"


class Survival(Values):
    """float64 ``[n, 2]``: the duration, and 1 if it ended with the event or 0 if it is censored."""

    description = "a duration and an event for each example"

    @override
    def convert(self, where: str, raw: Any) -> Tensor:
        array = as_array(where, raw)
        if array.dtype.names:  # as in scikit-survival, whose event comes first
            array = np.column_stack([array[each] for each in sorted(array.dtype.names, key=partial(_is_flag, array))])
        if array.ndim != 2 or array.shape[1] != 2:
            raise ConfigError(f"{where} must be [examples, 2], duration and event: its shape is {array.shape}")
        pairs = _numeric(where, array).astype(np.float64)
        durations, events = pairs.T
        if len(wrong := events[(events != 0) & (events != 1)]):
            raise ConfigError(f"{where} has the event {wrong[0]:g}; give the duration, then 1 for an event or else 0")
        if len(wrong := durations[~np.isfinite(durations) | (durations < 0)]):
            raise ConfigError(f"{where} has the duration {wrong[0]:g}, must be a number >= 0")
        return torch.from_numpy(pairs)

    @override
    def cells(self, count: int) -> Sequence[Cell]:
        return [Cell.CODE] * count  # read_survival has made numbers of them, with NaN for data.missing

    @override
    def strata(self, targets: NDArray[Any]) -> NDArray[np.int64] | None:
        return targets[:, 1].astype(np.int64)

    @override
    def columns(self, targets: NDArray[Any]) -> list[tuple[NDArray[Any], bool]]:
        return [(targets[:, 0], False), (targets[:, 1], True)]

    @override
    def describe(self, outputs: int, names: Names) -> str:
        return f"survival{_in_brackets(names)}"


TARGET_KINDS: dict[str, TargetKind] = {
    "classes": Classes(),
    "numbers": Numbers(),
    "multilabel": Multilabel(),
    "sequence": Positions(),
    "survival": Survival(),
}
"""The kinds of labels that a model can learn to predict."""


def target_kind(name: str) -> TargetKind:
    """Return the kind for a value of ``targets``, and reject an unknown one."""
    return TARGET_KINDS[check_choice("targets", name, TARGET_KINDS)]


def _converted(kind: TargetKind, name: str, train: Any, test: Any) -> list[Tensor]:
    targets = [kind.convert(f"{name}: y_train", train)]
    return targets if test is None else [*targets, kind.convert(f"{name}: y_test", test)]


def _with_axes(where: str, raw: Any, least: int, wanted: str) -> NDArray[Any]:
    array = as_array(where, raw)
    if array.ndim < least:
        raise ConfigError(f"{where} must be {wanted}: its shape is {array.shape}")
    return array


def _numeric(where: str, array: NDArray[Any]) -> NDArray[Any]:
    if array.size == 0:
        raise ConfigError(f"{where} is empty")
    if array.dtype.kind not in "fiub":
        raise ConfigError(f"{where} holds {item_type(array)} items, not numbers")
    return array


def _is_flag(records: NDArray[Any], field: str) -> bool:
    return bool(records[field].dtype == np.bool_)


def _in_brackets(names: Names) -> str:
    return f" ({listed(names)})" if names else ""
