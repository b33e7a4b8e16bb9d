"""The figures that show the statistics of a report: ratios, and the metric against a cost or a varied setting."""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, cast

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedsim.core.checks import check_number
from fedsim.core.disk.outputs import is_output
from fedsim.core.errors import ConfigError
from fedsim.plots.bands import mean_and_band
from fedsim.plots.curves import MAXIMUM_LEGEND, XAxis, draw_overview, overview_figure
from fedsim.plots.estimates import (
    Point,
    draw_points,
    draw_ratios,
    has_cut_interval,
    place_values,
    point_legend,
    ratio_rows,
    row_label,
)
from fedsim.plots.legends import explain, note_size
from fedsim.plots.lines import Looks
from fedsim.plots.options import CurveOptions, FigureOptions, StyleOptions
from fedsim.plots.panels import PAGE, case_curves, case_looks, case_title, data_of, label_edges, panel_grid
from fedsim.plots.style import (
    MEGABYTE,
    OwnAxes,
    figure_of,
    first_panel,
    ink,
    label_size,
    new_panels,
    own_panels,
    percent_ticks,
    save,
    set_label,
    share_y,
    titled,
)
from fedsim.plots.text import literal, wrapped
from fedsim.plots.theme import magnification
from fedsim.report.computed.measures import COSTS, OWN, WORDS
from fedsim.report.computed.outcome import Outcome
from fedsim.report.wording.late_texts import end_of_budget
from fedsim.report.wording.overview import goal_text, mid_sentence
from fedsim.report.wording.paper import period_text, seeds_phrase, tie_text, unmarked_rivals
from fedsim.runs.grouping.group_list import notice_of
from fedsim.runs.grouping.groups import prefer_evaluated, without_references
from fedsim.runs.reference import is_reference

RATIOS: Literal["ratios"] = "ratios"
"""The name of the figure of ratios, and of its panel beside curves."""

Panel = XAxis | Literal["ratios"]
"""What a panel of a report's figure shows: curves against an axis, or the ratios."""


def has_ratios(outcome: Outcome) -> bool:
    """Return whether at least two methods are ranked, and few enough for a row each."""
    return outcome.measure is not None and 1 < len(outcome.rankings[outcome.measure].order) <= 2 * MAXIMUM_LEGEND


def main_axis(outcomes: Sequence[Outcome], options: CurveOptions) -> XAxis:
    """Return the default x axis of a study's curves. Its ``xlim`` is in seconds unless the study names an axis."""
    axes: dict[str | None, XAxis] = {"bytes": "bytes", "computation": "computation", "rounds": "round"}
    found = {axes.get(each.measure, "time") if each.measure in COSTS else _budget_axis(each) for each in outcomes}
    return found.pop() if len(found) == 1 and not options.get("xlim") else "time"


def with_rounds(x: Sequence[XAxis], outcomes: Sequence[Outcome], ax: OwnAxes) -> list[XAxis]:
    """Return default panels, and one of rounds if the compared runs share a budget of rounds and the figure is new."""
    for each in outcomes:
        runs = [run for runs in without_references(each.comparison.groups).values() for run in runs]
        if _budget_axis(each) != "round" or len({str(run.setting("rounds")) for run in runs}) > 1:
            return list(x)
    return [*x, "round"] if ax is None and "round" not in x else list(x)


def _budget_axis(outcome: Outcome) -> XAxis:
    """Return the axis of the limit that has ended the runs. Only along it do curves reach their final values."""
    axes: dict[object, XAxis] = {"rounds": "round", "updates": "updates", "bytes": "bytes", "time_limit": "time"}
    stops = [
        run.summary.get("stopped") for runs in without_references(outcome.comparison.groups).values() for run in runs
    ]
    found = [axis for stop, axis in axes.items() if stop in stops]
    return found[0] if len(found) == 1 else "time"


def check_width(width: float | None, ax: OwnAxes) -> None:
    """Check the width of a report's figure, in inches."""
    if width is not None:
        check_number("width", width, minimum=1.5, maximum=30)
        if ax is not None:
            raise ConfigError(f"width={width}: has no effect with ax, whose figure has its own size; leave out one")


