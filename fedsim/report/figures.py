"""The figures that show the statistics of a report: ratios, and the metric against a cost or a varied setting."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import matplotlib
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedsim.core.errors import ConfigError
from fedsim.core.outputs import is_output
from fedsim.plots.curves import MAXIMUM_LEGEND, XAxis, draw_overview
from fedsim.plots.estimates import Point, draw_points, draw_ratios, place_values, point_legend, row_label
from fedsim.plots.names import shown_label
from fedsim.plots.options import CurveOptions
from fedsim.plots.panels import PAGE, all_methods, case_curves, case_title, label_edges, panel_grid
from fedsim.plots.style import (
    FONT,
    GREY,
    MEGABYTE,
    add_legend,
    literal,
    new_figure,
    save,
    wrapped,
)
from fedsim.report.measures import COSTS, WORDS
from fedsim.report.overview import LAST_FIFTH
from fedsim.report.paper import Outcome, _over_seeds, _period
from fedsim.runs.grouping.groups import Groups, prefer_evaluated
from fedsim.runs.grouping.paired import Estimate
from fedsim.runs.reference import is_reference

__all__: list[str] = []

RATIOS: Literal["ratios"] = "ratios"
"""The name of the figure of ratios, and of its panel beside curves."""

Panel = XAxis | Literal["ratios"]
"""What a panel of a report's figure shows: curves against an axis, or the ratios."""


def has_ratios(outcome: Outcome) -> bool:
    """Return whether at least two methods are ranked, and few enough for a row each."""
    return outcome.measure is not None and 1 < len(outcome.rankings[outcome.measure].order) <= 2 * MAXIMUM_LEGEND


def main_axis(outcomes: Sequence[Outcome], options: CurveOptions) -> XAxis:
    """Return the default x axis of a study's curves. Its ``xlim`` is in seconds unless the study names an axis."""
    axes: dict[str | None, XAxis] = {"bytes": "bytes", "rounds": "round"}
    found = {axes.get(each.measure, "time") for each in outcomes}
    return found.pop() if len(found) == 1 and not options.get("xlim") else "time"


def curves_with_ratios(outcome: Outcome, drawn: Groups, x: Sequence[Panel], options: CurveOptions) -> Figure:
    """Return the figure of one comparison: the curves of the groups ``drawn`` against ``x``, and then the ratios."""
    axes, target = [each for each in x if each != RATIOS], outcome.comparison.target
    if not axes:
        return ratio_figure([outcome])
    height = max(2.6, _ratios_height([outcome]))
    figure = new_figure(PAGE + 2.5 * (len(axes) - 1), height)
    *panels, last = figure.subplots(
        1, len(axes) + 1, width_ratios=[*[1.6] * len(axes), 1], gridspec_kw={"wspace": 0.05}
    )
    for panel in panels[1:]:
        panel.sharey(panels[0])
    levels = [each.level for each in outcome.comparison.targets if each.level is not None]
    handles, name = draw_overview(panels, drawn, target.metric, levels, target.selection_column, axes, options)
    _ratio_panel(last, outcome, outcome.comparison.groups, 2.2)
    add_legend(figure, handles, f"Curves: {name or 'one seed'}. Bars: {_ratio_key([outcome])}.")
    return figure


def curve_panels(outcomes: Sequence[Outcome], x: Sequence[Panel] | None, options: CurveOptions) -> Figure:
    """Return a panel of curves for each case and each of ``x``."""
    cases = []
    for each in outcomes:
        levels = [target.level for target in each.comparison.targets if target.level is not None]
        groups = prefer_evaluated(each.comparison.groups, lambda _: None, each.comparison.target.metric)
        cases.append(replace(each.case, groups=groups, metric=each.comparison.target.metric, targets=levels))
    if isinstance(x, str):
        raise ConfigError(f"x={x}: must be a list of axes, such as ['time']")
    axes = [each for each in x or () if each != RATIOS] or [main_axis(outcomes, options)]
    return case_curves(cases, axes, options, remark=_divergences(outcomes))


def _divergences(outcomes: Sequence[Outcome]) -> str:
    """Return the end of a legend's title, which names the methods with diverged runs."""
    labels = dict.fromkeys(label for each in outcomes for label in each.comparison.diverged)
    return literal(f"; some runs have diverged: {'; '.join(labels)}") if labels else ""


def ratio_figure(outcomes: Sequence[Outcome], width: float | None = None) -> Figure:
    """Return a panel for each case, with the ratio of each method to the baseline and its interval.

    Raises:
        ConfigError: if no case has methods to compare.
    """
    outcomes = [each for each in outcomes if has_ratios(each)]
    if not outcomes:
        raise ConfigError(f"ratios: needs 2 to {2 * MAXIMUM_LEGEND} groups with a metric, other than references")
    titles = [case_title(each.case) for each in outcomes]
    figure, panels = panel_grid(titles, width, 3.0, _ratios_height(outcomes), margin=1.1)
    methods = all_methods([each.case for each in outcomes])
    for panel, outcome in zip(panels, outcomes, strict=True):
        _ratio_panel(panel, outcome, methods, 2.2)
    label_edges(panels)
    add_legend(figure, [], _ratio_key(outcomes))
    return figure


