"""Figures with a panel for each case of a study, such as each scenario."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Mapping, Sequence
from typing import NamedTuple

from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from fedsim.plots.choices import own_labels
from fedsim.plots.curves import MAXIMUM_LEGEND, XAxis, default_metric, default_scale, draw_curves, mark_targets
from fedsim.plots.legends import explain
from fedsim.plots.lines import Looks
from fedsim.plots.options import CurveOptions, Scale, StyleOptions
from fedsim.plots.style import (
    COLUMN,
    OwnAxes,
    figure_of,
    new_figure,
    own_panels,
    set_label,
    share_y,
    title_size,
)
from fedsim.plots.text import literal, wrapped
from fedsim.plots.theme import magnification
from fedsim.runs import Run
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.groups import Groups, prefer_evaluated
from fedsim.runs.provenance.loaded_data import EXAMPLES, compared_sha256

PAGE = 6.75
"""Width of the text of a paper with two columns, in inches."""


class _CaseView(NamedTuple):
    """What the panels of a case show. The metric is empty without groups."""

    groups: Groups
    metric: str
    scale: Scale


def panel_grid(
    titles: Sequence[str],
    width: float | None,
    narrowest: float,
    height: float,
    per_row: int = 0,
    margin: float = 0.5,
    ax: OwnAxes = None,
) -> tuple[Figure, list[Axes]]:
    """Return a figure with a panel for each title, and the panels.

    Args:
        titles: texts for matplotlib, which may be empty.
        width: of the figure in inches; default: a column for one panel, and a page for more.
        narrowest: least width of a panel in inches.
        height: of a panel without its title.
        per_row: the number of panels that belong in one row if they fit; 0 for any.
        margin: inches of a panel's width that its labels take.
        ax: the user's axes, which replace the new figure.
    """
    if ax is not None:
        panels = own_panels(ax, len(titles))
        for panel, title in zip(panels, titles, strict=True):
            if title:
                panel.set_title(title, fontsize=title_size())
        return figure_of(panels[0]), panels
    width = width / magnification() if width else COLUMN if len(titles) == 1 else PAGE
    most = max(1, int(width / narrowest))
    columns = per_row if 1 < per_row <= most else math.ceil(len(titles) / math.ceil(len(titles) / most))
    rows = math.ceil(len(titles) / columns)
    titles = [
        "\n".join(wrapped(line, 0.9 * (width / columns - margin)) for line in each.split("\n")) for each in titles
    ]
    lines = max(len(each.splitlines()) for each in titles)
    figure = new_figure(width, rows * (height + 0.14 * lines))
    panels = [figure.add_subplot(rows, columns, number + 1) for number in range(len(titles))]
    for panel, title in zip(panels, titles, strict=True):
        panel.set_title(title, fontsize=title_size(), y=1)  # with y, matplotlib does not search for a place
    return figure, panels


def label_edges(panels: Sequence[Axes]) -> None:
    """Remove the labels of axes that a neighbour on the left or below repeats."""
    layout = panels[0].get_gridspec()
    columns = layout.ncols if layout else 1
    labels = [(each.get_xlabel(), each.get_ylabel()) for each in panels]
    for number, panel in enumerate(panels):
        if number % columns and labels[number][1] == labels[number - 1][1]:
            panel.set_ylabel("")
        if number + columns < len(panels) and labels[number][0] == labels[number + columns][0]:
            panel.set_xlabel("")


def case_title(case: Case, looks: Looks) -> str:
    """Return the label of a case with the scenario and the value on separate lines."""
    value = looks.values[case.value]
    has_only_value_name = value != literal(case.value) and looks.setting == literal(case.setting)
    if case.setting and not has_only_value_name:
        value = f"{looks.setting} = {value}"
    return "\n".join(filter(None, (literal(case.scenario), value)))


def all_methods(cases: Sequence[Case]) -> Groups:
    """Return each method with its runs in the first case that has it."""
    methods: dict[str, Sequence[Run]] = {}
    for case in cases:
        methods |= {label: runs for label, runs in case.groups.items() if label not in methods}
    return methods


def case_looks(cases: Sequence[Case], style: StyleOptions | None, ax: Axes | None = None) -> Looks:
    """Return the looks of the methods of all cases. ``labels`` may also name the varied setting and its values."""
    style, methods = style or {}, all_methods(cases)
    texts = {case.value: literal(case.value_name) for case in cases} | {
        cases[0].setting: literal(cases[0].setting_name)
    }
    if isinstance(labels := style.get("labels"), Mapping):
        own = {str(key): text for key, text in labels.items() if str(key) in texts and key not in methods}
        texts |= own_labels(own, {key: [key] for key in own})
        style = {**style, "labels": {key: text for key, text in labels.items() if str(key) not in own}}
    looks = Looks(methods, style, ax)
    looks.setting, looks.values = texts[cases[0].setting], texts
    return looks


def case_curves(
    cases: Sequence[Case],
    x: Sequence[XAxis],
    options: CurveOptions,
    looks: Looks,
    width: float | None = None,
    remark: str = "",
    ax: OwnAxes = None,
) -> Figure:
    """Return a figure with the metric of each case against each of ``x``. ``xlim`` is for the first of these.

    ``remark`` follows the title of the legend.
    """
    places = [(case, axis) for axis in x for case in cases]
    values = len({case.value for case in cases})
    if len(x) > 1:  # each axis gets whole rows, and as few as possible
        values = next(count for count in (4, 3, 2, 1) if len(cases) % count == 0)
    figure, panels = panel_grid([case_title(case, looks) for case, _ in places], width, 1.65, 1.85, values, ax=ax)
    methods, name, target = looks.select(all_methods(cases)), "", list[Artist]()
    by_metric: dict[Hashable, list[Axes]] = {}
    contents = _contents(cases, options, looks) * len(x)
    for panel, (case, axis), (groups, metric, scale) in zip(panels, places, contents, strict=True):
        if not groups:
            continue
        if panel.get_autoscaley_on():  # otherwise the user has set its limits
            by_metric.setdefault((metric, data_of(groups.values())), []).append(panel)
        own: CurveOptions = {**options, "yscale": scale}
        if axis != x[0]:
            own["xlim"] = None
        note = draw_curves(panel, groups, axis, metric, own, methods, looks)
        name = max(name, note, key=len)  # with all remarks
        set_label(panel.yaxis, panel.get_ylabel().replace("\n", " "), 1.4)
        if case.targets:
            target = [mark_targets(panel, case.targets, "target", options)]
    for of_metric in by_metric.values():
        share_y(of_metric, link=ax is None)
    label_edges(panels)
    lines = [looks.line(label) for label in methods] if len(methods) <= MAXIMUM_LEGEND else []
    explain(panels[-1], [*lines, *target], (name + remark).removeprefix("; "), ax is None, looks.legend)
    return figure


def _contents(cases: Sequence[Case], options: CurveOptions, looks: Looks) -> list[_CaseView]:
    """Return what each case shows. Cases with the same metric and data have the same scale."""
    drawn = [prefer_evaluated(looks.select(case.groups), lambda _: None, case.metric) for case in cases]
    runs = [[run for group in groups.values() for run in group] for groups in drawn]
    metrics = [(case.metric or default_metric(own)) if own else "" for case, own in zip(cases, runs, strict=True)]
    keys = [(metric, data_of([own])) for metric, own in zip(metrics, runs, strict=True)]
    scales = {}
    for key in set(keys):
        alike = [run for own, its in zip(runs, keys, strict=True) if its == key for run in own]
        scales[key] = options.get("yscale") or default_scale(alike, key[0])
    return [_CaseView(groups, key[0], scales[key]) for groups, key in zip(drawn, keys, strict=True)]


def data_of(groups: Iterable[Sequence[Run]]) -> frozenset[str]:
    """Return what identifies the data sets of some groups. Only panels with the same data share their y axis."""
    return frozenset(
        str(run.manifest.get(EXAMPLES) or compared_sha256(run.manifest) or run.setting("problem._target_"))
        for runs in groups
        for run in runs
    )