def _levels(outcome: Outcome) -> list[float]:
    """Return the targets that get a line. A level that was chosen from the results is no target."""
    return [each.level for each in outcome.comparison.targets if each.level is not None and not each.is_automatic]


def comparison_figure(
    outcome: Outcome, x: Sequence[Panel], options: FigureOptions, ax: OwnAxes, width: float | None = None
) -> Figure:
    """Return the figure of one comparison: the curves against ``x``, and then the ratios if ``x`` has them."""
    comparison, target = outcome.comparison, outcome.comparison.target
    with_ratios = not isinstance(x, str) and RATIOS in x
    axes = [each for each in x if each != RATIOS] if with_ratios else cast("Sequence[XAxis]", x)
    if with_ratios and not has_ratios(outcome):
        axes, with_ratios = axes or ["time"], False
    if with_ratios and not axes:
        return ratio_figure([outcome], width, options, ax)
    looks = Looks(comparison.groups, options, first_panel(ax), dict.fromkeys(comparison.diverged, " (diverged)"))
    groups = prefer_evaluated(looks.select(comparison.groups), lambda _: None, target.metric)
    curves = groups, target.metric, _levels(outcome), target.selection_column, axes, options, looks
    if not with_ratios:
        return overview_figure(*curves, ax, width)
    if ax is None:
        inches = width / magnification() if width else PAGE + 2.5 * max(0, len(axes) - 2)
        *panels, last = new_panels([*[1.6] * len(axes), 1], inches, max(2.6, _ratios_height([outcome], looks)))
        for panel in panels[1:]:
            panel.sharey(panels[0])
    else:
        *panels, last = own_panels(ax, len(axes) + 1)
    handles, note = draw_overview(panels, *curves)
    _ratio_panel(last, outcome, looks)
    key = _ratio_key([outcome]) + _cut_key([last])
    if ax is None:
        explain(last, handles, f"Curves: {note or 'one seed'}. Bars: {key}.", True, looks.legend)
    else:
        explain(panels[0], handles, note, False, looks.legend)
        explain(last, [], key, False, looks.legend)
    return figure_of(last)


def curve_panels(
    outcomes: Sequence[Outcome], x: Sequence[Panel] | None, options: FigureOptions, ax: OwnAxes, width: float | None
) -> Figure:
    """Return a panel of curves for each case and each of ``x``."""
    cases = []
    for each in outcomes:
        groups = prefer_evaluated(each.comparison.groups, lambda _: None, each.comparison.target.metric)
        cases.append(replace(each.case, groups=groups, metric=each.comparison.target.metric, targets=_levels(each)))
    if isinstance(x, str):
        raise ConfigError(f"x={x}: must be a list of axes, such as ['time']")
    axes = [each for each in x or () if each != RATIOS] or with_rounds([main_axis(outcomes, options)], outcomes, ax)
    return case_curves(cases, axes, options, looks_of(outcomes, options, ax), width, _divergences(outcomes), ax)


def looks_of(outcomes: Sequence[Outcome], style: StyleOptions | None, ax: OwnAxes = None) -> Looks:
    """Return the looks of the methods of all cases, so that each figure of a report has the same."""
    return case_looks([each.case for each in outcomes], style, first_panel(ax))


def _divergences(outcomes: Sequence[Outcome]) -> str:
    """Return the end of a legend's title, which names the methods with diverged runs."""
    labels = dict.fromkeys(label for each in outcomes for label in each.comparison.diverged)
    return literal(f"; some runs have diverged: {'; '.join(labels)}") if labels else ""


def ratio_figure(
    outcomes: Sequence[Outcome], width: float | None = None, style: StyleOptions | None = None, ax: OwnAxes = None
) -> Figure:
    """Return a panel for each case, with the ratio of each method to the baseline and its interval.

    Raises:
        ConfigError: if no case has methods to compare.
    """
    looks, outcomes = looks_of(outcomes, style, ax), [each for each in outcomes if has_ratios(each)]
    if not outcomes:
        raise ConfigError(f"ratios: needs 2 to {2 * MAXIMUM_LEGEND} groups with a metric, other than references")
    titles = [case_title(each.case, looks) for each in outcomes]
    figure, panels = panel_grid(titles, width, 3.0, _ratios_height(outcomes, looks), margin=1.1, ax=ax)
    for panel, outcome in zip(panels, outcomes, strict=True):
        _ratio_panel(panel, outcome, looks)
    label_edges(panels)
    explain(panels[-1], [], _ratio_key(outcomes) + _cut_key(panels), ax is None, looks.legend)
    return figure


