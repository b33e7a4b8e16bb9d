"""Finds metrics that are high on the pooled test rows only because the sites differ from each other."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np

from fedsim.core.errors import FedsimError

if TYPE_CHECKING:
    import pandas as pd

BY_CHANCE = {"r2": 0.0, "auc": 0.5, "c_index": 0.5, "balanced_accuracy": 0.5}
"""The metrics that reward a model for telling the sites apart, and at most the score of a constant answer."""

FAR = 0.2
"""A value is far lower by this share of the way from chance to 1."""

FEWEST_ROWS = 5


class _Run(Protocol):
    @property
    def summary(self) -> Mapping[str, Any]: ...

    @property
    def sites(self) -> pd.DataFrame: ...


def far_lower_within_sites(run: _Run, metric: str) -> float | None:
    """Return the median of the sites' final values, weighted by test rows; None unless the pooled one is far higher.

    A mean would follow the r2 of one small site, which has no lower bound.
    """
    pooled = (run.summary.get("metrics") or {}).get(metric)
    if metric not in BY_CHANCE or not isinstance(pooled, float) or pooled <= 0:
        return None
    try:
        values, rows = run.sites[[metric, "test_samples"]].sort_values(metric).to_numpy(float).T
    except (FedsimError, KeyError, TypeError, ValueError):  # no sites, or a damaged table
        return None
    total = np.cumsum(np.where(np.isfinite(values) & (rows >= FEWEST_ROWS), rows, 0))
    if not total.any():
        return None
    median = float(values[np.searchsorted(total, total[-1] / 2)])
    return median if pooled - median >= FAR * (1 - BY_CHANCE[metric]) else None
