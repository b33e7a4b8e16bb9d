"""Figures with a line for each group of runs: metrics against time, rounds, updates, bytes or computation.

The runs of a *group* differ only in their seed. The line of a group is the mean over its runs.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Literal, NamedTuple, Unpack, get_args

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import MaxNLocator

from fedsim.core.checks import check_choice, suggest
from fedsim.core.errors import ConfigError
from fedsim.plots.bands import Band, band_name, common_points, evaluations, interpolated, mean_and_band, trailing_mean
from fedsim.plots.legends import explain, explain_lines
from fedsim.plots.lines import Looks
from fedsim.plots.options import CurveOptions, FigureOptions, check_figure_options, set_limits
from fedsim.plots.style import (
    COLUMN,
    MEGABYTE,
    ROUND_STEPS,
    OwnAxes,
    axes_for,
    figure_of,
    first_panel,
    format_axes,
    format_logarithmic_ticks,
    has_percent_ticks,
    ink,
    keep_in_view,
    label_size,
    new_panels,
    own_panels,
    percent_ticks,
    propose_ylim,
    share_y,
    shown_y,
)
from fedsim.plots.text import literal
from fedsim.plots.theme import magnification
from fedsim.runs import Run, main_metric
from fedsim.runs.grouping.group_list import labels_of
from fedsim.runs.grouping.groups import Groups, Runs, as_groups, prefer_evaluated, without_references
from fedsim.runs.meanings import labelled_title, metric_title, readable_name
from fedsim.runs.own_rows import OWN_ROWS, is_judged_on_other_sites, own_means
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Floats

XAxis = Literal["time", "bytes", "round", "updates", "computation"]
"""Columns of a run's history that can be on the x axis."""
X_LABELS = {
    "bytes": "traffic, up + down (MB)",
    "round": "round",
    "updates": "updates received",
    "computation": "computation (gradients of one example)",
}
"""Labels of the x axis. The label for ``time`` also names the clock, which is virtual or real."""

MAXIMUM_POINTS = 200
"""Maximum number of points of a curve that has steps or is smoothed."""

_MAXIMUM_JOINED = 5000
"""That of other curves. They show every evaluation, also after ``set_xlim``, as long as files stay small."""

MAXIMUM_VALUE = 1e60
"""Larger values are left out, because matplotlib cannot draw an axis for them. Runs that diverge have such values."""

START = 0.2
"""The share of a linear x axis in which curves may leave the frame. Their first rise would take half of its height."""

MARKERS_PER_LINE = 4
"""Number of markers on a curve. They tell curves apart without colours, and do not mark evaluations."""

MAXIMUM_LEGEND = 30
"""Maximum number of groups in the legend of an overview."""


class _Plot(NamedTuple):
    """What the curves of a panel show."""

    x: XAxis
    metric: str
    options: CurveOptions
    geometric: bool
    """Whether means over seeds are geometric."""

    @property
    def band(self) -> Band:
        return self.options.get("band") or "range"


class _Drawn(NamedTuple):
    """What the limits and the note of a panel depend on."""

    positions: list[Floats]
    """The x values of each of ``means``; NaN for a horizontal line."""
    means: list[Floats]
    on_own_rows: list[str]
    """The texts of the groups that are measured on each site's own test rows."""


def metric_against(
    runs: Runs, x: XAxis, metric: str | None = None, ax: Axes | None = None, **options: Unpack[FigureOptions]
) -> Axes:
    """Draw a line for each group: the mean of a metric over seeds, with a band around it that the figure names.

    Straight lines join the evaluations of each seed, unless ``steps`` is set. Groups of ``strategy=centralized`` and
    ``strategy=local`` are horizontal lines at their final value; natural clients that train alone are measured on
    their own test rows.

    Metrics other than accuracies get a logarithmic axis if they change by more than a factor of 50. Their means on a
    logarithmic axis are geometric, which the label of the axis says.

    Args:
        runs: see :mod:`fedsim.plots`.
        x: column for the x axis: ``time`` (s), ``round``, ``updates``, ``bytes`` (in both directions, MB), or
            ``computation`` (gradients of one example).
        metric: column of ``metrics``; default: the first of accuracy, distance and loss that all runs have.
        ax: axes to draw on; default: a new figure with a legend.
        options: :class:`CurveOptions` such as ``band``, and :class:`StyleOptions` such as ``colors``.

    Raises:
        ConfigError: if there is no such ``x``, an option is wrong, or a run does not have the metric.
    """
    drawn = axes_for(ax)
    looks = Looks(as_groups(runs), options, ax)
    # Leaves out groups without metrics, unless there are no others.
    groups = prefer_evaluated(looks.select(looks.groups))
    explain_lines(drawn, groups, looks, draw_curves(drawn, groups, x, metric, options, looks=looks), ax is None)
    return drawn


