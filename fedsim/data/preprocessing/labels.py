"""Checks and numbers the labels of examples, and the ids of their clients."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.checks import normal_name, plain_name, suggest, two_spellings
from fedsim.core.errors import ConfigError
from fedsim.core.spellings import spellings
from fedsim.data.preprocessing.arrays import as_array, item_type

ClientNames = tuple[Any, ...] | dict[int, str]
"""The original id of each natural client, by its number."""

IGNORED = -100
"""The label of a position that has no class, such as padding or a prompt, as in torch's ``cross_entropy``."""


def whole_numbers(where: str, array: NDArray[Any], bits: int = 31) -> Tensor:
    """Convert ``array`` to int64, and reject it if an item is not a whole number below ``2^bits``."""
    if array.size == 0:
        raise ConfigError(f"{where} is empty")
    if array.dtype.kind not in "fiub":
        raise ConfigError(
            f"{where} holds {item_type(array)} items, not whole numbers; Dataset.from_arrays takes labels of any kind"
        )
    if array.dtype.kind == "f":
        broken = array[~np.isfinite(array) | (array != np.floor(array))]
        if len(broken) and np.isnan(broken).all():
            raise ConfigError(f"{where} has {len(broken)} missing values; fill them in, or leave these examples out")
        if len(broken):
            raise ConfigError(
                f"{where} has {len(broken)} labels that are not whole, the first is {broken[0]:g}; problem=regression "
                "learns numbers"
            )
    if np.abs(array.astype(np.float64)).max() >= 2**bits:
        raise ConfigError(f"{where} has labels of 2^{bits} or more; number them from 0")
    return torch.from_numpy(array.astype(np.int64))


def one_per_example(where: str, y: Any) -> NDArray[Any]:
    """Convert labels or ids ``[n]``, ``[n, 1]`` or one-hot ``[n, classes]`` to an array ``[n]``."""
    array = as_array(where, y)
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    elif array.ndim == 2 and array.size and array.dtype.kind in "fiub" and _is_one_hot(array):
        array = array.argmax(axis=1)
    if array.ndim != 1:
        raise ConfigError(
            f"{where} must be [examples], or one-hot [examples, classes]: its shape is {array.shape}; several labels "
            "for each example need problem.targets=multilabel, sequence or numbers"
        )
    return array


def _is_one_hot(rows: NDArray[Any]) -> bool:
    return bool(((rows == 0) | (rows == 1)).all() and (rows.sum(axis=1) == 1).all())


def _numbers_or_texts(where: str, y: Any) -> NDArray[Any]:
    """Convert labels or ids of any kind to whole numbers (int64) or texts, ``[n]``.

    Raises:
        ConfigError: for missing labels, fractions, and values that are neither numbers nor texts.
    """
    items = one_per_example(where, y)
    if items.dtype.kind == "S":
        items = np.char.decode(items, "utf-8", "replace")
    return items if items.dtype.kind == "U" and items.size else whole_numbers(where, items, bits=63).numpy()


def _in_one_spelling(arrays: list[NDArray[Any]], known: Sequence[Any] | None = None) -> list[NDArray[Any]]:
    """Replace the texts in arrays of labels or ids by their :func:`~fedsim.core.spellings.spellings`."""
    texts = [text for each in arrays if each.dtype.kind == "U" for text in np.unique(each).tolist()]
    spelled = spellings(texts, [each for each in known or () if isinstance(each, str)])
    if all(spelled[each] == each for each in texts):
        return arrays
    return [np.array([spelled.get(item, item) for item in each.tolist()]) for each in arrays]


def _as_numbers(arrays: list[NDArray[Any]]) -> tuple[list[NDArray[Any]], dict[int, str]]:
    """Convert arrays of labels or ids to whole numbers if all texts in them are such numbers, and otherwise to texts.

    So arrays of texts and of numbers give the same classes. Texts stay texts if two of them are the same number, as
    ``007`` and ``7`` are. The second result has the text of each number if any is written unusually.
    """
    texts = {text for each in arrays if each.dtype.kind == "U" for text in np.unique(each).tolist()}
    try:
        written = {int(text): text for text in texts}
        if len(written) == len(texts):
            is_usual = all(str(number) == text for number, text in written.items())
            return [each.astype(np.int64) for each in arrays], {} if is_usual else written
    except (ValueError, OverflowError):
        pass
    return [each.astype(str) for each in arrays], {}


def has_equal_numbers(names: Any) -> bool:
    """Return whether all names of classes or clients are whole numbers, and two the same, as ``007`` and ``7`` are."""
    try:
        return isinstance(names, tuple) and len(set(map(int, names))) < len(names)
    except (TypeError, ValueError):
        return False


