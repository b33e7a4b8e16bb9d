"""The metrics of a group's runs at common positions, as figures with steps draw them."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import get_args

import numpy as np
import pandas as pd

from fedsim.core.checks import check_choice, check_int
from fedsim.core.errors import ConfigError
from fedsim.core.records.log import METRIC_COLUMNS
from fedsim.plots.bands import common_points, evaluations
from fedsim.plots.curves import MAXIMUM_POINTS, XAxis, step_function
from fedsim.runs import Run, main_metric
from fedsim.runs.grouping.groups import Groups, without_references
from fedsim.runs.own_rows import is_judged_on_other_sites, own_means
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Floats


def curves(
    groups: Groups, x: str, metric: str | None, points: int | Sequence[float] | None
) -> Iterator[tuple[Run, pd.DataFrame]]:
    """Yield each run with its curves; see :meth:`fedsim.RunList.curves`."""
    check_choice("x", x, get_args(XAxis))
    shared = _metrics_by_group(groups, metric)
    grids = _grids(groups, shared, x, MAXIMUM_POINTS if points is None else points)
    everywhere = np.unique(np.concatenate([*grids.values(), []]))
    ends = everywhere[[0, -1]] if everywhere.size and not isinstance(points, Iterable) else everywhere
    for label, names in shared.items():
        runs, grid = groups[label], grids.get(label, ends)
        values = {
            name: _values(runs, x, name, grid) if label in grids else _final_values(groups, label, name)
            for name in names
        }
        for at, run in enumerate(runs):
            yield run, pd.DataFrame({x: grid, **{name: each[at] for name, each in values.items()}})


def _metrics_by_group(groups: Groups, metric: str | None) -> dict[str, list[str]]:
    """Return all metrics of each group, or only ``metric``. Groups without any are left out."""
    shared = {label: names for label, runs in groups.items() if (names := _metrics(runs))}
    known = list(dict.fromkeys(name for names in shared.values() for name in names))
    if not known:
        raise ConfigError("metric: the runs have no metrics (eval_every=0, or the problem trains nothing)")
    if metric is None:
        return shared
    check_choice("metric", metric, known)
    return {label: [metric] for label, names in shared.items() if metric in names}


def _metrics(runs: Sequence[Run]) -> list[str]:
    """Return the metrics that all runs have."""
    names = [str(name) for name in runs[0].history.columns if name not in METRIC_COLUMNS]
    return [name for name in names if all(run.has_metric(name) for run in runs)]


def _grids(
    groups: Groups, metrics: Mapping[str, Sequence[str]], x: str, points: int | Sequence[float]
) -> dict[str, Floats]:
    """Return the positions of each group that has a curve. A reference has one only against rounds, and alone."""
    grids, lines = {}, without_references(groups)
    for label, names in metrics.items():
        if not is_reference(groups[label][0]) or (label in lines and x == "round"):
            positions = [evaluations(run, x, main_metric(names) or names[0])[0] for run in groups[label]]
            grids[label] = _grid(positions, points)
    return grids


def _grid(positions: Sequence[Floats], points: int | Sequence[float]) -> Floats:
    if not isinstance(points, Iterable):
        return common_points(positions, check_int("points", points, minimum=2))
    try:
        return np.unique(np.asarray(points, dtype=np.float64))
    except (TypeError, ValueError):
        raise ConfigError(f"points={points}: must be a number of points, or a list of positions") from None


def _values(runs: Sequence[Run], x: str, metric: str, grid: Floats) -> Floats:
    """Return values ``[runs, points]``. Where one run has none, all are NaN, so that no mean is over the survivors."""
    steps = [evaluations(run, x, metric) for run in runs]
    values: Floats = np.stack([step_function(xs, ys, grid) for xs, ys in steps])
    values[:, ~np.isfinite(values).all(axis=0) | (grid > min(xs[-1] for xs, _ in steps))] = math.nan
    return values


def _final_values(groups: Groups, label: str, metric: str) -> list[float]:
    """Return the height of a reference's horizontal line in each run."""
    own = own_means(groups, metric) if is_judged_on_other_sites(groups[label], metric) else {}
    return own[label] if own else [evaluations(run, "round", metric)[1][-1] for run in groups[label]]