def draw_curves(
    ax: Axes,
    groups: Groups,
    x: XAxis,
    metric: str | None,
    options: CurveOptions,
    among: Groups | None = None,
    looks: Looks | None = None,
) -> str:
    """Draw the figure of :func:`metric_against` without a legend, and return the note on its band and smoothing.

    ``among`` are the groups of all panels, if the note is about all of them.
    """
    check_choice("x", x, get_args(XAxis))
    check_figure_options(options)
    looks = looks or Looks(among or groups)
    all_runs = [run for group in groups.values() for run in group]
    metric = metric or default_metric(all_runs)
    _check_metric(groups, metric)
    scale = options.get("yscale") or default_scale(all_runs, metric)
    plot = _Plot(x, metric, options, geometric=scale == "log" and _suits_geometric_mean(all_runs, metric))
    if options.get("xscale") == "log":
        ax.set_xscale("log")
    earlier = shown_y(ax)
    drawn = _draw_groups(ax, groups, looks, plot)
    _fit_axes(ax, drawn, plot, scale)
    keep_in_view(ax, earlier)
    format_axes(ax)
    _label_axes(ax, x, metric, all_runs, plot.geometric and any(len(group) > 1 for group in groups.values()))
    set_limits(ax, options)
    format_logarithmic_ticks(ax)
    percent_ticks(ax.yaxis, labels_of([all_runs]).get(metric, ""), (run.column(metric) for run in all_runs))
    return _note(among or groups, plot, drawn.on_own_rows)


def _check_metric(groups: Groups, metric: str) -> None:
    for run in (run for group in groups.values() for run in group):
        if not run.has_metric(metric):
            advice = suggest(metric, filter(run.has_metric, run.history.columns))
            if having := [label for label, group in groups.items() if all(each.has_metric(metric) for each in group)]:
                advice = f"choose the groups that have it with --order (in Python order=): {'; '.join(having)}"
            raise ConfigError(f"metric={metric}: not in the metrics of {run.path}; {advice}")


def _suits_geometric_mean(runs: Sequence[Run], metric: str) -> bool:
    return "accuracy" not in metric and not any((run.column(metric) < 0).any() for run in runs)


def _draw_groups(ax: Axes, groups: Groups, looks: Looks, plot: _Plot) -> _Drawn:
    """Draw a curve for each method, and a horizontal line for each reference."""
    metric, curves = plot.metric, without_references(groups)
    opacity = 0.16 if len(curves) <= 4 else 0.1  # many overlapping bands would hide the lines
    drawn, own = _Drawn([], [], []), own_means(groups, metric)
    for index, (label, runs) in enumerate(groups.items()):
        line = looks.line(label)
        # Without other groups, a reference is a curve against rounds. Its time and traffic mean nothing.
        if not is_reference(runs[0]) or (label in curves and plot.x == "round"):
            points, by_run = _values_between_evaluations(runs, plot)
            line.set_markevery(_marked(points, (index + 0.5) / len(groups), ax.get_xscale()))
            if plot.options.get("steps"):
                line.set_drawstyle("steps-post")
            drawn.positions.append(points)
        else:
            points = np.array([0.0, 1.0])
            by_run = np.array([[evaluations(run, "round", metric)[1][-1]] * 2 for run in runs])
            if own and is_judged_on_other_sites(runs, metric):
                by_run = np.array([[each] * 2 for each in own[label] if math.isfinite(each)])
                drawn.on_own_rows.append(looks.texts[label])
            line.set_transform(ax.get_yaxis_transform())  # x is a share of the width of the axes
            drawn.positions.append(np.full(2, math.nan))
        drawn.means.append(_draw_group(ax, line, points, by_run, plot, opacity))
        if plot.band == "std" and len(by_run) > 1 and "accuracy" in metric:  # the axis of an accuracy has little margin
            drawn.means.append(np.minimum(mean_and_band(by_run, plot.band, plot.geometric)[2], max(1.0, by_run.max())))
            drawn.positions.append(drawn.positions[-1])
    return drawn


def _fit_axes(ax: Axes, drawn: _Drawn, plot: _Plot, scale: str) -> None:
    """Fit both axes to the curves, given the scale of the y axis."""
    ax.margins(x=0.01)
    ax.autoscale_view()
    has_limits = plot.options.get("xlim") or plot.options.get("ylim")
    if scale == ax.get_xscale() == "linear" and not has_limits:
        shown = _after_start(drawn.positions, drawn.means)
    else:
        shown = np.concatenate(drawn.means)
    _set_y_limits(ax, plot.metric, shown, scale == "log")


