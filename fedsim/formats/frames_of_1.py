"""Converts the columns of data frames to features without fitting an encoding, as fedsim 0.1.0 did."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.data.preprocessing.arrays import as_array
from fedsim.data.tables.converting.features import MAXIMUM_CATEGORIES, Feature
from fedsim.data.tables.converting.inputs import TableInputs
from fedsim.data.tables.converting.targets import label_columns
from fedsim.data.tables.settings import ColumnRoles, as_list
from fedsim.data.tables.table import Table


def earlier_arguments(
    name: str, frames: Sequence[pd.DataFrame], roles: ColumnRoles
) -> tuple[list[Any], Any, dict[str, Any]]:
    """Return the arrays of ``Dataset.from_arrays``, its ``clients``, and the entries of ``Encoding.inputs``."""
    train = frames[0]
    labels = label_columns(Table(name, train), roles.label)
    others = [each for each in train.columns if each not in [*labels, roles.client]]
    names = others if roles.features is None else as_list(roles.features)
    together = pd.concat(frames, ignore_index=True)  # so test rows add categories
    rows = frame_features(name, together, names)
    arrays: list[Any] = []
    for frame, x in zip(frames, np.split(rows, [len(train)]), strict=False):
        y = [frame_column(name, frame, each) for each in labels]
        arrays += [x, y[0] if len(y) == 1 else np.column_stack(y)]
    dtype = rows.dtype if rows.dtype.name in ("float32", "float64", "uint8") else np.dtype(np.int64)
    inputs = TableInputs([_feature(each, together[each]) for each in names], [], dtype)
    clients = None if roles.client is None else frame_column(name, train, roles.client)
    return arrays, clients, inputs.to_json() | {"label": [str(each) for each in labels]}


def _feature(name: Any, column: pd.Series[Any]) -> Feature:
    if has_categories(column):
        categories = sorted(set(column.astype("string").fillna("")))
        return Feature(str(name), "category", len(categories), categories)
    first = column.iloc[0]
    return Feature(str(name), "list" if np.ndim(first) else "number", int(np.size(first)))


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
    codes, values = texts.fillna("").astype(object).factorize(sort=True)
    if len(values) > MAXIMUM_CATEGORIES:
        raise ConfigError(
            f"{where} holds {len(values)} different texts; up to {MAXIMUM_CATEGORIES} become features, so leave it out"
            ", or give it to model=huggingface by data.text"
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
