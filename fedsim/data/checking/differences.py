"""Finds two columns of dates whose difference gives the label away, such as admission and discharge."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import combinations
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

Numbers = NDArray[np.float64]

MOST_DATES = 20
"""Only the first columns of dates are paired, because the time is quadratic in their number."""

WRONG = 0.025
"""The share of pairs of rows that a difference may order wrongly. Dates and labels may be rounded in different ways."""

PARTNERS = 10
"""Each row is compared with so many others."""


def revealing_dates(
    dates: Mapping[str, Numbers], labels: Sequence[tuple[NDArray[Any], bool]]
) -> Iterator[tuple[str, str]]:
    """Yield the names of such pairs, the later column first. That column is in no further pair.

    Args:
        dates: the days of each column by name, with NaN for gaps. The rows are in random order.
        labels: each column of labels, and whether it has classes.
    """
    found = set[str]()
    for one, other in combinations(dates, 2):
        if found.isdisjoint((one, other)) and any(_reveals(dates[one], dates[other], *each) for each in labels):
            pair = (one, other) if np.nanmean(dates[one] - dates[other]) > 0 else (other, one)
            found.add(pair[0])
            yield pair


def _reveals(one: Numbers, other: Numbers, y: NDArray[Any], are_classes: bool) -> bool:
    """Return whether the difference orders the rows as their labels do, and far better than either column alone."""
    # The repeated rows of one person are no further evidence.
    rows = pd.DataFrame({"one": one, "other": other, "y": y}).dropna().drop_duplicates()
    counts = rows["y"].value_counts()
    if len(rows) < 20 or len(rows) - counts.max() < 5:
        return False
    noise = 1e-6 * max(np.ptp(rows["one"]), np.ptp(rows["other"]))  # the columns are recovered from float32

    def wrong(x: pd.Series[float]) -> float:
        # Classes such as long, medium and short get the order that fits best, if they are large enough to test it.
        order = x.groupby(rows["y"]).transform("median") if are_classes and counts.mean() >= 5 else rows["y"]
        return _wrong_order(x.to_numpy(), order.to_numpy(np.float64), rows["y"].to_numpy(), noise)

    share = wrong(rows["one"] - rows["other"])
    return share <= WRONG and 5 * share <= min(wrong(rows["one"]), wrong(rows["other"]))


def _wrong_order(x: NDArray[Any], order: Numbers, y: NDArray[Any], noise: float) -> float:
    """Return the share of pairs with different labels that ``x`` or ``-x`` orders wrongly; 0.5 if it ties many."""
    partners = np.arange(len(x)) - np.arange(1, PARTNERS + 1)[:, None]
    differs = y != y[partners]
    steps, rises = (x - x[partners])[differs], (order > order[partners])[differs]
    is_clear = np.abs(steps) > noise
    if is_clear.mean() < 2 / 3:
        return 0.5
    share = float(((steps > 0) != rises)[is_clear].mean())
    return min(share, 1 - share)
