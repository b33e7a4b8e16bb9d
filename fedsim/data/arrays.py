"""Functions that convert the arrays and data frames of users to tensors for training.

:class:`~fedsim.data.dataset.Dataset` calls them. They check and convert inputs, labels and ids of clients, split off
test examples, standardise images and features, convert the columns of data frames, and compute the hash that identifies
the data of a run. In error messages, ``name`` is the name of the data, and ``where`` says which part of them is wrong,
such as ``data: x_train``.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.checks import ConfigError, suggest
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import all_finite

if TYPE_CHECKING:
    import pandas as pd

Bytes = NDArray[np.uint8]
"""Arrays of bytes, such as the pixels of images."""

CHANNELS = (1, 3, 4)
"""Possible numbers of channels of an image: 1 (grey), 3 (red, green, blue), 4 (red, green, blue, opacity)."""

MINIMUM_PIXEL_VALUES = 32
"""Flat rows of floats are treated as images if all values are among the 256 numbers 0, 1/255, .. 1, and at least this
many of these numbers occur in the first ``CHUNK`` rows. Features of a table, such as 0 and 1, have fewer values."""

TARGETS = {
    "classes": "a class for each example",
    "numbers": "numbers for each example",
    "multilabel": "yes or no for each of several labels",
    "sequence": "a class for each position of an example",
}
"""The kinds of labels that a model can learn to predict, with their descriptions for error messages."""

CHUNK = 1000
"""Number of examples that are converted at a time, to keep temporary copies small."""


# ---- inputs of models --------------------------------------------------------------------------------


def as_inputs(where: str, x: Any) -> Tensor:
    """Convert the inputs of a model to a contiguous tensor ``[n, ...]``: finite float32 or float64, int64, or uint8.

    Half-precision floats become float32. If images have their channels in the last dimension, these are moved to the
    first one after ``n``.

    Args:
        where: name of the array in error messages.
        x: a tensor, or anything that numpy can convert to an array.

    Raises:
        ConfigError: for values that are not finite numbers, and for an array without examples or features.
    """
    tensor = _as_numbers(where, x)
    if tensor.ndim < 2 or tensor.numel() == 0:
        kind = "is empty" if tensor.numel() == 0 else "must be [examples, ...]"
        raise ConfigError(f"{where} {kind}: its shape is {tuple(tensor.shape)}")
    if tensor.ndim == 4:
        has_channels_last = tensor.shape[-1] in CHANNELS and tensor.shape[1] not in CHANNELS
        tensor = tensor.movedim(-1, 1) if has_channels_last else tensor
    tensor = tensor.contiguous()
    if not all_finite(tensor):
        bad = tensor.numel() - int(tensor.isfinite().sum())
        raise ConfigError(f"{where} has {bad} values that are not finite; fill them in, or leave these examples out")
    return tensor


def _as_numbers(where: str, x: Any) -> Tensor:
    """Convert ``x`` to a tensor of float32, float64, int64 or uint8, with the same shape."""
    if isinstance(x, Tensor):
        tensor = x.detach().to("cpu")
        if tensor.layout is not torch.strided or tensor.is_complex():
            kind = "complex numbers" if tensor.is_complex() else "a sparse tensor; give to_dense() of it"
            raise ConfigError(f"{where} holds {kind}")
    else:
        array = as_array(where, x)
        if array.dtype.kind not in "fiub":
            raise ConfigError(f"{where} holds {_item_type(array)} items, not numbers")
        if array.dtype.kind == "u" and array.size and int(array.max()) >= 2**63:
            raise ConfigError(f"{where} has whole numbers of 2^63 or more")
        dtype = array.dtype.newbyteorder("=")
        if array.dtype.kind == "u" and array.dtype.itemsize > 1:  # torch cannot compute with uint16 to uint64
            dtype = np.dtype(np.int64)
        elif array.dtype.kind == "f" and array.dtype.itemsize > 8:  # torch has no such type
            dtype = np.dtype(np.float64)
        # torch warns about read-only arrays, such as those of pandas, so require a writable one ("W").
        tensor = torch.from_numpy(np.require(array, dtype, ["C", "W"]))
    if tensor.is_floating_point():
        return tensor if tensor.dtype in (torch.float32, torch.float64) else tensor.float()
    return tensor if tensor.dtype is torch.uint8 else tensor.long()


def as_array(where: str, x: Any) -> NDArray[Any]:
    """Convert ``x`` to a numpy array.

    Raises:
        ConfigError: if ``x`` is sparse, or has masked or missing values, or items of several shapes.
    """
    if np.ma.is_masked(x):
        raise ConfigError(f"{where} has masked values; fill them in, or leave these examples out")
    if hasattr(x, "toarray"):
        raise ConfigError(f"{where} is sparse; give toarray() of it")
    try:
        array = np.asarray(x.detach().cpu() if isinstance(x, Tensor) else x)
    except ValueError:
        raise ConfigError(f"{where} holds items of several shapes; bring them to one") from None
    if array.dtype != object:
        return array
    # pandas stores texts as objects, and also whole numbers in columns that allow missing values.
    items = array.reshape(-1).tolist()
    texts = sum(isinstance(each, str) for each in items)
    if 0 < texts < len(items):  # numpy would convert a missing value among texts to the text "None" or "nan"
        from pandas import isna  # imported here because it takes half a second

        if missing := int(isna(np.array(items, dtype=object)).sum()):
            raise ConfigError(f"{where} has {missing} missing values; fill them in, or leave these examples out")
    try:
        return np.asarray(array.tolist())
    except ValueError:
        raise ConfigError(f"{where} holds items of several shapes; bring them to one") from None


def _item_type(array: NDArray[Any]) -> str:
    """Return the type of an array's items, as error messages name it."""
    return "text" if array.dtype.kind in "US" else str(array.dtype)


