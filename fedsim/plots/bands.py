"""The curve of a group: the mean over its seeds between evaluations, and a band that shows how the seeds differ."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Literal

import numpy as np

from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import COMPUTATION, EXAMPLE_GRADIENTS
from fedsim.runs import Run
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.grouping.groups import Groups, t_interval
from fedsim.runs.results import Floats

Band = Literal["range", "interval", "std", "stderr", "seeds", "none"]
"""What is drawn around a mean. The default is ``range``: the t-interval of three seeds is about 2.6 times as wide."""

BAND_NAMES = {
    "range": "mean and range of {} seeds",
    "interval": "mean and 95 % confidence interval of {} seeds",
    "std": "mean ± standard deviation of {} seeds",
    "stderr": "mean ± standard error of {} seeds",
    "seeds": "mean of {} seeds; thin lines: single seeds",
    "none": "mean of {} seeds",
}
"""The text in a figure that explains each band."""


def band_name(groups: Groups, band: Band) -> str:
    """Return the text that explains lines and bands; empty if every group has one run."""
    fewest, most = min(map(len, groups.values())), max(map(len, groups.values()))
    text = "" if most == 1 else BAND_NAMES[band].format(most if fewest == most else f"{fewest} to {most}")
    return text.replace("seeds", "runs") if any(fold_of(runs[0]) for runs in groups.values()) else text


def mean_and_band(by_run: Floats, band: Band, geometric: bool = False) -> tuple[Floats, Floats, Floats]:
    """Return the mean of values ``[runs, points]``, and the lower and upper ends of the band, nan for a single run.

    With ``geometric``, they are computed from logarithms.
    """
    with np.errstate(all="ignore"):  # the logarithm of 0 leaves a gap in the line
        values = np.log(by_run) if geometric else by_run
        mean, half = t_interval(values)
        if band in ("std", "stderr") and len(values) > 1:
            half = values.std(axis=0, ddof=1) / (math.sqrt(len(values)) if band == "stderr" else 1)
        low, high = mean - half, mean + half
        if band == "range" and len(values) > 1:
            low, high = values.min(axis=0), values.max(axis=0)
        return (np.exp(mean), np.exp(low), np.exp(high)) if geometric else (mean, low, high)


def _column_of(run: Run, x: str) -> str:
    """Return the column of a run's history for an axis."""
    if x != COMPUTATION:
        return x
    if not run.has_cost(EXAMPLE_GRADIENTS):
        raise ConfigError(f"x={x}: {run.path or 'a run'} has not recorded its computation; choose another axis")
    return EXAMPLE_GRADIENTS


def evaluations(run: Run, x: str, metric: str) -> tuple[Floats, Floats]:
    """Return the positions of a run's evaluations on the x axis, strictly ascending, and the values of a metric."""
    xs, values = (np.asarray(run.column(name), dtype=np.float64) for name in (_column_of(run, x), metric))
    # Not every evaluation has every metric. Missing values at the end are those of a model that has diverged, unless
    # the metric is measured by clients.
    kept = ~np.isnan(values)
    if "client_" not in metric and not re.match("personal_|train_(?!set_)", metric):
        kept[np.flatnonzero(kept)[-1] :] = True
    if x == "round" and (kept & ~run.within_rounds).any():  # some metrics are only measured at the end
        kept &= ~run.within_rounds
    # The computation falls a little if a task has made fewer passes than were expected while it ran.
    xs, values = np.maximum.accumulate(xs[kept]), values[kept]
    is_last = np.append(np.diff(xs) > 0, True)  # of several evaluations at one position, the last one counts
    return xs[is_last], values[is_last]


def interpolated(xs: Floats, values: Floats, points: Floats, geometric: bool = False) -> Floats:
    """Return the values at ``points`` on straight lines between evaluations; with ``geometric``, of logarithms."""
    with np.errstate(all="ignore"):
        return np.exp(np.interp(points, xs, np.log(values))) if geometric else np.interp(points, xs, values)


def trailing_mean(
    xs: Floats, values: Floats, points: Floats, share: float, geometric: bool = False, steps: bool = False
) -> Floats:
    """Return at each of ``points`` the mean of a curve over the last ``share`` of the way from ``xs[0]``.

    Straight lines join the values; with ``steps``, each holds until the next. No later part of the curve counts, so
    nothing is shown too early. The window grows with x, so the fast start stays sharp. A window of some evaluations
    would delay a method with long rounds more than others.
    """

    def height_and_area(ends: Floats) -> tuple[Floats, Floats]:
        before = np.searchsorted(xs, ends, side="right") - 1
        height = heights[before] if steps else np.interp(ends, xs, heights)
        return height, areas[before] + (ends - xs[before]) * (heights[before] + height) / 2

    with np.errstate(all="ignore"):
        heights = np.log(values) if geometric else values
        middles = heights[:-1] if steps else (heights[:-1] + heights[1:]) / 2
        areas = np.concatenate([[0.0], np.cumsum(middles * np.diff(xs))])
        starts = np.maximum(xs[0], points - share * (points - xs[0]))
        height, area = height_and_area(points)
        means = np.where(points > starts, (area - height_and_area(starts)[1]) / (points - starts), height)
        return np.exp(means) if geometric else means


def common_points(
    positions: Sequence[Floats],
    max_points: int | None = None,
    limits: tuple[float | None, float | None] = (None, None),
    logarithmic: bool = False,
) -> Floats:
    """Return the positions at which any run was evaluated, between the first and the last evaluation of every run.

    Args:
        positions: those of each run, ascending.
        max_points: if there are more points, this number of equidistant points is returned instead.
        limits: of the axis. Only the nearest point beyond each limit is kept, so that the line reaches the frame.
        logarithmic: whether the axis is logarithmic, and so has no place for 0.
    """
    points: Floats = np.unique(np.concatenate(positions))
    points = points[(points >= max(xs[0] for xs in positions)) & (points <= min(xs[-1] for xs in positions))]
    if logarithmic:
        points = points[points > 0]
    if limits[0] is not None:
        points = points[max(0, int(np.searchsorted(points, limits[0], side="right")) - 1) :]
    if limits[1] is not None:
        points = points[: np.searchsorted(points, limits[1]) + 1]
    if max_points is not None and points.size > max_points:
        ends = float(points[0]), float(points[-1])
        points = np.geomspace(*ends, max_points) if logarithmic else np.linspace(*ends, max_points)
    return points
