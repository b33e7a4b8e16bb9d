"""Reads the inputs, labels and class names of users' data sets, such as those of torch and Hugging Face."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import LABEL_COLUMNS, inputs_and_target
from fedsim.data.batching.client_sets import FOR_CLIENTS, ClientSets, has_data_sets
from fedsim.data.batching.examples import OR_ITEMS, first_sha256, is_indexable, transform_is_random, unreadable_example
from fedsim.data.batching.transform_seeds import seed_transforms


class NoTensorError(ConfigError):
    """The examples of a data set cannot be stored as one tensor, so they must be read in batches."""


def indexable_parts(name: str, train: Any, test: Any) -> list[Any]:
    """Return the data set for training, and that for testing if there is one. ``train`` may be a mapping with both."""
    if isinstance(train, Mapping) and "train" in train:
        train, test = train["train"], train.get("test") if test is None else test
    parts = [train] if test is None else [train, test]
    if not all(is_indexable(each) and len(each) for each in parts):
        raise ConfigError(f"{name}: must have len() and an example at each position, and must not be empty")
    return parts


def huggingface_parts(name: str, train: Any, test: Any) -> list[Any]:
    """As :func:`indexable_parts`, for Hugging Face's data sets and dictionaries of them."""
    if isinstance(train, Mapping):
        if "train" not in train:
            raise ConfigError(f"{name}: has no part train; give one of {', '.join(map(str, train))}")
        train, test = train["train"], train.get("test") if test is None else test
    parts = [train] if test is None else [train, test]
    if not all(hasattr(part, "__len__") for part in parts):
        raise ConfigError(f"{name}: is a stream; load it with streaming=False")
    return parts


def feature_columns(
    name: str, parts: list[Any], label: Any, client: str | None, features: Sequence[str] | None
) -> Sequence[str]:
    """Return the columns of the inputs in Hugging Face's data sets, and check that all named columns exist."""
    train = parts[0]
    if features is None:
        features = [each for each in train.column_names if each not in (label, client)]
    elif isinstance(features, str):
        features = [features]
    needed = [(part, column) for part in parts for column in (label, *features)]
    if client is not None:
        needed.append((train, client))
    for part, column in needed:
        if column not in part.column_names:
            raise ConfigError(f"{name}: there is no column {column}, {suggest(column, part.column_names)}")
    return features


def column_arrays(name: str, parts: list[Any], columns: Sequence[Any]) -> list[Any]:
    """Return some columns of each Hugging Face data set in turn, or raise :class:`NoTensorError`."""
    arrays = []
    for part in parts:
        check_repeats(name, part)
        for column in columns:
            arrays.append(of_one_shape(name, [np.asarray(each) for each in part[column]]))
    return arrays


def label_column(name: str, label: Any, columns: Iterable[Any]) -> Any:
    """Return ``label`` if it is given, otherwise the first name in ``LABEL_COLUMNS`` that is a column."""
    if label is None:
        label = next((each for each in LABEL_COLUMNS if each in columns), None)
    if label is None:
        raise ConfigError(f"{name}: give the column of the label, one of {', '.join(map(str, columns))}")
    return label


def as_label_names(class_names: Any, targets: str) -> Any:
    """Return the names that a source gives its classes, unless the labels are of another kind, such as its masks."""
    return class_names if targets == "classes" else None


def class_names_of(source: Any, label: str | None) -> Any:
    """The names of the classes in a data set of torchvision or Hugging Face; None if it has none."""
    if hasattr(source, "column_names"):
        column = next((each for each in (label, *LABEL_COLUMNS) if each in source.column_names), None)
        return getattr(source.features.get(column), "names", None) or None
    names = getattr(source, "classes", None)
    return names if isinstance(names, (list, tuple)) else None