def _ratios_height(outcomes: Sequence[Outcome], looks: Looks) -> float:
    heights = []
    for each in outcomes:
        labels = ratio_rows(each.rankings[str(each.measure)], looks)
        lines = max((row_label(label, looks).count("\n") for label in labels), default=0)
        heights.append(0.85 + len(labels) * (0.2 + 0.12 * lines) + 0.14 * lines)
    return max(heights)


def _ratio_panel(ax: Axes, outcome: Outcome, looks: Looks) -> None:
    measure, baseline = str(outcome.measure), str(outcome.baseline)
    ranking, name = outcome.rankings[measure], looks.texts[baseline]
    is_points = outcome.in_per_cent and measure not in COSTS
    draw_ratios(ax, ranking, baseline, looks, 100 if is_points else 1)
    metric, goal = literal(ranking.name), literal(outcome.goal if measure in COSTS else "")
    if "%" in outcome.metric_label and outcome.in_per_cent:
        goal = literal(goal_text(outcome.comparison.target, percent=True))
    if measure == "late":
        metric = literal(f"late {mid_sentence(outcome.short_name, ranking.metric)}")
    elif measure == OWN:
        metric = literal(f"{outcome.short_name} on own rows")
    if not ranking.relative:
        unit = "points" if is_points else literal(ranking.unit)
        words, quantity = "difference from", f"in {metric} ({unit})" if unit else f"in {metric}"
    elif measure == "time":
        words, quantity = "speed-up over", f"to {goal}"
    elif measure in COSTS:
        words, quantity = f"saving in {WORDS[measure].word} over", f"to {goal}"
    else:
        words, quantity = "improvement factor over", f"in {metric}"
    if "\n" in wrapped(f"{words} {name}", 2.2):  # the row without a bar has the name
        name = "the baseline"
    set_label(ax.xaxis, f"{words} {name}\n{quantity}", 2.2)


def _ratio_key(outcomes: Sequence[Outcome]) -> str:
    rankings = [each.rankings[str(each.measure)] for each in outcomes]
    parts = [seeds_phrase(outcomes, "95 % confidence intervals over")]
    parts.append("bold: best")
    if any(each.tied for each in rankings):
        parts.append(f"italic: next best, and {tie_text(rankings)}")
    if any(each.is_tested for each in rankings):
        parts += unmarked_rivals(outcomes, rankings)
    else:
        parts.append("no difference is tested")
    if any(each.measure == "late" for each in outcomes):
        parts.append(f"late: mean {end_of_budget(each.comparison for each in outcomes)}")
    if any(each.estimates[label].bound for each in rankings for label in each.order):
        parts.append("arrow: a bound, because runs miss the target")
    return literal("; ".join(parts))


def _cut_key(panels: Sequence[Axes]) -> str:
    """Return the end of the key of panels of ratios, which is empty unless an interval is cut off."""
    if any(has_cut_interval(panel) for panel in panels):
        return "; no end cap: the interval continues beyond the axis"
    return ""


def vary_figure(outcomes: Sequence[Outcome], width: float | None = None, style: StyleOptions | None = None) -> Figure:
    """Return a panel for each scenario, with the late metric of each method against the varied setting.

    Raises:
        ConfigError: if no setting is varied.
    """
    if not outcomes[0].case.setting:
        raise ConfigError(
            "vary: needs the folder of a study with the key vary, such as vary: {local.steps: [1, 5, 20]}"
        )
    values = list(dict.fromkeys(each.case.value for each in outcomes))

    def draw(ax: Axes, row: Sequence[Outcome], looks: Looks) -> bool:
        places, is_ordered = place_values(ax, values)
        row = sorted(row, key=lambda each: places[each.case.value])
        points = _points(row, lambda each, _: places[each.case.value], style)
        if not is_ordered:  # without lines, points can stand side by side
            methods = looks.select(looks.groups)
            shifts = {label: 0.5 * ((number + 0.5) / len(methods) - 0.5) for number, label in enumerate(methods)}
            points = {label: [(x + shifts[label], y) for x, y in own] for label, own in looks.select(points).items()}
        draw_points(ax, points, looks, is_ordered, _is_relative(row))
        if not is_ordered:
            ax.set_xlim(-0.5, len(values) - 0.5)
        is_crowded = len(values) * max(len(looks.values[each]) for each in values) > 28
        turned: dict[str, Any] = {"rotation": 35, "ha": "right", "rotation_mode": "anchor"} if is_crowded else {}
        texts = [literal("∞") if looks.values[each] == "inf" else wrapped(looks.values[each], 1.0) for each in places]
        ax.set_xticks(list(places.values()), texts, **turned)
        ax.set_xticks([], minor=True)
        ax.set_xlabel(looks.setting, fontsize=label_size())
        return is_ordered

    return _metric_figure(outcomes, draw, width, style)