# ---- labels and natural clients ----------------------------------------------------------------------


def as_labels(where: str, kind: str, y: Any) -> Tensor:
    """Convert labels of one kind to a tensor.

    Args:
        where: name of the array in error messages.
        kind: a key of ``TARGETS``, which decides the type of the result: int64 ``[n]`` for ``classes``, float64 ``[n]``
            or ``[n, k]`` for ``numbers``, bool ``[n, labels]`` for ``multilabel``, int64 ``[n, positions]`` for
            ``sequence``.
        y: a tensor, or anything that numpy can convert to an array.

    Raises:
        ConfigError: for an array of another shape or with other values.
    """
    if kind == "classes":
        return _whole_numbers(where, _one_per_example(where, y))
    array = as_array(where, y)
    if array.ndim != 2 and (kind != "numbers" or array.ndim != 1):
        wanted = {"numbers": "[examples] or [examples, numbers]", "multilabel": "[examples, labels]"}
        raise ConfigError(f"{where} must be {wanted.get(kind, '[examples, positions]')}: its shape is {array.shape}")
    if kind == "sequence":
        return _whole_numbers(where, array)
    if array.size == 0 or array.dtype.kind not in "fiub":
        raise ConfigError(
            f"{where} " + ("is empty" if array.size == 0 else f"holds {_item_type(array)} items, not numbers")
        )
    if kind == "multilabel":
        if not ((array == 0) | (array == 1)).all():
            raise ConfigError(f"{where} must hold 0 and 1 only, to say which labels an example has")
        return torch.from_numpy(array.astype(np.bool_))
    numbers = array.astype(np.float64)
    if not np.isfinite(numbers).all():
        raise ConfigError(f"{where} has {int((~np.isfinite(numbers)).sum())} values that are not finite")
    return torch.from_numpy(numbers[:, 0] if numbers.ndim == 2 and numbers.shape[1] == 1 else numbers)


