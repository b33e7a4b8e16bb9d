"""The figure of the report by site: the result of each method at each site, and its gain over training alone."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from fedsim.core.errors import one_line
from fedsim.plots.estimates import _marker
from fedsim.plots.fonts import families_for
from fedsim.plots.legends import explain
from fedsim.plots.lines import Looks
from fedsim.plots.style import (
    COLUMN,
    OwnAxes,
    axis_label,
    figure_of,
    format_axes,
    ink,
    label_size,
    new_figure,
    own_panels,
    title_size,
)
from fedsim.plots.text import literal
from fedsim.runs.grouping.groups import Groups
from fedsim.runs.grouping.paired import Estimate
from fedsim.runs.reference import REFERENCES, reference_of

_REFERENCE_MARKERS = dict(zip(REFERENCES, "+x", strict=True))


class SitePanel(NamedTuple):
    """One row of the figure. ``values`` and ``gains`` have a list by group, in the order of ``names``."""

    title: str
    metric: str
    groups: Groups
    names: Sequence[str]
    values: Mapping[str, Sequence[float]]
    gains: Mapping[str, Sequence[Estimate]]
    is_distribution: bool


def site_figure(panels: Sequence[SitePanel], looks: Looks, own_axes: OwnAxes = None) -> Figure:
    """Return the results on the left, and the gains on the right if there are any."""
    heights = [
        2.0 if each.is_distribution else 0.7 + len(each.names) * max(0.3, 0.07 * len(each.groups)) for each in panels
    ]
    columns = 1 + any(each.gains for each in panels)
    if own_axes is None:
        figure, is_alike = new_figure(COLUMN * columns + 0.4, sum(heights)), len({each.metric for each in panels}) == 1
        grid = figure.subplots(len(panels), columns, squeeze=False, height_ratios=heights, sharex=is_alike and "col")
    else:
        grid = np.array(own_panels(own_axes, len(panels) * columns), dtype=object).reshape(-1, columns)
    legend: dict[str, Line2D] = {}
    for axes, panel in zip(grid, panels, strict=True):
        lines = _lines(panel, looks)
        legend = lines | legend
        values = {label: [Estimate(each, np.nan, np.nan) for each in own] for label, own in panel.values.items()}
        titles = f"{panel.metric} on the site's own test rows", "gain over training alone"
        for ax, estimates, title in zip(axes, (values, panel.gains), titles, strict=False):
            format_axes(ax, from_zero=False)
            draw = _draw_distribution if panel.is_distribution else _draw_rows
            draw(ax, looks.select(estimates), lines, panel.names)
            ax.set_xlabel(axis_label(ax, title, own_axes is None), fontsize=label_size())
            ax.tick_params(labelleft=ax is axes[0], labelbottom=True)
        axes[0].set_ylabel("share of sites" if panel.is_distribution else "site (test rows)", size=label_size())
        axes[0].set_title(literal(panel.title), fontsize=title_size(), loc="left")
        for ax in axes[1:]:
            ax.axvline(0, color=ink(), linewidth=0.6, zorder=2)
    explain(grid[-1][0], list(looks.select(legend).values()), "", own_axes is None, looks.legend)
    return figure_of(grid[0][0])


def _lines(panel: SitePanel, looks: Looks) -> dict[str, Line2D]:
    lines = {label: looks.line(label) for label in looks.select(panel.groups)}
    if panel.is_distribution:
        return lines
    for label, line in lines.items():
        line.set(**_marker(line), linestyle="none")
        if (kind := reference_of(panel.groups[label][0])) and looks.line(label).get_marker() == "none":
            line.set(marker=_REFERENCE_MARKERS[kind], markeredgecolor=line.get_color(), markeredgewidth=1.1)
    return lines


def _draw_rows(
    ax: Axes, estimates: Mapping[str, Sequence[Estimate]], lines: Mapping[str, Line2D], names: Sequence[str]
) -> None:
    for label, own in estimates.items():
        rows = np.arange(len(names)) + 0.7 * ((list(lines).index(label) + 0.5) / len(lines) - 0.5)
        values, lows, highs = np.array([each[:3] for each in own]).T
        ax.hlines(rows, lows, highs, color=lines[label].get_color(), linewidth=0.9, zorder=3)
        ax.plot(values, rows, linestyle="none", zorder=4, label=lines[label].get_label(), **_marker(lines[label]))
    texts = (textwrap.fill(one_line(name), 28, max_lines=2, placeholder="…") for name in names)
    ax.set_yticks(range(len(names)), list(map(literal, texts)))
    for tick in ax.get_yticklabels():
        tick.set_fontfamily(families_for(tick.get_text()) or tick.get_fontfamily())
    ax.set_yticks(np.arange(len(names) - 1) + 0.5, minor=True)
    ax.grid(False, axis="y")
    ax.grid(axis="y", which="minor", color="#DDDDDD", linewidth=0.5)
    ax.tick_params(axis="y", which="both", length=0)
    ax.set_ylim(len(names) - 0.5, -0.5, auto=None)


def _draw_distribution(
    ax: Axes, estimates: Mapping[str, Sequence[Estimate]], lines: Mapping[str, Line2D], _: Sequence[str]
) -> None:
    for label, own in estimates.items():
        values = np.sort([each.value for each in own if np.isfinite(each.value)])
        if len(values):
            (line,) = ax.plot([values[0], *values], np.linspace(0, 1, len(values) + 1))
            line.update_from(lines[label])
            line.set(transform=ax.transData, drawstyle="steps-post", markevery=0.15)
    ax.set_ylim(0, 1.02, auto=None)