def _note(groups: Groups, plot: _Plot, on_own_rows: Sequence[str]) -> str:
    """Return what the band shows, how curves are smoothed, and which groups are measured on their own rows."""
    parts = [literal(band_name(groups, plot.band))]
    if share := plot.options.get("smooth"):
        parts.append(literal(f"smoothed over the last {100 * share:g} % of the run so far"))
    if on_own_rows:
        parts.append(f"{', '.join(on_own_rows)}: on {OWN_ROWS}, mean over sites")
    return "; ".join(filter(None, parts))


def _label_axes(ax: Axes, x: XAxis, metric: str, runs: Sequence[Run], geometric: bool) -> None:
    clocks = {run.clock for run in runs}
    time_label = f"{clocks.pop()} time (s)" if len(clocks) == 1 else "time (s)"
    ax.set_xlabel(literal(X_LABELS.get(x, time_label)), fontsize=label_size())
    labels = labels_of([runs])
    plain_title = labels.get(metric) or readable_name(metric, labels)
    if geometric:
        plain_title += " (geometric mean)"
    is_labelled = labelled_title(metric, runs, labels) == readable_name(metric, labels)
    title = plain_title if metric in labels or is_labelled else metric_title(metric, runs, plain_title)
    ax.set_ylabel(literal(title.replace(" on ", "\non ", 1) if len(title) > 30 else title), fontsize=label_size())
    if x in ("round", "updates") and ax.get_xscale() == "linear":
        ax.xaxis.set_major_locator(MaxNLocator("auto", steps=ROUND_STEPS, integer=True))


def _after_start(positions: Sequence[Floats], means: Sequence[Floats]) -> Floats:
    """Return values for the y axis to show: those from ``START`` on, and at least the nearer half of the others."""
    start = START * max((float(xs[-1]) for xs in positions if xs.size and np.isfinite(xs[-1])), default=0.0)
    firsts = [max(0, int((xs <= start).sum()) - 1) for xs in positions]  # the value that holds at the start
    every: Floats = np.concatenate(means)
    later = np.concatenate([ys[first:] for ys, first in zip(means, firsts, strict=True)])
    every, later = every[np.isfinite(every)], later[np.isfinite(later)]
    if not later.size or 1.3 * np.ptp(later) >= np.ptp(every):
        return every
    half = np.ptp(every) / 2
    return np.append(later, np.clip([later.max() - half, later.min() + half], every.min(), every.max()))


def _values_between_evaluations(runs: Sequence[Run], plot: _Plot) -> tuple[Floats, Floats]:
    """Return points on the x axis, and the values ``[runs, points]`` of each run there."""
    x, metric, options, geometric = plot
    unit = MEGABYTE if x == "bytes" else 1.0
    by_run = [(xs / unit, values) for xs, values in (evaluations(run, x, metric) for run in runs)]
    limits, logarithmic = options.get("xlim") or (None, None), options.get("xscale") == "log"
    steps, share = options.get("steps"), options.get("smooth")
    points = common_points([xs for xs, _ in by_run], MAXIMUM_POINTS if steps else _MAXIMUM_JOINED, limits, logarithmic)
    if not share and not steps:
        return points, np.stack([interpolated(xs, values, points, geometric) for xs, values in by_run])
    if not share:
        return points, np.stack([step_function(xs, values, points) for xs, values in by_run])
    if points.size > 1:
        points = (np.geomspace if logarithmic else np.linspace)(points[0], points[-1], MAXIMUM_POINTS)
    return points, np.stack([trailing_mean(xs, values, points, share, geometric, bool(steps)) for xs, values in by_run])


def _marked(points: Floats, offset: float, scale: str) -> list[int]:
    """Return the indices of the points with a marker. Groups differ in ``offset``, so that markers do not coincide."""
    if not points.size:
        return []
    places = np.log(points) if scale == "log" else points
    shares = (np.arange(MARKERS_PER_LINE) + offset) / MARKERS_PER_LINE
    return sorted({int(np.abs(places - places[0] - share * np.ptp(places)).argmin()) for share in shares})


