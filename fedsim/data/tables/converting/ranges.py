"""Records the range of each feature in the training rows, and warns of new rows that are far outside it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.data.findings import Misfit
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.summary import listed, shown
from fedsim.data.tables.converting.features import Feature, numbers_with_gaps
from fedsim.data.tables.settings import RANGES, as_list
from fedsim.data.tables.table import Table


def ranges_of(features: Sequence[Feature], values: Sequence[NDArray[Any]], time: str | None) -> dict[str, list[float]]:
    """Return the smallest and largest value of the features of numbers, except ``time``, whose new values are later.

    They are rounded outwards to three digits of their difference.
    """
    ranges = {}
    for feature, column in zip(features, values, strict=True):
        if feature.kind == "number" and feature.name != time:
            low, high = float(column.min()), float(column.max())
            if 1e-300 < high - low < 1e300:
                scale = 10.0 ** (3 - math.ceil(math.log10(high - low)))
                low, high = min(low, math.floor(low * scale) / scale), max(high, math.ceil(high * scale) / scale)
            ranges[feature.name] = [low, high]
    return ranges


def _known_ranges(encoding: Encoding) -> dict[str, tuple[float, float]]:
    """Return the saved ranges; for a private or an earlier run, three deviations around the mean if it has these."""
    with suppress(AttributeError, TypeError, ValueError):  # they may come from a damaged file
        if RANGES in encoding.inputs:
            return {name: (float(low), float(high)) for name, (low, high) in encoding.inputs[RANGES].items()}
    moments = dict(zip(as_list(encoding.inputs.get("label")), encoding.target_moments or (), strict=False))
    names = [each["name"] for each in encoding.inputs["columns"] for _ in range(each.get("width", 1))]
    if encoding.scaling == "features" and len(encoding.moments or ()) == len(names):
        moments |= zip(names, encoding.moments or (), strict=True)
    return {name: (mean - 3 * deviation, mean + 3 * deviation) for name, (mean, deviation) in moments.items()}


def warn_of_far_values(
    table: Table, features: Sequence[Feature], values: Sequence[NDArray[Any]], encoding: Encoding
) -> None:
    """Warn of the columns of :func:`far_values`."""
    found = far_values(table, features, values, encoding)
    for each in found[:5]:
        table.warn(each.details)
    if others := [each.column for each in found[5:]]:
        table.warn(f"further columns are far outside the training range: {listed(others, 20)}")


def far_values(
    table: Table, features: Sequence[Feature], values: Sequence[NDArray[Any]], encoding: Encoding
) -> list[Misfit]:
    """Return each column with a value that is far outside its range in the training rows, or with most outside.

    A single value is far if its distance from the range is more than twice the width of the range.
    """
    ranges, found = _known_ranges(encoding), []
    for feature, column in zip(features, values, strict=True):
        if feature.kind != "number" or feature.name not in ranges:
            continue
        low, high = ranges[feature.name]
        distance = np.maximum(low - column.astype(np.float64), column.astype(np.float64) - high)
        is_far = distance > 2 * (high - low)
        given = len(column)
        if feature.fill is not None:
            given -= int(np.isnan(numbers_with_gaps(table, feature, encoding.inputs["missing"])).sum())
        is_mostly_far = bool(high > low and (distance > high - low).sum() > given / 2 > 0)
        is_shifted = (distance > (high - low) / 4).mean() > 0.5 or (len(column) >= 5 and (distance > 0).mean() >= 0.8)
        if is_mostly_far or is_shifted:
            is_far = distance > 0
        if is_far.any():
            details = (
                f"column {shown(feature.name)} is far outside the training range ({low:g} to {high:g}) in "
                f"{is_far.sum():,} of {len(column):,} rows, such as {float(column[is_far][0]):g} in "
                f"{table.place(is_far)}; check its unit"
            )
            found.append(Misfit("range", feature.name, details, is_mostly_far))
    return found
