"""Figures with a line for each group of runs: metrics against time, rounds, updates or bytes, and distributions.

The runs of a *group* differ only in their seed. The line of a group is the mean over its runs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Literal, get_args

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import MaxNLocator

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.plots.style import (
    FONT,
    GREY,
    MEGABYTE,
    add_group_legend,
    add_legend,
    axes_for,
    figure_of,
    format_axes,
    group_line,
    line_style,
    literal,
    new_figure,
)
from fedsim.runs import Run, main_metric
from fedsim.runs.groups import Runs, as_groups, prefer_evaluated, t_interval
from fedsim.runs.results import Floats

XAxis = Literal["time", "bytes", "round", "updates"]
"""Columns of a run's history that can be on the x axis."""
X_LABELS = {"bytes": "traffic, up + down (MB)", "round": "round", "updates": "updates received"}
"""Labels of the x axis. The label for ``time`` also names the clock, which is virtual or real."""

MAXIMUM_POINTS = 80
"""Maximum number of points of a curve."""

MAXIMUM_VALUE = 1e60
"""Larger values are left out, because matplotlib cannot draw an axis for them. Runs that diverge have such values."""

MAXIMUM_BINS = 40
"""Maximum number of bars in a histogram."""


def metric_against(runs: Runs, x: XAxis, metric: str | None = None, ax: Axes | None = None) -> Axes:
    """Draw a line for each group: the mean of a metric over seeds, with the 95 % t-interval as a band around it.

    Metrics other than accuracies get a logarithmic axis and geometric means if they change by more than a factor of 50.
    The label of the axis then contains "geometric mean".

    Args:
        runs: see :mod:`fedsim.plots`.
        x: column for the x axis: ``time`` (s), ``round``, ``updates``, or ``bytes`` (in both directions, MB).
        metric: column of ``metrics``; default: the first of accuracy, distance and loss that all runs have.
        ax: axes to draw on; default: a new figure with a legend.

    Raises:
        ConfigError: if there is no such ``x``, or a run does not have the metric.
    """
    check_choice("x", x, get_args(XAxis))
    groups = prefer_evaluated(as_groups(runs))  # leaves out groups without metrics, unless there are no others
    all_runs = [run for group in groups.values() for run in group]
    metric = metric or _default_metric(all_runs)
    for run in all_runs:
        if not run.has_metric(metric):
            raise ConfigError(f"metric={metric}: not in the metrics of {run.path}")
    drawn = axes_for(ax)
    unit = MEGABYTE if x == "bytes" else 1.0
    logarithmic = "accuracy" not in metric and _spans_magnitudes([run.column(metric) for run in all_runs])
    opacity = 0.16 if len(groups) <= 4 else 0.07  # many overlapping bands would hide the lines
    means: list[Floats] = []
    for index, (label, group) in enumerate(groups.items()):
        points, *mean_and_band = curve(group, x, metric, max_points=MAXIMUM_POINTS, geometric=logarithmic)
        with np.errstate(invalid="ignore"):
            mean, low, high = (np.where(np.abs(each) < MAXIMUM_VALUE, each, math.nan) for each in mean_and_band)
        # The metric keeps its value until the next evaluation, so a curve has steps. If there are many points, they are
        # connected directly, because very short steps would break up dashed lines.
        has_steps = points.size < MAXIMUM_POINTS
        line = group_line(index, label)
        line.set_data(points / unit, mean)
        line.set_drawstyle("steps-post" if has_steps else "default")
        drawn.add_line(line)
        if len(group) > 1:
            band: dict[str, Any] = {"color": line.get_color(), "alpha": opacity, "linewidth": 0}
            drawn.fill_between(points / unit, low, high, step="post" if has_steps else None, **band)
        means.append(mean)
    drawn.autoscale_view()
    _set_y_limits(drawn, metric, np.concatenate(means), logarithmic)
    clocks = {run.clock for run in all_runs}
    time_label = f"{clocks.pop()} time (s)" if len(clocks) == 1 else "time (s)"
    drawn.set_xlabel(X_LABELS.get(x, time_label), fontsize=FONT)
    remark = " (geometric mean)" if logarithmic and any(len(group) > 1 for group in groups.values()) else ""
    drawn.set_ylabel(f"{metric.replace('_', ' ')}{remark}", fontsize=FONT)
    format_axes(drawn)
    if ax is None:
        add_group_legend(figure_of(drawn), groups)
    return drawn


def metric_against_time(runs: Runs, ax: Axes | None = None, metric: str | None = None) -> Axes:
    """Draw a metric against time; see :func:`metric_against`."""
    return metric_against(runs, "time", metric, ax)


def metric_against_rounds(runs: Runs, ax: Axes | None = None, metric: str | None = None) -> Axes:
    """Draw a metric against rounds; see :func:`metric_against`."""
    return metric_against(runs, "round", metric, ax)


def metric_against_updates(runs: Runs, ax: Axes | None = None, metric: str | None = None) -> Axes:
    """Draw a metric against the number of received updates; see :func:`metric_against`."""
    return metric_against(runs, "updates", metric, ax)