def _draw_group(ax: Axes, line: Line2D, points: Floats, by_run: Floats, plot: _Plot, opacity: float) -> Floats:
    """Draw the mean of values ``[runs, points]`` as ``line``, with a band or single seeds, and return the mean."""
    with np.errstate(invalid="ignore"):
        mean, low, high, by_run = (
            np.where(np.abs(each) < MAXIMUM_VALUE, each, math.nan)
            for each in (*mean_and_band(by_run, plot.band, plot.geometric), by_run)
        )
    line.set_data(points, mean)
    if points.size == 1 and line.get_marker() == "none":  # a line needs two points
        line.set_marker("o")
    ax.add_line(line)
    shared: dict[str, Any] = {"color": line.get_color(), "transform": line.get_transform()}
    shared["label"] = "_nolegend_"  # so that ax.legend(["A", "B"]) names the means
    step: Literal["post"] | None = "post" if line.get_drawstyle() == "steps-post" else None
    if len(by_run) > 1 and plot.band == "seeds":
        for values in by_run:
            ax.add_line(
                Line2D(points, values, linewidth=0.4, alpha=0.5, zorder=2, drawstyle=line.get_drawstyle(), **shared)
            )
    elif len(by_run) > 1 and plot.band != "none":
        ax.fill_between(points, low, high, step=step, alpha=opacity, linewidth=0, **shared)
    return mean


def metric_against_time(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, **options: Unpack[FigureOptions]
) -> Axes:
    """Draw a metric against time; see :func:`metric_against`."""
    return metric_against(runs, "time", metric, ax, **options)


def metric_against_rounds(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, **options: Unpack[FigureOptions]
) -> Axes:
    """Draw a metric against rounds; see :func:`metric_against`."""
    return metric_against(runs, "round", metric, ax, **options)


def metric_against_updates(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, **options: Unpack[FigureOptions]
) -> Axes:
    """Draw a metric against the number of received updates; see :func:`metric_against`."""
    return metric_against(runs, "updates", metric, ax, **options)


def metric_against_bytes(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, **options: Unpack[FigureOptions]
) -> Axes:
    """Draw a metric against the traffic in both directions; see :func:`metric_against`."""
    return metric_against(runs, "bytes", metric, ax, **options)


def metric_against_computation(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, **options: Unpack[FigureOptions]
) -> Axes:
    """Draw a metric against the computation of all clients; see :func:`metric_against`."""
    return metric_against(runs, "computation", metric, ax, **options)


def consensus(runs: Runs, ax: Axes | None = None, **options: Unpack[FigureOptions]) -> Axes:
    """Draw the mean squared distance of the peers' models from their mean, against virtual time.

    Raises:
        ConfigError: for runs without peers.
    """
    return metric_against(runs, "time", "consensus", ax, **options)


def overview(
    runs: Runs,
    metric: str,
    *,
    targets: Sequence[float] = (),
    target_metric: str | None = None,
    x: Sequence[XAxis] = ("time", "bytes"),
    ax: OwnAxes = None,
    **options: Unpack[FigureOptions],
) -> Figure:
    """Return a figure with a metric against time and against traffic, side by side.

    Args:
        runs: see :mod:`fedsim.plots`.
        metric: column of ``metrics``.
        targets: levels that are marked by thin lines.
        target_metric: the column to which the targets refer; None for ``metric``.
        x: the x axis of each panel. A figure with one panel is as wide as a column of a paper.
        ax: axes for each panel; default: a new figure.
        options: as for :func:`metric_against`; ``xlim`` is for the first panel.
    """
    groups = as_groups(runs)
    looks = Looks(groups, options, first_panel(ax))
    return overview_figure(
        prefer_evaluated(looks.select(groups)), metric, targets, target_metric, x, options, looks, ax
    )


def overview_figure(
    groups: Groups,
    metric: str,
    targets: Sequence[float],
    target_metric: str | None,
    x: Sequence[XAxis],
    options: CurveOptions,
    looks: Looks,
    ax: OwnAxes,
    width: float | None = None,
) -> Figure:
    """Return the figure of :func:`overview` with these looks, and on request a ``width`` in inches."""
    if isinstance(x, str) or not x:
        raise ConfigError(f"x={x}: must be a list with the axis of each panel, such as ['time']")
    if ax is None:
        usual = COLUMN if len(x) == 1 else max(5.5, 2.25 * len(x))
        panels = new_panels([1] * len(x), width / magnification() if width else usual, 2.35, shares_y=True)
    else:
        panels = own_panels(ax, len(x))
    handles, note = draw_overview(panels, groups, metric, targets, target_metric, x, options, looks)
    explain(panels[0], handles, note, ax is None, looks.legend)
    return figure_of(panels[0])