def _whole_numbers(where: str, array: NDArray[Any], bits: int = 31) -> Tensor:
    """Convert ``array`` to int64, and reject it if an item is not a whole number below ``2^bits``."""
    if array.size == 0:
        raise ConfigError(f"{where} is empty")
    if array.dtype.kind not in "fiub":
        raise ConfigError(
            f"{where} holds {_item_type(array)} items, not whole numbers; Dataset.from_arrays takes labels of any kind"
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


def _one_per_example(where: str, y: Any) -> NDArray[Any]:
    """Convert labels or ids ``[n]``, ``[n, 1]`` or one-hot ``[n, classes]`` to an array ``[n]``."""
    array = as_array(where, y)
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    elif array.ndim == 2 and array.size and array.dtype.kind in "fiub" and _is_one_hot(array):
        array = array.argmax(axis=1)
    if array.ndim != 1:
        raise ConfigError(
            f"{where} must be [examples], or one-hot [examples, classes]: its shape is {array.shape}; several labels "
            "for each example need targets=multilabel, sequence or numbers"
        )
    return array


def _is_one_hot(rows: NDArray[Any]) -> bool:
    return bool(((rows == 0) | (rows == 1)).all() and (rows.sum(axis=1) == 1).all())


def _numbers_or_texts(where: str, y: Any) -> NDArray[Any]:
    """Convert labels or ids of any kind to whole numbers (int64) or texts, ``[n]``.

    If all texts are whole numbers, such as ``"3"``, they become numbers, so that arrays of texts and of numbers give
    the same classes.

    Raises:
        ConfigError: for missing labels, fractions, and values that are neither numbers nor texts.
    """
    items = _one_per_example(where, y)
    if items.dtype.kind == "S":
        items = np.char.decode(items, "utf-8", "replace")
    if items.dtype.kind == "U" and items.size:
        try:
            return items.astype(np.int64)
        except (ValueError, OverflowError):
            return items
    return _whole_numbers(where, items, bits=63).numpy()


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
        ConfigError: for missing labels, and for labels in ``test`` or ``train`` that are not a class.
    """
    arrays = {f"{name}: y_train": train} | ({} if test is None else {f"{name}: y_test": test})
    labels = [_numbers_or_texts(where, each) for where, each in arrays.items()]
    if len({each.dtype.kind for each in labels}) > 1:  # numbers in one array and texts in the other
        labels = [each.astype(str) for each in labels]
    if label_names is None:
        label_of_class = _labels_of_classes(labels)
    else:
        label_of_class = _numbers_or_texts(f"{name}: label_names", list(label_names))
        if len(np.unique(label_of_class)) < len(label_of_class):
            raise ConfigError(f"{name}: label_names has a label twice")
    class_count = max(len(label_of_class), 2)  # models need two classes, even if only one occurs
    names = tuple(label_of_class.tolist())
    are_numbers, have_text_names = labels[0].dtype.kind == "i", label_of_class.dtype.kind == "U"
    if are_numbers and (have_text_names or names == tuple(range(len(names)))):  # the labels are the classes
        return [torch.from_numpy(each) for each in labels], class_count, names if have_text_names else None
    if not are_numbers:
        label_of_class = label_of_class.astype(str)
    classes = [_find_classes(where, each, label_of_class) for where, each in zip(arrays, labels, strict=True)]
    return classes, class_count, names


def _labels_of_classes(labels: list[NDArray[Any]]) -> NDArray[Any]:
    """Return the label of each class: the sorted labels of the training examples.

    If the largest training label is ``k - 1``, and all smaller numbers occur in the training or the test examples, the
    result is ``0 .. k - 1``. So numbered classes keep their numbers if one of them has no training example.

    Args:
        labels: labels for training, followed by the labels for testing if there are any.
    """
    train = np.unique(labels[0])
    if train.dtype.kind == "i":
        all_labels = np.unique(np.concatenate(labels))
        numbers: NDArray[Any] = all_labels[all_labels <= train[-1]]
        if numbers[0] == 0 and len(numbers) == train[-1] + 1:
            return numbers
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


def number_clients(where: str, ids: Any) -> tuple[Tensor, tuple[Any, ...] | None]:
    """Convert the ids of natural clients, whole numbers or texts ``[n]``, to numbers, int64 ``[n]``.

    Whole numbers from 0 to 2^31 - 1 stay as they are. Other ids are numbered in order of their first example.
    The second result contains the id of each number, or is None if the ids have not changed.
    """
    given = _numbers_or_texts(where, ids)
    if given.dtype.kind == "i" and 0 <= given.min() <= given.max() < 2**31:
        return torch.from_numpy(given), None
    sorted_ids, first_examples, positions = np.unique(given, return_index=True, return_inverse=True)
    order = np.argsort(first_examples)
    number_of_sorted = np.argsort(order)  # the inverse permutation: the number of each id in `sorted_ids`
    return torch.from_numpy(number_of_sorted[positions]), tuple(sorted_ids[order].tolist())


def fixed_split(labels: NDArray[Any]) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Divide examples into training and test examples, and return the positions of both, in ascending order.

    A fifth of each class, rounded down, is for testing. The split does not depend on the seed of the run, so that runs
    with different seeds can be compared.

    Args:
        labels: class of each example, ``[n]``.
    """
    parts = []
    for label in np.unique(labels):
        positions = np.flatnonzero(labels == label)
        order = Randomness(0)("official split", label).permutation(len(positions))
        parts.append(positions[order[: len(positions) // 5]])
    test = np.sort(np.concatenate(parts))
    return np.setdiff1d(np.arange(len(labels)), test), test


# ---- scaling -----------------------------------------------------------------------------------------


def standardised_images(name: str, train: Tensor, test: Tensor) -> tuple[Tensor, Tensor]:
    """Standardise the inputs for training and for testing if they are images, and return other inputs unchanged.

    :meth:`fedsim.Dataset.from_arrays` has a table of the inputs that are images. Images ``[n, height, width]`` are
    returned with one channel, ``[n, 1, height, width]``.

    Raises:
        ConfigError: if ``test`` has another scale than ``train``.
    """
    maximum = _white_value(train)
    if maximum is None:
        return train, test
    low, high = (float(each) for each in torch.aminmax(test))
    if low < 0 or high > maximum or (train.dtype is torch.uint8) != (test.dtype is torch.uint8):
        kinds = [str(each.dtype).removeprefix("torch.") for each in (train, test)]
        raise ConfigError(
            f"{name}: x_train is {kinds[0]} in 0 to {maximum}, x_test {kinds[1]} in {low:g} to {high:g}; give both "
            "alike"
        )
    # Bytes take a quarter of the memory, and their mean is computed exactly.
    train_bytes, test_bytes = as_bytes(train, maximum), as_bytes(test, maximum)
    if train_bytes is None or test_bytes is None:
        train, test = train.float() / maximum, test.float() / maximum
    else:
        train, test = train_bytes, test_bytes
    if train.ndim == 3:
        train, test = train.unsqueeze(1), test.unsqueeze(1)
    return standardised(train, test)


def _white_value(x: Tensor) -> int | None:
    """Return the value of a white pixel, 1 or 255, or None if ``x`` does not contain images."""
    if x.dtype is torch.uint8:
        return 255 if x.ndim > 2 else None  # flat rows may be codes: decided later, by Dataset.as_floats()
    low, high = (float(each) for each in torch.aminmax(x))
    if low < 0 or high > 255:
        return None
    if x.ndim > 2:
        if high <= 1:
            return 1
        return 255 if as_bytes(x, 255) is not None else None
    pixels = as_bytes(x, 1) if high <= 1 and x.is_floating_point() else None
    if pixels is None or np.unique(pixels[:CHUNK].numpy()).size < MINIMUM_PIXEL_VALUES:
        return None
    return 1


def as_bytes(x: Tensor, maximum: int) -> Tensor | None:
    """Scale values in 0 to ``maximum`` to bytes in 0 to 255; return None if a result would not be a whole number."""
    if x.dtype is torch.uint8:
        return x
    pixels = torch.empty(x.shape, dtype=torch.uint8)
    for start in range(0, len(x), CHUNK):
        scaled = x[start : start + CHUNK] * (255 / maximum)
        rounded = scaled.round()
        if (scaled - rounded).abs().max() > 1e-3:
            return None
        pixels[start : start + CHUNK] = rounded
    return pixels


def standardised_features(train: Tensor, test: Tensor) -> tuple[Tensor, Tensor]:
    """Standardise each feature of ``train`` and ``test`` by its mean and deviation in ``train``, as float32."""
    # Each feature becomes a channel with one value per example.
    as_channels = [part.flatten(1).unsqueeze(-1) for part in (train, test)]
    new_train, new_test = standardised(*as_channels)
    return new_train.reshape(train.shape), new_test.reshape(test.shape)


def standardised(train: Tensor | Bytes, test: Tensor | Bytes) -> tuple[Tensor, Tensor]:
    """Standardise each channel of ``train`` and ``test`` by its mean and standard deviation in ``train``, as float32.

    Args:
        train: floats, or bytes, which are first scaled to [0, 1]: ``[n, channels, ...]``, or ``[n, pixels]`` with one
            channel.
        test: ``[m, ...]``, with the shape and type of ``train`` except for the first dimension.
    """
    train, test = torch.as_tensor(train), torch.as_tensor(test)
    if train.ndim == 2:
        train, test = standardised(train.unsqueeze(1), test.unsqueeze(1))
        return train.squeeze(1), test.squeeze(1)
    moments = []  # mean and standard deviation of each channel
    for channel in train.unbind(1):
        if channel.dtype is torch.uint8:
            moments.append(byte_moments(channel.numpy()))
        else:
            deviation, mean = torch.std_mean(channel.double(), correction=0)
            moments.append((mean.item(), deviation.item()))

    def apply(part: Tensor) -> Tensor:
        x = part.to(torch.float32, copy=True)
        for channel, (mean, deviation) in enumerate(moments):
            if part.dtype is torch.uint8:
                standardise_pixels(x[:, channel], mean, deviation)
            else:
                x[:, channel].sub_(mean).div_(deviation or 1.0)
        return x

    return apply(train), apply(test)


def byte_moments(images: Bytes) -> tuple[float, float]:
    """Return mean and standard deviation of bytes scaled to [0, 1], computed exactly from the count of each value."""
    counts = np.zeros(256, dtype=np.int64)
    for start in range(0, len(images), CHUNK):  # in chunks, because bincount makes an int64 copy of its input
        counts += np.bincount(images[start : start + CHUNK].reshape(-1), minlength=256)
    levels = np.arange(256) / 255.0
    mean = float(counts @ levels / images.size)
    return mean, float(np.sqrt(counts @ (levels - mean) ** 2 / images.size))


def standardise_pixels(x: Tensor, mean: float, std: float) -> None:
    """Standardise float32 pixels in 0 .. 255 in place; ``mean`` and ``std`` are those of the pixels divided by 255."""
    x.div_(255).sub_(mean).div_(std or 1.0)  # std is 0 if all pixels are equal


# ---- data frames -------------------------------------------------------------------------------------

MAXIMUM_CATEGORIES = 100
"""Maximum number of different texts in a column of features. A column with more texts contains names, not
categories."""


def frame_column(where: str, frame: pd.DataFrame, name: Any) -> Any:
    """Return the column ``name`` of a data frame.

    Raises:
        ConfigError: if there is no such column, or several columns have this name.
    """
    if name not in frame.columns:
        raise ConfigError(f"{where}: there is no column {name}, {suggest(str(name), frame.columns)}")
    column = frame[name]
    if column.ndim > 1:
        raise ConfigError(f"{where}: there are {column.shape[1]} columns {name}")
    return column


def frame_features(where: str, frame: pd.DataFrame, names: Iterable[Any]) -> NDArray[Any]:
    """Convert the columns ``names`` of a data frame to numbers ``[rows, features]``.

    A column of texts or categories becomes one 0/1 feature for each of its values, in sorted order; a missing text
    counts as a value. A column of lists becomes one feature for each position in the lists.

    Raises:
        ConfigError: for missing numbers, for dates and other objects, and for a column with more than
            ``MAXIMUM_CATEGORIES`` different texts.
    """
    features: list[NDArray[Any]] = []
    beyond_float = []  # columns of whole numbers that float64 cannot represent
    for name in names:
        column = frame_column(where, frame, name).infer_objects()
        features += _column_features(f"{where}: column {name}", column)
        if column.dtype.kind in "iu" and column.abs().max() > 2**53:
            beyond_float.append(name)
    if not features:
        raise ConfigError(f"{where}: there is no column of features")
    rows = np.column_stack(features)
    if beyond_float and rows.dtype.kind == "f":
        raise ConfigError(
            f"{where}: whole numbers in column {beyond_float[0]} lose digits beside fractions; leave it out"
        )
    return rows


def has_categories(column: pd.Series[Any]) -> bool:
    """Return whether :func:`frame_features` makes a feature of each value that occurs in a column."""
    return column.infer_objects().dtype.kind not in "fiub" and not any(map(np.ndim, column.dropna().iloc[:1]))


def _column_features(where: str, column: pd.Series[Any]) -> list[NDArray[Any]]:
    """Convert one column of a data frame to features, ``[rows]`` each."""
    kind, missing = column.dtype.kind, int(column.isna().sum())
    # The type of a column of objects does not say what it contains, but its first item does.
    first: Any = None if missing == len(column) else column.dropna().iloc[0]
    if kind in "mM":
        raise ConfigError(f"{where} holds dates; turn them into numbers, or leave it out")
    if np.ndim(first):
        return list(as_array(where, column.tolist()).reshape(len(column), -1).T)
    is_number = kind in "fiub"
    # If values are missing, pandas stores True and False as objects. They become the texts "True" and "False".
    is_text = not is_number and (column.dtype == "category" or isinstance(first, (str, bool, type(None))))
    if missing and not is_text:
        raise ConfigError(f"{where} has {missing} missing values; fill them in, or leave it out")
    if is_number:
        # Bytes become int64, as in a CSV file: a table's small numbers are no pixels.
        return [as_array(where, column.astype(np.int64) if column.dtype == np.uint8 else column)]
    if not is_text:
        raise ConfigError(f"{where} holds {type(first).__name__} items; turn them into numbers, or leave it out")
    texts = column.astype("string")
    if column.dtype != "category":
        _reject_numbers_as_texts(where, texts)
    return _one_hot(where, texts)


def _one_hot(where: str, texts: pd.Series[str]) -> list[NDArray[Any]]:
    """Convert a column of texts to one 0/1 feature ``[rows]`` for each of its values, in sorted order."""
    values, codes = np.unique(texts.fillna("").to_numpy(dtype=str), return_inverse=True)
    if len(values) > MAXIMUM_CATEGORIES:
        raise ConfigError(
            f"{where} holds {len(values)} different texts; up to {MAXIMUM_CATEGORIES} become features, so leave it out"
        )
    return list(np.eye(len(values), dtype=np.int64)[codes].T)


def _reject_numbers_as_texts(where: str, texts: pd.Series[str]) -> None:
    """Reject a column in which most texts stand for numbers, such as ``1,234`` or ``5 %``.

    Without this check, each of these texts would become a 0/1 feature.
    """
    import pandas as pd

    codes, distinct = pd.factorize(texts.dropna())  # each different text is parsed once
    values = pd.Series(distinct, dtype="string")
    is_number = pd.to_numeric(values, errors="coerce").notna()
    without_symbols = values.str.replace(r"[,%$€£\s]", "", regex=True)
    means_number = pd.to_numeric(without_symbols, errors="coerce").notna()
    number_count = int(means_number.to_numpy()[codes].sum())
    if 2 * number_count > len(codes):
        example = values[~is_number].iloc[0] if not is_number.all() else values.iloc[0]
        raise ConfigError(f"{where} has texts for numbers, such as '{example}'; write them as numbers, or leave it out")


# ---- hashes ------------------------------------------------------------------------------------------

SCALARS = (bool, int, float, complex, str, bytes, type(None), np.generic)
"""Types of single values."""

CODE = (type, FunctionType, BuiltinFunctionType, MethodType, ModuleType)
"""Types of code, which is not hashed."""


def content_sha256(*values: Any) -> str:
    """Return the SHA-256 of arrays and tensors (dtype, shape and items), and of objects and containers with them.

    The hash does not cover code, attributes of objects that are single values (settings), and fields of a dataclass
    with ``compare=False``.
    """
    total = hashlib.sha256()
    _update(total, values, {})
    return total.hexdigest()


def _update(total: Any, value: Any, seen: dict[int, int]) -> None:
    """Add one value, and all values that it contains, to the hash ``total``.

    Args:
        total: a hash object of hashlib.
        value: any object.
        seen: a number for each container or object that was added before, by its ``id()``. If it occurs again, only
            the number is added, so that objects may contain themselves.
    """
    if isinstance(value, Tensor):
        value = value.detach().cpu()
        if value.dtype is torch.bfloat16:  # numpy has no such type
            total.update(b"bfloat16")
            value = value.view(torch.int16)
        value = value.numpy()
    elif not isinstance(value, (*SCALARS, np.ndarray)) and hasattr(value, "__array__"):  # a column of a data frame
        value = np.asarray(value)
    if isinstance(value, np.ndarray) and value.dtype != object:
        native = np.ascontiguousarray(value, value.dtype.newbyteorder("="))
        total.update(f"{native.dtype.str[1:]}{list(value.shape)}".encode())
        total.update(native.reshape(-1).view(np.uint8))
    elif isinstance(value, SCALARS):
        total.update(f"{value!r};".encode())
    elif id(value) in seen:
        total.update(f"@{seen[id(value)]};".encode())
    elif not isinstance(value, CODE):
        seen[id(value)] = len(seen)
        for part in _parts(value):
            _update(total, part, seen)


def _parts(value: Any) -> Iterable[Any]:
    """Return the items of a container or object, in an order that is the same in every process."""
    if isinstance(value, Mapping):
        return [part for key in sorted(value, key=repr) for part in (repr(key), value[key])]
    if isinstance(value, (set, frozenset)):
        return sorted(value, key=repr)
    if isinstance(value, (list, tuple, np.ndarray)):
        return [len(value), *value]
    if type(value).__module__.partition(".")[0] in sys.stdlib_module_names:  # locks, loggers
        return []
    attributes = dict(getattr(value, "__dict__", {}))
    for field in fields(value) if is_dataclass(value) else ():
        if not field.compare:
            attributes.pop(field.name, None)
    names = [name for name in sorted(attributes) if not isinstance(attributes[name], SCALARS)]  # without settings
    return [part for name in names for part in (name, attributes[name])]