def number_classes(
    name: str, train: Any, test: Any, label_names: Sequence[Any] | None
) -> tuple[list[Tensor], int, tuple[Any, ...] | None]:
    """Convert labels of any kind to classes ``0 .. k - 1``.

    Whole numbers ``0 .. k - 1`` stay as they are. Other labels are numbered in sorted order, or in the order of
    ``label_names``.

    Args:
        name: name of the data in error messages.
        train: labels for training, ``[n]``.
        test: labels for testing, ``[m]``; None if there are none.
        label_names: the label of each class, in the order of the classes; None for the labels that occur in ``train``.
            If the labels are whole numbers and ``label_names`` are texts, the labels are the classes ``0 .. k - 1``,
            and the texts are their names.

    Returns:
        The classes of the training examples and, unless ``test`` is None, of the test examples, int64 each; the number
        of classes; and the label of each class, or None if the labels are ``0 .. k - 1``.

    Raises:
        ConfigError: for missing labels, labels that are not a class, and unlisted classes that differ only in case.
            Single letters may, as in handwriting.
    """
    arrays = {f"{name}: y_train": train} | ({} if test is None else {f"{name}: y_test": test})
    given = _in_one_spelling([_numbers_or_texts(where, each) for where, each in arrays.items()], label_names)
    labels, written = _as_numbers(given)
    if label_names is None:
        label_of_class = _labels_of_classes(name, labels)
    else:
        (label_of_class,), written = _as_numbers([_numbers_or_texts(f"{name}: label_names", list(label_names))])
        if len(np.unique(label_of_class)) < len(label_of_class):
            raise ConfigError(f"{name}: label_names has a label twice")
        if label_of_class.dtype.kind == given[0].dtype.kind == "U" and np.isin(given[0], label_of_class).any():
            labels = [each.astype(str) for each in given]  # "7" is the class of this name, not the eighth class
    class_count = max(len(label_of_class), 2)  # models need two classes, even if only one occurs
    names = tuple(written.get(each, str(each)) if written else each for each in label_of_class.tolist())
    are_numbers, have_text_names = labels[0].dtype.kind == "i", label_of_class.dtype.kind == "U"
    if are_numbers and (have_text_names or label_of_class.tolist() == list(range(len(names)))):  # they are the classes
        return [torch.from_numpy(each) for each in labels], class_count, names if have_text_names or written else None
    if not are_numbers:
        label_of_class = np.array(names, dtype=str)
    classes = [_find_classes(where, each, label_of_class) for where, each in zip(arrays, labels, strict=True)]
    return classes, class_count, names


def _labels_of_classes(name: str, labels: list[NDArray[Any]]) -> NDArray[Any]:
    """Return the label of each class: the sorted labels of the training examples.

    If the largest training label is ``k - 1``, and all smaller numbers occur in the training or the test examples, the
    result is ``0 .. k - 1``. So numbered classes keep their numbers if one of them has no training example.

    Args:
        name: name of the data in error messages.
        labels: labels for training, followed by the labels for testing if there are any.
    """
    train = np.unique(labels[0])
    if train.dtype.kind == "i":
        all_labels = np.unique(np.concatenate(labels))
        numbers: NDArray[Any] = all_labels[all_labels <= train[-1]]
        if numbers[0] == 0 and len(numbers) == train[-1] + 1:
            return numbers
    elif pair := two_spellings([each for each in train.tolist() if len(normal_name(each)) > 1], plain_name):
        raise ConfigError(
            f"{name}: the classes {pair[0][:60]!r} and {pair[1][:60]!r} differ only in letter case or underscores; "
            "spell them the same, or list all classes in data.classes (for a Dataset: label_names)"
        )
    return train


def _find_classes(where: str, labels: NDArray[Any], label_of_class: NDArray[Any]) -> Tensor:
    """Return the class of each label, int64 ``[n]``, and reject labels that are not in ``label_of_class``."""
    order = np.argsort(label_of_class)
    # searchsorted returns a position for unknown labels, too, so the label at this position must be compared.
    position = np.searchsorted(label_of_class, labels, sorter=order).clip(max=len(label_of_class) - 1)
    classes = order[position]
    unknown = labels[label_of_class[classes] != labels]
    if unknown.size:
        raise ConfigError(
            f"{where} has {len(unknown)} labels that are no class, the first is {unknown[0]}; "
            f"{suggest(str(unknown[0]), label_of_class.tolist())}"
        )
    return torch.from_numpy(classes)


def number_clients(where: str, ids: Any) -> tuple[Tensor, ClientNames | None]:
    """Convert the ids of natural clients, whole numbers or texts ``[n]``, to numbers, int64 ``[n]``.

    Whole numbers from 0 to 2^31 - 1 stay as they are. Other ids are numbered in order of their first example.
    The second result contains the id of each number, or is None if the ids have not changed.
    """
    (given,), written = _as_numbers(_in_one_spelling([_numbers_or_texts(where, ids)]))
    if given.dtype.kind == "i" and 0 <= given.min() <= given.max() < 2**31:
        return torch.from_numpy(given), written or None
    sorted_ids, first_examples, positions = np.unique(given, return_index=True, return_inverse=True)
    order = np.argsort(first_examples)
    number_of_sorted = np.argsort(order)  # the inverse permutation: the number of each id in `sorted_ids`
    names = tuple(written.get(each, each) for each in sorted_ids[order].tolist())
    return torch.from_numpy(number_of_sorted[positions]), names


def client_texts(ids: Tensor, names: ClientNames | None) -> NDArray[Any]:
    """Return the name of each client in the results of :func:`number_clients`, as text, ``[n]``."""
    numbers, positions = np.unique(ids.numpy(), return_inverse=True)
    texts = [str(each if names is None else names[each]) for each in numbers.tolist()]
    return np.array(texts, dtype=object)[positions]


def is_answer(message: dict[str, Any]) -> bool:
    """Return whether a message of a chat counts in the loss. In OpenAI's format, one of ``weight`` 0 does not."""
    return message["role"] == "assistant" and message.get("weight") != 0