def draw_overview(
    panels: Sequence[Axes],
    groups: Groups,
    metric: str,
    targets: Sequence[float],
    target_metric: str | None,
    x: Sequence[XAxis],
    options: CurveOptions,
    looks: Looks,
) -> tuple[list[Artist], str]:
    """Draw the panels of :func:`overview`, and return the entries and the title of their legend."""
    first, *others = panels
    automatic = [panel for panel in panels if panel.get_autoscaley_on()]
    for panel, axis in zip(others, x[1:], strict=True):
        draw_curves(panel, groups, axis, metric, {**options, "xlim": None}, looks=looks)
        if panel.get_position().x0 > first.get_position().x0:  # a panel below the first needs its own label
            panel.set_ylabel("")
    name = draw_curves(first, groups, x[0], metric, options, looks=looks)
    handles = first.get_legend_handles_labels()[0]
    if len(handles) > MAXIMUM_LEGEND:
        handles, name = [], f"{len(groups)} groups, too many for a legend" + (f"; {name}" if name else "")
    if targets:
        levels = (f"{100 * each:g} %" if has_percent_ticks(first.yaxis) else f"{each:g}" for each in targets)
        label = f"target {', '.join(levels)}"
        if target_metric and target_metric != metric:
            label += f" ({readable_name(target_metric, labels_of(groups.values()))})"
        for panel in others:
            mark_targets(panel, targets, label, options)
        handles.append(mark_targets(first, targets, label, options))
    share_y(automatic, link=False)
    return handles, name


def mark_targets(ax: Axes, targets: Sequence[float], label: str, options: CurveOptions) -> Line2D:
    """Draw a thin line at each level, and return an entry for a legend."""
    thin: dict[str, Any] = {"color": ink(), "linestyle": (0, (6, 2, 1, 2)), "linewidth": 0.5}
    for target in targets:
        low, high = ax.get_ylim()
        ax.axhline(target, zorder=1, **thin)
        span = high - low
        if not options.get("ylim") and ax.get_yscale() == "linear" and low - span < target < high + span:
            low, high = min(low, target - 0.03 * span), max(high, target + 0.03 * span)
        propose_ylim(ax, low, high)
    return Line2D([], [], label=literal(label), **thin)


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

    The curve has a point wherever at least one run was evaluated. Unlike in figures, the other runs have the value of
    their last evaluation there. The curve contains only points between the first and the last evaluation of every run,
    so that each mean is over all runs. The band is the 95 % t-interval; its ends are nan for a single run.

    Args:
        runs: runs that differ only in the seed.
        x: column for the x axis.
        metric: column for the y axis.
        max_points: maximum number of points; None for no maximum. A curve with more points gets this number of
            equidistant points instead.
        geometric: whether to return geometric means, and intervals that are computed from logarithms.
    """
    steps = [evaluations(run, x, metric) for run in runs]
    points = common_points([xs for xs, _ in steps], max_points)
    by_run = np.stack([step_function(xs, values, points) for xs, values in steps])
    return points, *mean_and_band(by_run, "interval", geometric)


def default_metric(runs: Sequence[Run]) -> str:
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


def default_scale(runs: Sequence[Run], metric: str) -> Literal["linear", "log"]:
    """Return ``log`` for a metric that is no accuracy, is never negative, and differs by a factor of over 50."""
    columns = [np.asarray(run.column(metric), dtype=np.float64) for run in runs if run.has_metric(metric)]
    if "accuracy" in metric or not columns:
        return "linear"
    values = np.concatenate(columns)
    positive = values[np.isfinite(values) & (values > 0)]
    return "log" if positive.size and not (values < 0).any() and positive.max() > 50 * positive.min() else "linear"


def _set_y_limits(ax: Axes, metric: str, means: Floats, logarithmic: bool) -> None:
    """Set the limits of the y axis so that it shows all means.

    The bands are ignored, because a single wide band would flatten all curves.
    """
    finite = means[np.isfinite(means)]
    if logarithmic:
        ax.set_yscale("log", nonpositive="mask")
    if ax.get_yscale() == "log":
        finite = finite[finite > 0]
        if finite.size:
            factor = min(2.0, max(1.05, float(finite.max() / finite.min()) ** 0.1))
            propose_ylim(ax, float(finite.min()) / factor, float(finite.max()) * factor)
    elif "accuracy" in metric and finite.size and 0 <= finite.min() <= finite.max() <= 1:
        margin = 0.06 * max(float(np.ptp(finite)), 0.05)
        propose_ylim(ax, max(0.0, float(finite.min()) - margin), min(1.02, float(finite.max()) + margin))
    elif finite.size and np.ptp(finite) > 0:
        low, high = float(finite.min()), float(finite.max())
        margin = 0.25 * (high - low)
        propose_ylim(ax, max(0.0, low - margin) if low >= 0 else low - margin, high + margin)