def cost_figure(outcomes: Sequence[Outcome], width: float | None = None, style: StyleOptions | None = None) -> Figure:
    """Return a panel for each scenario, with the late metric of each method against the cost of its whole run.

    The cost is the traffic; or the time if the traffic is the budget. Lines join the values of a varied setting.
    """
    is_time = _costs_are_times(outcomes)
    cost = partial(_total_cost, is_time)

    def draw(ax: Axes, row: Sequence[Outcome], looks: Looks) -> bool:
        methods = looks.groups
        points = looks.select(_points(row, cost, style))
        # A reference has no cost, so there is no place for one that changes with the setting.
        references = {label: own for label, own in points.items() if is_reference(methods[label][0])}
        points = {label: sorted(own) for label, own in points.items() if label not in references}
        costs = [x for own in points.values() for x, _ in own]
        points |= {label: own for label, own in references.items() if len({y.value for _, y in own}) == 1}
        if costs and 0 < 5 * min(costs) < max(costs):
            ax.set_xscale("log")
        draw_points(ax, points, looks, len(row) > 1, _is_relative(row))
        # The values are written beside the first method that they change.
        varied = next((label for label, own in points.items() if len({(x, y.value) for x, y in own}) > 1), None)
        if varied:
            for each in row:
                for x, y in _points([each], cost, style).get(str(varied), ()):
                    text = wrapped(looks.values[each.case.value], 1.0)
                    ax.annotate(
                        text, (x, y.value), (4, -8), textcoords="offset points", fontsize=note_size(), color=ink()
                    )
        name = f"time ({row[0].comparison.time_unit})" if is_time else "traffic, up + down (MB)"
        ax.set_xlabel(f"total {name}", fontsize=label_size())
        return len(row) > 1

    setting = looks_of(outcomes, style).setting
    return _metric_figure(outcomes, draw, width, style, f"; a point for each value of {setting}" if setting else "")


def _costs_are_times(outcomes: Sequence[Outcome]) -> bool:
    runs = [runs[0] for each in outcomes for runs in each.comparison.groups.values() if not is_reference(runs[0])]
    return all(run.setting("bytes") is not None for run in runs) and outcomes[0].case.setting != "bytes"


def _total_cost(is_time: bool, outcome: Outcome, label: str) -> float:
    total = outcome.comparison.totals[label]
    if is_reference(outcome.comparison.groups[label][0]):
        return 1.0
    return total.time.mean if is_time else total.bytes.mean / MEGABYTE


def has_equal_costs(outcomes: Sequence[Outcome]) -> bool:
    """Return whether the costs in each panel of :func:`cost_figure` are within 1 % of each other."""
    is_time, costs = _costs_are_times(outcomes), dict[str, list[float]]()
    for each in outcomes:
        for label in without_references(each.comparison.groups):
            costs.setdefault(each.case.scenario, []).append(_total_cost(is_time, each, label))
    return all(max(each) <= 1.01 * min(each) for each in costs.values())


def _shows_deviation(options: Mapping[str, Any] | None) -> bool:
    return (options or {}).get("band") == "std"


