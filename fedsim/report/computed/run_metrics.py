"""Reads the metrics of one run: their directions, and whether they have diverged."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from fedsim.core.records.explosion import explosion
from fedsim.core.records.log import METRIC_COLUMNS
from fedsim.runs import Run
from fedsim.runs.results import Floats


def metrics_of(run: Run) -> dict[str, Floats]:
    """Return the numeric columns of a run's history that have a value. One call of pandas for each would be slow."""
    numbers = run.history.select_dtypes("number")
    columns = zip(map(str, numbers.columns), numbers.to_numpy(dtype=np.float64).T, strict=True)
    return {name: values for name, values in columns if not np.isnan(values).all()}


def how_diverged(run: Run) -> str | None:
    """Return a text that says how the loss of a run has exploded; None if it has not."""
    last = run.summary.get("metrics")
    metrics = {}
    for name, values in metrics_of(run).items():
        if name not in METRIC_COLUMNS:
            # In the table, NaN also stands for an evaluation without this metric. The summary tells the two apart.
            ends_non_finite = isinstance(last, dict) and last.get(name, 0) is None
            metrics[name] = [*values[~np.isnan(values)], *([math.nan] if ends_non_finite else [])]
    return explosion(metrics, run.outcomes, run._stated_directions)


def mean_or_nan(values: Iterable[float]) -> float:
    """Return the mean of some numbers; NaN if there are none."""
    numbers = list(values)
    return sum(numbers) / len(numbers) if numbers else math.nan