def _ratios_height(outcomes: Sequence[Outcome]) -> float:
    heights = []
    for each in outcomes:
        labels = each.rankings[str(each.measure)].order
        lines = max(row_label(label, each.comparison.groups).count("\n") for label in labels)
        heights.append(0.85 + len(labels) * (0.2 + 0.12 * lines) + 0.14 * lines)
    return max(heights)


def _ratio_panel(ax: Axes, outcome: Outcome, methods: Groups, inches: float) -> None:
    measure, baseline = str(outcome.measure), str(outcome.baseline)
    ranking, name = outcome.rankings[measure], shown_label(baseline, methods[baseline])
    is_points = outcome.in_per_cent and measure not in COSTS
    draw_ratios(ax, ranking, baseline, methods, 100 if is_points else 1)
    metric = ranking.name.replace("_", " ")
    if measure == "late":
        metric = f"mean {metric.removeprefix('late ')} over the last fifth"
    if not ranking.relative:
        unit = "points" if is_points else ranking.unit
        lines = [f"difference from {name}", f"in {metric}{f' ({unit})' * bool(unit)}"]
    elif measure == "time":
        lines = [f"speed-up over {name}", f"to {outcome.goal}"]
    elif measure in COSTS:
        lines = [f"saving over {name} in {WORDS[measure].word}", f"to {outcome.goal}"]
    else:
        lines = [f"improvement factor over {name}", f"in {metric}"]
    ax.set_xlabel(literal("\n".join(wrapped(line, 0.88 * inches) for line in lines)), fontsize=FONT)


def _ratio_key(outcomes: Sequence[Outcome]) -> str:
    rankings = [each.rankings[str(each.measure)] for each in outcomes]
    parts = [_over_seeds(outcomes, "95 % confidence intervals over")]
    parts.append("bold: best")
    if any(each.tied for each in rankings):
        parts.append("italic: not significantly worse")
    if not any(each.is_tested for each in rankings):
        parts.append("no difference is tested")
    if any(each.estimates[label].bound for each in rankings for label in each.order):
        parts.append("arrow: a bound, because runs miss the target")
    return "; ".join(parts)


def vary_figure(outcomes: Sequence[Outcome], width: float | None = None) -> Figure:
    """Return a panel for each scenario, with the late metric of each method against the varied setting.

    Raises:
        ConfigError: if no setting is varied.
    """
    if not outcomes[0].case.setting:
        raise ConfigError(
            "vary: needs the folder of a study with the key vary, such as vary: {local.steps: [1, 5, 20]}"
        )
    values = list(dict.fromkeys(each.case.value for each in outcomes))

    def draw(ax: Axes, row: Sequence[Outcome], methods: Groups) -> bool:
        places, is_ordered = place_values(ax, values)
        points = _points(sorted(row, key=lambda each: places[each.case.value]), lambda each, _: places[each.case.value])
        if not is_ordered:  # without lines, points can stand side by side
            shifts = {label: 0.5 * ((number + 0.5) / len(methods) - 0.5) for number, label in enumerate(methods)}
            points = {label: [(x + shifts[label], y) for x, y in own] for label, own in points.items()}
        draw_points(ax, points, methods, is_ordered, _is_relative(row))
        if not is_ordered:
            ax.set_xlim(-0.5, len(values) - 0.5)
        is_crowded = len(values) * max(map(len, values)) > 28
        turned: dict[str, Any] = {"rotation": 35, "ha": "right", "rotation_mode": "anchor"} if is_crowded else {}
        texts = [literal(wrapped("∞" if each == "inf" else each, 1.0)) for each in places]
        ax.set_xticks(list(places.values()), texts, **turned)
        ax.set_xticks([], minor=True)
        ax.set_xlabel(literal(outcomes[0].case.setting), fontsize=FONT)
        return is_ordered

    return _metric_figure(outcomes, draw, width)


def cost_figure(outcomes: Sequence[Outcome], width: float | None = None) -> Figure:
    """Return a panel for each scenario, with the late metric of each method against the cost of its whole run.

    The cost is the traffic; or the time if the traffic is the budget. Lines join the values of a varied setting.
    """
    runs = [runs[0] for each in outcomes for runs in each.comparison.groups.values() if not is_reference(runs[0])]
    is_time = all(run.setting("bytes") is not None for run in runs) and outcomes[0].case.setting != "bytes"

    def cost(outcome: Outcome, label: str) -> float:
        total = outcome.comparison.totals[label]
        if is_reference(outcome.comparison.groups[label][0]):
            return 1.0
        return total.time.mean if is_time else total.bytes.mean / MEGABYTE

    def draw(ax: Axes, row: Sequence[Outcome], methods: Groups) -> bool:
        points = _points(row, cost)
        # A reference has no cost, so there is no place for one that changes with the setting.
        references = {label: own for label, own in points.items() if is_reference(methods[label][0])}
        points = {label: sorted(own) for label, own in points.items() if label not in references}
        costs = [x for own in points.values() for x, _ in own]
        points |= {label: own for label, own in references.items() if len({y.value for _, y in own}) == 1}
        if costs and 0 < 5 * min(costs) < max(costs):
            ax.set_xscale("log")
        draw_points(ax, points, methods, len(row) > 1, _is_relative(row))
        # The values are written beside the first method that they change.
        varied = next((label for label, own in points.items() if len({(x, y.value) for x, y in own}) > 1), None)
        for each in row if varied else ():
            for x, y in _points([each], cost).get(str(varied), ()):
                text = literal(wrapped(each.case.value, 1.0))
                ax.annotate(text, (x, y.value), (4, -8), textcoords="offset points", fontsize=FONT - 2, color=GREY)
        name = f"time ({row[0].comparison.time_unit})" if is_time else "traffic, up + down (MB)"
        ax.set_xlabel(f"total {name}", fontsize=FONT)
        return len(row) > 1

    setting = outcomes[0].case.setting
    return _metric_figure(outcomes, draw, width, f"; a point for each value of {setting}" if setting else "")