def _points(
    outcomes: Sequence[Outcome], x_of: Callable[[Outcome, str], float], style: StyleOptions | None
) -> dict[str, list[Point]]:
    points: dict[str, list[Point]] = {}
    for each in outcomes:
        ranking = each.rankings[each.metric_key]
        for label in filter(each.shows, ranking.estimates):
            own = ranking.estimates[label]
            if _shows_deviation(style):
                values = np.array([[one.value] for one in ranking.samples[label].values()])
                _, low, high = mean_and_band(values, "std", ranking.relative)
                own = own._replace(low=low.item(), high=high.item())
            if each.in_per_cent and not math.isnan(own.low):  # the intervals of few seeds reach beyond what is possible
                own = own._replace(low=max(0.0, own.low), high=min(1.0, own.high))
            points.setdefault(label, []).append((x_of(each, label), own))
    return points


def _is_relative(outcomes: Sequence[Outcome]) -> bool:
    return all(each.rankings[each.metric_key].relative for each in outcomes)


def _metric_figure(
    outcomes: Sequence[Outcome],
    draw: Callable[[Axes, Sequence[Outcome], Looks], bool],
    width: float | None,
    style: StyleOptions | None,
    remark: str = "",
) -> Figure:
    """Return a panel for each scenario; ``draw`` fills one, and returns whether lines join its points."""
    looks, outcomes = looks_of(outcomes, style), [each for each in outcomes if "late" in each.rankings]
    if not outcomes:
        raise ConfigError("metric: the runs have no metric with finite values")
    scenarios = list(dict.fromkeys(each.case.scenario for each in outcomes))
    figure, panels = panel_grid(list(map(literal, scenarios)), width, 2.2, 2.2)
    is_joined = False
    by_metric: dict[Hashable, list[Axes]] = {}
    for panel, scenario in zip(panels, scenarios, strict=True):
        row = [each for each in outcomes if each.case.scenario == scenario]
        is_joined |= draw(panel, row, looks)
        target = row[0].comparison.target
        set_label(panel.yaxis, literal(row[0].metric_label or row[0].metric_name), 1.7)
        percent_ticks(panel.yaxis, row[0].metric_label, (line.get_ydata() for line in panel.lines))
        if panel.has_data():
            data = data_of(runs for each in row for runs in each.comparison.groups.values())
            by_metric.setdefault((target.metric, data), []).append(panel)
    for of_metric in by_metric.values():
        share_y(of_metric, link=True)
    label_edges(panels)
    bars = "± standard deviation" if _shows_deviation(style) else "and 95 % confidence interval"
    over = seeds_phrase(outcomes, f"mean {bars} of")
    key = f"{period_text(outcomes)}; {over}"
    key = literal(key) + remark + _divergences(outcomes)
    lines = point_legend(looks, is_joined)
    explain(panels[0], lines if len(lines) <= MAXIMUM_LEGEND else [], key, True, looks.legend)
    return figure


FIGURES: dict[str, Callable[[Sequence[Outcome], float | None, StyleOptions | None], Figure]] = {
    RATIOS: ratio_figure,
    "cost": cost_figure,
    "vary": vary_figure,
}
"""The figures of this module, by their names in ``fedsim plot``."""


VARY_FILE = "report_vary.csv"
"""The tests that belong to the figure of the varied setting."""

FIGURE_FILES = [*(f"report_{name}.{kind}" for name in FIGURES for kind in ("png", "pdf")), VARY_FILE]


def write_figures(
    outcomes: Sequence[Outcome], folder: Path, with_ratios: bool = True, style: StyleOptions | None = None
) -> dict[str, Figure]:
    """Write and return the figures that have something to compare, and delete the others of an earlier study."""
    has_metric = any("late" in each.rankings for each in outcomes)
    wanted = {
        RATIOS: with_ratios and any(map(has_ratios, outcomes)),
        "cost": has_metric and (bool(outcomes[0].case.setting) or any(map(has_ratios, outcomes))),
        "vary": has_metric and bool(outcomes[0].case.setting),
    }
    notice = notice_of(each.comparison.groups for each in outcomes)
    figures = {name: titled(draw(outcomes, None, style), notice) for name, draw in FIGURES.items() if wanted[name]}
    for name in FIGURES:
        if wanted[name]:
            save_both(figures[name], folder, f"report_{name}")
            continue
        for kind in ("png", "pdf", "csv"):
            stale = f"report_{name}.{kind}"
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
