"""A figure with a point for each task: one column of the events against another."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Unpack

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.core.records.log import EVENT_COLUMNS
from fedsim.plots.legends import explain
from fedsim.plots.lines import Looks
from fedsim.plots.options import StyleOptions, check_style
from fedsim.plots.style import axes_for, format_axes, label_size
from fedsim.plots.text import literal
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Groups, Runs, as_groups, without_references
from fedsim.runs.results import Floats

MAXIMUM_VECTOR_POINTS = 5000
"""More points of a group are drawn as pixels, so that a PDF stays small."""

_LABELS = {"arrived": "time of arrival (s)", "staleness": "staleness (versions)"}


def events(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, x: str = "time", **style: Unpack[StyleOptions]
) -> Axes:
    """Draw a point for each task of all runs: one numeric column of the table ``events`` against another.

    Args:
        runs: see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure with a legend.
        metric: the column on the y axis; default: the first one of :meth:`fedsim.Federation.record`, or ``staleness``.
        x: the column on the x axis, such as ``staleness``; ``time`` is that of the update's arrival.
        style: see :class:`StyleOptions`.

    Raises:
        ConfigError: if no task has numbers in both columns.
    """
    check_style(style, StyleOptions.__annotations__)
    looks = Looks(as_groups(runs), style, ax)
    drawn = axes_for(ax)
    draw_events(drawn, looks.select(looks.groups), metric, x, looks, is_new=ax is None)
    return drawn


def draw_events(drawn: Axes, groups: Groups, metric: str | None, x: str, looks: Looks, is_new: bool) -> None:
    """Draw :func:`events` with these looks. A figure that ``is_new`` gets a legend."""
    groups = without_references(groups)
    x, metric = _chosen_columns(groups, x, metric)
    found = {label: _points(group, x, metric) for label, group in groups.items()}
    points = {label: each for label, each in found.items() if len(each)}
    if not points:
        raise ConfigError(f"metric={metric}: no task has a finite value in this column and in {x}; choose others")

    lines = []
    for label, values in points.items():
        line = looks.line(label)
        line.set_data(*values.T)
        line.set(linestyle="none", markevery=None, markersize=2.5, alpha=0.6)
        line.set_rasterized(len(values) > MAXIMUM_VECTOR_POINTS)
        if line.get_marker() == "none":
            line.set_marker("o")
        lines.append(drawn.add_line(line))
    drawn.autoscale_view()
    format_axes(drawn, from_zero=False)
    for axis, name in ((drawn.xaxis, x), (drawn.yaxis, metric)):
        axis.set_label_text(_LABELS.get(name) or literal(name), fontsize=label_size())
        if EVENT_COLUMNS.get(name) == "int64" and axis.get_scale() == "linear":
            axis.set_major_locator(MaxNLocator(6, integer=True))
    missing = ", ".join(looks.texts[label] for label in groups if label not in points)
    note = f"no values: {missing}" if missing else ""
    explain(drawn, lines if len(groups) > 1 or looks.legend else [], note, is_new, looks.legend)


def _chosen_columns(groups: Groups, x: str, metric: str | None) -> tuple[str, str]:
    tables = [run.events for group in groups.values() for run in group]
    columns = list(dict.fromkeys(str(name) for each in tables for name in each.select_dtypes("number").columns))
    if metric is None:
        metric = next((name for name in columns if name not in EVENT_COLUMNS), "staleness")
    return _column("x", x, columns), _column("metric", metric, columns)


def _column(key: str, name: str, columns: Sequence[str]) -> str:
    if name in columns:
        return name
    if name == "time":
        return "arrived"
    raise ConfigError(f"{key}={name}: is no numeric column of the events, {suggest(name, ['time', *columns])}")


def _points(runs: Sequence[Run], x: str, y: str) -> Floats:
    """Return the two values ``[n, 2]`` of each task that has both."""
    values = np.concatenate([run.events.reindex(columns=[x, y]).to_numpy(np.float64) for run in runs])
    finite: Floats = values[np.isfinite(values).all(axis=1)]
    return finite
