"""Fits the encoding of a table's columns on its training rows, and makes the inputs of a model with it."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
from numpy.typing import NDArray

from fedsim.core.checks import plain_name, two_spellings
from fedsim.core.spellings import spellings
from fedsim.data.preprocessing.arrays import as_array
from fedsim.data.summary import counted, listed, shown
from fedsim.data.tables.converting import dates
from fedsim.data.tables.converting.codes import spelled_as
from fedsim.data.tables.converting.date_columns import column_days, holds_dates
from fedsim.data.tables.numbers import FEW, GAPS, is_number
from fedsim.data.tables.settings import MISSING, ColumnRoles
from fedsim.data.tables.table import Table, as_text

MAXIMUM_CATEGORIES = 100
"""Maximum number of different texts in a column of features. A column with more texts contains names, not
categories."""

MAXIMUM_NAMED_CATEGORIES = 10_000
"""Maximum number of different values in a column that the setting ``categories`` names."""

SYMBOLS = re.compile(r"[,%$€£\s]")
NEGATIVE = r"^\(|\)$|(?<=\d)-$"
UNIT = re.compile(r"(?:(USD|EUR|GBP|CHF|JPY) ?)?[-+]?\d[\d.,]* ?([^\d\s.,+-][^\d]{0,11}[23]?)?")


@dataclass(frozen=True)
class Feature:
    """How one column becomes inputs of a model.

    Attributes:
        name: the column.
        kind: ``number``, ``date`` (days since 1970), ``category`` (a 0/1 input for each) or ``list`` (of numbers).
        width: number of inputs.
        categories: the text of each input of a category; the empty text stands for a missing value.
        fill: the value of a missing number or date; None rejects it.
        day_first: whether 01/02/2024 is in February; None if the dates must show it.
    """

    name: str
    kind: str
    width: int = 1
    categories: Sequence[str] = ()
    fill: float | None = None
    day_first: bool | None = None


def fit_feature(
    table: Table, name: Any, rows: NDArray[np.int64], roles: ColumnRoles, is_category: bool
) -> Feature | None:
    """Return the encoding of a column, fitted on ``rows``; None if they have no value in it."""
    kind = "category" if is_category else _kind(table, name, roles)
    feature = Feature(str(name), kind, day_first=roles.day_first if kind == "date" else None)
    if kind == "category":
        categories = _categories(table, name, rows, roles.markers, is_category)
        return replace(feature, width=len(categories), categories=categories)
    if kind == "list":
        return replace(feature, width=int(np.size(table.column(name).dropna().iloc[0])))
    if kind == "date":
        values, day_first = column_days(table, feature.name, roles.markers, feature.day_first)
        feature = replace(feature, day_first=day_first)
    else:
        values = table.numbers(name, roles.markers)
    if values.dtype.kind == "f" and np.isnan(values[rows]).all():
        return None
    if kind == "number":
        _warn_of_serial_dates(table, name, values)
    return with_fill(table, feature, rows, roles.fill, roles.markers)


def with_fill(
    table: Table, feature: Feature, rows: NDArray[np.int64], fill: str | None, markers: Sequence[str]
) -> Feature:
    """Return a feature of numbers or dates that has no fill value with the ``fill`` of ``rows``; others unchanged."""
    if fill is None or feature.fill is not None or feature.kind not in ("number", "date"):
        return feature
    values = numbers_with_gaps(table, feature, markers)[rows].astype(np.float64)
    if fill == "zero" or np.isnan(values).all():
        return replace(feature, fill=0.0 if fill == "zero" else None)
    known = values[~np.isnan(values)]
    return replace(feature, fill=float(np.median(known) if fill == "median" else np.mean(known)))


def _warn_of_serial_dates(table: Table, name: Any, values: NDArray[Any]) -> None:
    is_named = re.search(r"\b(date|datum|day)\b", plain_name(name))
    if is_named and np.nanmin(values) > 25_569 and np.nanmax(values) < 60_000:  # the years 1970 to 2064
        table.warn(f"column {shown(name)} seems to hold a spreadsheet's numbers of dates, and is read as numbers")


def _kind(table: Table, name: Any, roles: ColumnRoles) -> str:
    column = table.column(name)
    if column.dtype == "category":
        return "category"
    if column.dtype.kind in "fiubmM":
        return "date" if column.dtype.kind in "mM" else "number"
    if table.holds_lists(name):
        return "list"
    return _kind_of_texts(table, name, roles)


def _kind_of_texts(table: Table, name: Any, roles: ColumnRoles) -> str:
    """Return whether a column of texts holds dates, numbers or categories."""
    texts, codes = table.texts(name)
    stripped = pd.Series([each.strip() for each in texts], dtype=object)
    is_known = ~stripped.isin([*GAPS, *roles.markers]).to_numpy()
    if not is_known.any():
        return "category" if roles.fill is None else "number"
    known = stripped[is_known].tolist()[:10_000]
    counts = np.bincount(codes, minlength=len(texts))[is_known][: len(known)]
    if holds_dates(table, name, is_known):
        return "date"
    numeric = _are_numbers(known)
    marked = np.bincount(codes)[~is_known & ~stripped.isin([*MISSING, *roles.markers]).to_numpy()].sum()
    if numeric.all() and len(known) <= FEW and marked >= counts.sum() and roles.fill is None:
        table.warn(
            f"column {shown(name)} has few numbers and many gaps, and becomes categories; with "
            f"{table.setting('fill', 'median')} it is read as numbers"
        )
        return "category"
    has_words = len(known) <= FEW and not numeric.all()
    total = counts.sum()
    if has_words:
        total += marked
    if 2 * counts[numeric].sum() > total or (numeric.sum() > FEW and (~numeric).sum() <= 3):
        return "number"  # Table.numbers() names a cell that is none
    if 2 * sum(map(dates.may_be_date, known)) > len(known):
        table.warn(
            f"column {shown(name)} may hold dates ({listed(known, 2)}), which become categories; write them as "
            f"2024-12-31, or confirm it by {table.setting('categories', [name])}"
        )
    return "number" if _has_units(table, name, known) else "category"


def _are_numbers(texts: list[str]) -> NDArray[np.bool_]:
    """Return which texts are numbers, also with signs such as ``%`` and ``$``."""
    symbols = SYMBOLS if len(texts) <= FEW else re.compile(f"{SYMBOLS.pattern}|{NEGATIVE}")
    numeric = is_number(pa.array([symbols.sub("", each) if len(each) < 99 else "" for each in texts], pa.string()))
    return numeric | is_number(pa.array([each[:99] for each in texts], pa.string()))


def _has_units(table: Table, name: Any, known: list[str]) -> bool:
    """Return whether texts are measurements such as ``5 kg``. Warn if they are so few that they may be categories."""
    units = [
        found.groups() for each in known if len(each) < 99 and (found := UNIT.fullmatch(each)) and any(found.groups())
    ]
    is_ordinal = any(unit in ("st", "nd", "rd", "th") for _, unit in units)
    if len(units) > max(1, 0.8 * len(known)) and len(set(units)) <= min(3, len(units) / 2) and not is_ordinal:
        if len(units) > FEW:
            return True
        table.warn(
            f"column {shown(name)} has numbers with units ({listed(known, 3)}), which become categories; write them as "
            f"numbers, or confirm it by {table.setting('categories', [name])}"
        )
    return False


def _categories(table: Table, name: Any, rows: NDArray[np.int64], markers: Sequence[str], is_named: bool) -> list[str]:
    texts, codes = table.texts(name)
    found = {"" if texts[each] in markers else texts[each] for each in np.unique(codes[rows]).tolist()}
    dtype = table.column(name).dtype
    if isinstance(dtype, pd.CategoricalDtype) and not table.files and len(dtype.categories) < MAXIMUM_CATEGORIES:
        found |= {as_text(each) for each in dtype.categories} - set(markers)
    limit = MAXIMUM_NAMED_CATEGORIES if is_named else MAXIMUM_CATEGORIES
    if (count := len({"" if each in markers else each for each in texts})) > limit:
        more = "" if is_named else f" ({MAXIMUM_NAMED_CATEGORIES:,} with {table.setting('categories', [name])})"
        advice = table.leave_out(name)
        raise table.error(
            name,
            f"holds {count} different texts; up to {limit:,} become features{more}, so {advice}, or "
            "give it to model=huggingface by data.text",
            advice,
        )
    if len(texts) == len(table) > 2 * FEW:
        table.warn(f"column {shown(name)} has another text in each row; {table.leave_out(name)}")
    categories = sorted(set(spellings(sorted(found)).values()))
    warn_of_spellings(table, name, categories, "categories")
    return categories


def warn_of_spellings(table: Table, name: Any, texts: Sequence[str], what: str) -> None:
    """Warn of texts that differ only in letter case or spaces."""
    if pair := two_spellings(texts, plain_name):
        table.warn(f"column {shown(name)} has '{shown(pair[0])}' and '{shown(pair[1])}', which are different {what}")


def feature_values(table: Table, feature: Feature, markers: Sequence[str]) -> NDArray[Any]:
    """Return a column as numbers ``[rows]`` or ``[rows, width]``; for a category its position, or -1 if it is new.

    Raises:
        ConfigError: if the table has no such column, or if a cell does not fit.
    """
    name = feature.name
    if feature.kind == "category":
        return _positions(table, feature, markers)
    if feature.kind == "list":
        values = as_array(f"{table.where}: column {shown(name)}", table.column(name).tolist()).reshape(len(table), -1)
        if values.dtype.kind not in "fiub" or values.shape[1] != feature.width or not np.isfinite(values).all():
            advice = table.leave_out(name)
            raise table.error(name, f"must hold {feature.width} finite numbers in each row; {advice}", advice)
        return values
    values = numbers_with_gaps(table, feature, markers)
    if values.dtype.kind != "f":
        return values.astype(np.int64) if values.dtype == np.uint8 else values  # a table's small numbers are no pixels
    if (is_infinite := np.isinf(values)).any():
        raise table.error(
            name,
            f"is infinite in {table.place(is_infinite)}; correct it, or set "
            f"{table.setting('missing', np.unique(values[is_infinite]))}",
        )
    if not (is_gap := np.isnan(values)).any():
        return values
    if feature.fill is None:
        advice = table.leave_out(name)
        error = table.error(
            name,
            f"has {is_gap.sum()} missing values; fill them in, or {advice}. The first is in "
            f"{table.place(is_gap)}. Training with {table.setting('fill', 'median')} fills them from the training rows",
            advice,
        )
        error.needs_fill = True
        raise error
    return np.where(is_gap, values.dtype.type(feature.fill), values)


def numbers_with_gaps(table: Table, feature: Feature, markers: Sequence[str]) -> NDArray[Any]:
    """Return a column of numbers or dates, with NaN for missing values."""
    if feature.kind == "date":
        return column_days(table, feature.name, markers, feature.day_first)[0]
    return table.numbers(feature.name, markers)


def warn_of_empty_rows(table: Table, features: Sequence[Feature], markers: Sequence[str]) -> None:
    """Warn of rows whose inputs are all fill values or missing categories, such as a row of units."""
    is_empty = np.full(len(table), len(features) > 1 and any(each.fill is not None for each in features))
    for feature in features:
        if not is_empty.any() or feature.kind == "list":
            return
        if feature.kind == "category":
            texts, codes = table.texts(feature.name)
            is_empty &= np.array([each.strip() in (*GAPS, *markers) for each in texts])[codes]
        else:
            is_empty &= np.isnan(numbers_with_gaps(table, feature, markers))
    if is_empty.any():
        table.warn_of_misfit(
            "empty",
            "",
            f"{counted(int(is_empty.sum()), 'row')} without a value in any feature, first {table.place(is_empty)}",
        )


def _positions(table: Table, feature: Feature, markers: Sequence[str]) -> NDArray[np.int32]:
    texts, codes = spelled_as(table, feature.name, feature.categories), table.texts(feature.name)[1]
    known = {text: at for at, text in enumerate(feature.categories)}
    # A file has NA as a missing value, a data frame may have it as a text.
    gap = next((known[each] for each in MISSING if each in known), -1)
    found = [known.get(each, known.get(each.strip(), gap if each in (*MISSING, *markers) else -1)) for each in texts]
    spelled = spellings(texts, feature.categories)
    found = [at if at >= 0 else known.get(spelled[each], -1) for each, at in zip(texts, found, strict=True)]
    positions: NDArray[np.int32] = np.array(found, dtype=np.int32)[codes]
    if new := [text or "(empty)" for text, at in zip(texts, found, strict=True) if at < 0]:
        table.warn_of_misfit(
            "category",
            feature.name,
            f"column {shown(feature.name)} has values that no {table.fitted_on} row has ({listed(new, 3)}) in "
            f"{counted(int((positions < 0).sum()), 'row')}; all its inputs are 0 there"
            + table.doubt_about_letters(new),
        )
    return positions


def common_dtype(table: Table, features: Sequence[Feature], values: Sequence[NDArray[Any]]) -> np.dtype[Any]:
    """Return the type of the inputs: float32, float64, int64, or uint8 for lists of pixels."""
    pairs = list(zip(features, values, strict=True))
    dtype = np.result_type(
        *{np.dtype(np.int64) if feature.kind == "category" else each.dtype for feature, each in pairs}
    )
    if dtype.kind != "f":
        too_large, dtype = 2**63 - 1, dtype if dtype == np.uint8 else np.dtype(np.int64)
    else:
        too_large, dtype = 2**53, np.dtype(np.float32 if dtype.itemsize <= 4 else np.float64)
    for feature, each in pairs:
        check_digits(table, feature.name, each, too_large)
    return dtype


def check_digits(table: Table, name: str, values: NDArray[Any], limit: int = 2**53) -> None:
    """Reject a column with whole numbers above ``limit``; by default those that float64 cannot hold."""
    if values.dtype.kind in "iu" and max(int(values.max()), -int(values.min()) - 1) > limit:
        advice = table.leave_out(name)
        raise table.error(name, f"has whole numbers that would lose digits as inputs; {advice}", advice)


def matrix(features: Sequence[Feature], values: Sequence[NDArray[Any]], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return the inputs ``[rows, width]``, given the results of :func:`feature_values`."""
    inputs, start = np.zeros((len(values[0]), sum(each.width for each in features)), dtype), 0
    for feature, column in zip(features, values, strict=True):
        if feature.kind == "category":
            known = np.flatnonzero(column >= 0)
            inputs[known, start + column[known]] = 1
        else:
            inputs[:, start : start + feature.width] = column.reshape(len(column), feature.width)
        start += feature.width
    return inputs