def _points(outcomes: Sequence[Outcome], x_of: Callable[[Outcome, str], float]) -> dict[str, list[Point]]:
    points: dict[str, list[Point]] = {}
    for each in outcomes:
        estimates: dict[str, Estimate] = each.rankings[each.metric_key].estimates
        for label in (label for label in estimates if each.shows(label)):
            own = estimates[label]
            if each.in_per_cent and not math.isnan(own.low):  # the intervals of few seeds reach beyond what is possible
                own = own._replace(low=max(0.0, own.low), high=min(1.0, own.high))
            points.setdefault(label, []).append((x_of(each, label), own))
    return points


def _is_relative(outcomes: Sequence[Outcome]) -> bool:
    return all(each.rankings[each.metric_key].relative for each in outcomes)


def _metric_figure(
    outcomes: Sequence[Outcome],
    draw: Callable[[Axes, Sequence[Outcome], Groups], bool],
    width: float | None,
    remark: str = "",
) -> Figure:
    """Return a panel for each scenario; ``draw`` fills one, and returns whether lines join its points."""
    outcomes = [each for each in outcomes if "late" in each.rankings]
    if not outcomes:
        raise ConfigError("metric: the runs have no metric with finite values")
    scenarios = list(dict.fromkeys(each.case.scenario for each in outcomes))
    figure, panels = panel_grid(scenarios, width, 2.2, 2.2)
    methods, is_joined = all_methods([each.case for each in outcomes]), False
    for panel, scenario in zip(panels, scenarios, strict=True):
        row = [each for each in outcomes if each.case.scenario == scenario]
        is_joined |= draw(panel, row, methods)
        panel.set_ylabel(literal(wrapped(row[0].metric_name, 1.7)), fontsize=FONT)
    label_edges(panels)
    over = _over_seeds(outcomes, "mean and 95 % confidence interval of")
    key = f"{_period(outcomes, f'averaged {LAST_FIFTH}')}; {over}"
    key += remark + _divergences(outcomes)
    add_legend(figure, point_legend(methods, is_joined) if len(methods) <= MAXIMUM_LEGEND else [], key)
    return figure


FIGURES = {RATIOS: ratio_figure, "cost": cost_figure, "vary": vary_figure}
"""The figures of this module, by their names in ``fedsim plot``."""

VARY_FILE = "report_vary.csv"
"""The tests that belong to the figure of the varied setting."""

FIGURE_FILES = [*(f"report_{name}.{kind}" for name in FIGURES for kind in ("png", "pdf")), VARY_FILE]


def write_figures(outcomes: Sequence[Outcome], folder: Path, with_ratios: bool = True) -> dict[str, Figure]:
    """Write and return the figures that have something to compare, and delete the others of an earlier study."""
    has_metric = any("late" in each.rankings for each in outcomes)
    wanted = {
        RATIOS: with_ratios and any(map(has_ratios, outcomes)),
        "cost": has_metric and (bool(outcomes[0].case.setting) or any(map(has_ratios, outcomes))),
        "vary": has_metric and bool(outcomes[0].case.setting),
    }
    figures = {name: draw(outcomes) for name, draw in FIGURES.items() if wanted[name]}
    for name in FIGURES:
        if wanted[name]:
            save_both(figures[name], folder, f"report_{name}")
        for stale in () if wanted[name] else (f"report_{name}.{kind}" for kind in ("png", "pdf", "csv")):
            if is_output(folder, stale):
                (folder / stale).unlink()
    return figures


def save_both(figure: Figure, folder: Path, stem: str, remarks: str = "") -> None:
    """Write a figure as PNG and PDF."""
    if layout := figure.get_layout_engine():
        # With any layout engine, even the one named "none", each file takes two drawings.
        figure.set_dpi(300)
        layout.execute(figure)
        with matplotlib.rc_context({"figure.autolayout": False, "figure.constrained_layout.use": False}):
            figure.set_layout_engine(None)
    for kind in ("png", "pdf"):
        save(figure, folder, f"{stem}.{kind}", remarks)