def is_array(value: Any) -> bool:
    """Whether ``value`` is an array or a list of items, and not a data set with a pair or mapping for each example."""
    if isinstance(value, list):
        is_list_of_examples = len(value) > 0 and isinstance(value[0], (tuple, Mapping))
        return not is_list_of_examples
    return isinstance(value, Tensor) or hasattr(value, "__array__") or hasattr(value, "toarray")


def inputs_and_labels(part: Any) -> tuple[Any, Any]:
    """Return all inputs and all labels of ``part``, which is a pair of arrays or a data set."""
    name = str(part) if isinstance(part, (str, int, float)) else type(part).__name__
    if hasattr(part, "columns"):  # a data frame
        raise ConfigError(
            f"data={name}: does not say which column is the label; give fedsim.Dataset.from_frame(frame, label='...')"
        )
    arrays = getattr(part, "tensors", part)  # a TensorDataset
    if isinstance(arrays, (tuple, list)) and len(arrays) == 2 and all(is_array(each) for each in arrays):
        return arrays[0], arrays[1]
    if is_array(part) and not isinstance(part, list):
        raise ConfigError(f"data={name}: needs labels, too; give (x, y)")
    if not is_indexable(part):
        hint = "; give its dataset" if hasattr(part, "dataset") else ""  # a DataLoader
        raise ConfigError(
            f"data={name}: must be a fedsim Dataset, arrays (x, y) or (x_train, y_train, x_test, y_test), or a data "
            f"set of torch or Hugging Face{hint}"
        )
    if has_data_sets(part):
        raise ConfigError(f"data={name}: holds several data sets; {FOR_CLIENTS}")
    for each in part.datasets if isinstance(part, ClientSets) else [part]:  # clients may differ in transformations
        check_repeats(f"data={name}", each)
    try:
        seed_transforms(part, range(len(part)), 0)  # a transform may act too rarely for the check
        pairs = [_example(part[position]) for position in range(len(part))]
    except ConfigError as error:
        raise type(error)(f"data={name}: {error}") from error.__cause__
    except Exception as error:  # the data set is user code
        raise unreadable_example(f"data={name}", error) from error
    return of_one_shape(f"data={name}", [x for x, _ in pairs]), of_one_shape(f"data={name}", [y for _, y in pairs])


def check_repeats(name: str, part: Any) -> None:
    """Raise :class:`NoTensorError` if a data set has random transformations."""
    try:
        is_random = first_sha256(part, 0) != first_sha256(part, 1) or transform_is_random(part)
    except Exception as error:  # the data set is user code
        raise unreadable_example(name, error) from error
    if is_random:
        raise NoTensorError(f"{name}: has random transformations")


def of_one_shape(name: str, arrays: list[Any]) -> list[Any]:
    """Return the arrays of all examples, or raise :class:`NoTensorError` if their shapes differ."""
    if len({each.shape for each in arrays}) > 1:
        raise NoTensorError(f"{name}: has examples of several shapes")
    return arrays


def _example(item: Any) -> tuple[Any, Any]:
    """Return the input and the label of one example, a pair or a mapping with a key of ``LABEL_COLUMNS``."""
    inputs, label = inputs_and_target(item)
    if label is None and isinstance(item, Mapping):
        raise ConfigError(
            f"an example has the parts {', '.join(map(str, item))}; give arrays (x, y) of two of them; {OR_ITEMS}"
        )
    if label is None:
        size = f" of {len(item)}" if isinstance(item, (tuple, list)) else ""
        raise ConfigError(f"an example must be a pair (x, y), is a {type(item).__name__}{size}; {OR_ITEMS}")
    values = [*inputs.args, *inputs.kwargs.values()]
    if len(values) == 1:
        return np.asarray(values[0]), np.asarray(label)
    if isinstance(item, Mapping) or len(item) > 2 or inputs.kwargs or len({np.shape(each) for each in values}) > 1:
        raise NoTensorError("has several inputs")
    return np.asarray(item[0]), np.asarray(label)  # a tuple of arrays of one shape is one input