def metric_against_bytes(runs: Runs, ax: Axes | None = None, metric: str | None = None) -> Axes:
    """Draw a metric against the traffic in both directions; see :func:`metric_against`."""
    return metric_against(runs, "bytes", metric, ax)


def consensus(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw the mean squared distance of the peers' models from their mean, against virtual time.

    Raises:
        ConfigError: for runs without peers.
    """
    return metric_against(runs, "time", "consensus", ax)


def overview(runs: Runs, metric: str, *, targets: Sequence[float] = (), target_metric: str | None = None) -> Figure:
    """Return a figure with a metric against time and against traffic, side by side.

    Args:
        runs: see :mod:`fedsim.plots`.
        metric: column of ``metrics``.
        targets: levels that are marked by dashed lines.
        target_metric: the column to which the targets refer; None for ``metric``.
    """
    groups = prefer_evaluated(as_groups(runs))
    figure = new_figure(5.5, 2.35)
    left, right = figure.subplots(1, 2, sharey=True)
    metric_against(groups, "time", metric, left)
    metric_against(groups, "bytes", metric, right).set_ylabel("")
    handles = [group_line(index, label) for index, label in enumerate(groups)]
    if targets:
        dashed: dict[str, Any] = {"color": GREY, "linestyle": (0, (4, 3)), "linewidth": 0.7}
        for target in targets:
            left.axhline(target, zorder=1, **dashed)
            right.axhline(target, zorder=1, **dashed)
        remark = f" ({target_metric.replace('_', ' ')})" if target_metric and target_metric != metric else ""
        name = f"target {', '.join(f'{target:g}' for target in targets)}{remark}"
        handles.append(Line2D([], [], label=name, **dashed))
    add_legend(figure, handles)
    return figure


def step_function(steps: Floats, values: Floats, points: Floats) -> Floats:
    """Return the values of a step function at ``points``; nan before its first step.

    Args:
        steps: positions of the steps, in ascending order. Of several steps at the same position, the last one counts.
        values: value of the function after each step.
        points: positions at which the function is computed.
    """
    index = np.searchsorted(steps, points, side="right") - 1
    return np.where(index >= 0, np.asarray(values, dtype=np.float64)[np.maximum(index, 0)], math.nan)


def curve(
    runs: Sequence[Run], x: XAxis, metric: str, *, max_points: int | None = None, geometric: bool = False
) -> tuple[Floats, Floats, Floats, Floats]:
    """Return the curve of a group: points on the x axis, means of a metric there, lower and upper ends of the band.

    The curve has a point wherever at least one run was evaluated. The other runs have the value of their last
    evaluation there. The curve contains only points between the first and the last evaluation of every run, so that
    each mean is over all runs. The band is the 95 % t-interval; its ends are nan for a single run.

    Args:
        runs: runs that differ only in the seed.
        x: column for the x axis.
        metric: column for the y axis.
        max_points: maximum number of points; None for no maximum. A curve with more points gets this number of
            equidistant points instead.
        geometric: whether to return geometric means, and intervals that are computed from logarithms.
    """
    evaluations = [(np.asarray(run.column(x), dtype=np.float64), run.column(metric)) for run in runs]
    if "client_" in metric:  # not every evaluation includes the held-out examples of clients
        evaluations = [(xs[~np.isnan(values)], values[~np.isnan(values)]) for xs, values in evaluations]
    start, end = max(xs[0] for xs, _ in evaluations), min(xs[-1] for xs, _ in evaluations)
    points = np.unique(np.concatenate([xs for xs, _ in evaluations]))
    points = points[(points >= start) & (points <= end)]
    if not points.size:  # a run ends before another one begins
        return points, points, points, points
    if max_points is not None and points.size > max_points:
        points = np.linspace(start, end, max_points)
    by_run = np.stack([step_function(xs, values, points) for xs, values in evaluations])
    with np.errstate(all="ignore"):  # the logarithm of 0 leaves a gap in the line
        mean, half = t_interval(np.log(by_run) if geometric else by_run)
        low, high = mean - half, mean + half
        return (points, np.exp(mean), np.exp(low), np.exp(high)) if geometric else (points, mean, low, high)


def _default_metric(runs: Sequence[Run]) -> str:
    """Return the main metric of the runs.

    Raises:
        ConfigError: if there is no such metric.
    """
    name = main_metric(each for each in runs[0].history.columns if all(run.has_metric(str(each)) for run in runs))
    if name is not None:
        return name
    if not any(run.evaluated for run in runs):
        raise ConfigError("metric: the runs have no metrics (eval_every=0, or the problem trains nothing)")
    raise ConfigError("metric: the runs have no metric in common")


def _spans_magnitudes(columns: Sequence[Floats]) -> bool:
    """Return whether a logarithmic axis is better: no value is negative, and values differ by a factor of over 50."""
    values = np.concatenate([np.asarray(column, dtype=np.float64) for column in columns])
    positive = values[np.isfinite(values) & (values > 0)]
    return bool(positive.size and not (values < 0).any() and positive.max() > 50 * positive.min())


def _set_y_limits(ax: Axes, metric: str, means: Floats, logarithmic: bool) -> None:
    """Set the limits of the y axis so that it shows all means.

    The bands are ignored, because a single wide band would flatten all curves.
    """
    finite = means[np.isfinite(means)]
    if logarithmic:
        ax.set_yscale("log", nonpositive="mask")
        finite = finite[finite > 0]
        if finite.size:
            ax.set_ylim(float(finite.min()) / 2, float(finite.max()) * 2)
    elif "accuracy" in metric and finite.size and 0 <= finite.min() <= finite.max() <= 1:
        margin = 0.06 * max(float(np.ptp(finite)), 0.05)
        ax.set_ylim(max(0.0, float(finite.min()) - margin), min(1.02, float(finite.max()) + 2 * margin))
    elif finite.size and np.ptp(finite) > 0:
        low, high = float(finite.min()), float(finite.max())
        margin = 0.25 * (high - low)
        ax.set_ylim(max(0.0, low - margin) if low >= 0 else low - margin, high + margin)


def staleness(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw a histogram for each group: the share of applied updates with each staleness, over all runs of the group.

    The staleness of an update is how many versions of the model were published between its download and its use.

    Raises:
        ConfigError: if no update was applied in a group.
    """
    groups = as_groups(runs)
    values = {label: _applied_staleness(label, group) for label, group in groups.items()}
    drawn = axes_for(ax)
    bin_width = math.ceil((max(each.max() for each in values.values()) + 1) / MAXIMUM_BINS)
    for index, (label, each) in enumerate(values.items()):
        shares = np.bincount((each // bin_width).astype(np.int64)) / each.size
        edges = np.arange(len(shares) + 1) * bin_width - 0.5
        colour, dashes = line_style(index)
        pattern = (0, dashes) if dashes else "-"
        drawn.stairs(shares, edges, color=colour, linewidth=1.3, linestyle=pattern, label=literal(label))
        if len(values) <= 3:  # more overlapping areas could not be distinguished
            drawn.stairs(shares, edges, color=colour, fill=True, alpha=0.15)
    drawn.set_xlabel("staleness (versions)" + (f", bins of {bin_width}" if bin_width > 1 else ""), fontsize=FONT)
    drawn.set_ylabel("share of applied updates", fontsize=FONT)
    format_axes(drawn, from_zero=False)
    drawn.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    drawn.set_ylim(bottom=0)
    if ax is None:
        add_group_legend(figure_of(drawn), groups)
    return drawn


def _applied_staleness(label: str, runs: Sequence[Run]) -> Floats:
    """Return the staleness of all applied updates of a group.

    Raises:
        ConfigError: if no update was applied.
    """
    events = [run.events.loc[run.events["outcome"] == "applied", "staleness"] for run in runs]
    values = np.concatenate([each.to_numpy(dtype=np.float64) for each in events])
    if not values.size:
        raise ConfigError(f"staleness: no update was applied in {label} ({runs[0].path})")
    return values


def client_accuracy(runs: Runs, ax: Axes | None = None, metric: str = "accuracy") -> Axes:
    """Draw for each group how a metric is distributed over clients: the share of clients with at most each value.

    The metric is computed for the final model on the held-out examples of each client.

    Args:
        runs: see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure with a legend.
        metric: column of the table ``clients``: ``accuracy`` on test examples, or ``val_accuracy`` on validation
            examples. With the prefix ``own_``, it is the metric of the clients' personal models.

    Raises:
        ConfigError: if a run has no client with held-out examples.
    """
    groups = as_groups(runs)
    drawn = axes_for(ax)
    for index, (label, group) in enumerate(groups.items()):
        values = np.sort(np.concatenate([_client_values(run, metric) for run in group]))
        line = group_line(index, label)
        line.set_data(np.concatenate([values[:1], values]), np.arange(values.size + 1) / values.size)
        line.set_drawstyle("steps-post")
        drawn.add_line(line)
    drawn.autoscale_view()
    drawn.set_ylim(0, 1.02)
    drawn.set_xlabel(f"final {metric.replace('_', ' ')} on held-out examples of a client", fontsize=FONT)
    drawn.set_ylabel("share of clients", fontsize=FONT)
    format_axes(drawn, from_zero=False)
    if ax is None:
        add_group_legend(figure_of(drawn), groups)
    return drawn


def _client_values(run: Run, metric: str) -> Floats:
    """Return the values of a metric in the table ``clients``, without missing values.

    Raises:
        ConfigError: if all values are missing.
    """
    values = run.clients[metric].to_numpy(dtype=np.float64) if metric in run.clients else np.zeros(0)
    values = values[~np.isnan(values)]
    if not values.size:
        raise ConfigError(
            f"client_accuracy: no client of {run.path} has {metric} on held-out examples; "
            "run with problem.client_test=0.2 client_eval_every=10"
        )
    return values
