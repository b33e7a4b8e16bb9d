"""Figures of one estimate for each method: ratios to a baseline, and a metric against a setting or against a cost."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.ticker import NullLocator

from fedsim.plots.lines import Looks
from fedsim.plots.style import format_axes, format_frame, format_logarithmic_ticks, ink, propose_ylim, tick_size
from fedsim.plots.text import literal, wrapped
from fedsim.plots.theme import setting
from fedsim.runs.grouping.paired import Estimate, neutral_value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import decimals_for, interval_decimals
from fedsim.runs.reference import is_reference

LABEL_INCHES = 1.2
"""Longer labels of rows get line breaks."""

_SIGNS = {"": "", ">": "> ", "<": "< ", "~": "≈ "}

_FONTS: dict[str, dict[str, Any]] = {"best": {"fontweight": "bold"}, "tied": {"fontstyle": "italic"}, "": {}}

Point = tuple[float, Estimate]
"""A position on the x axis, and the estimate there."""


def row_label(label: str, looks: Looks) -> str:
    """Return the text beside the row of a method in :func:`draw_ratios`."""
    return wrapped(looks.texts[label], LABEL_INCHES)


def ratio_rows(ranking: Ranking, looks: Looks) -> list[str]:
    """Return the labels of the rows of :func:`draw_ratios`: the best first, unless the user has given an order."""
    return list(looks.select(dict.fromkeys(ranking.order)) if looks.is_ordered else ranking.order)


def draw_ratios(ax: Axes, ranking: Ranking, baseline: str, looks: Looks, scale: float = 1.0) -> None:
    """Draw a row for each method, the best at the top: how much better than the baseline it is, with the interval.

    Misses make an estimate a bound, which has an arrow in the direction of the true value.

    Args:
        ax: the axes.
        ranking: of ratios, which are turned so that more is better, or of differences.
        baseline: a label of the ranking.
        looks: of the methods.
        scale: factor for differences, such as 100 for points of accuracy.
    """
    order, neutral, ends = ratio_rows(ranking, looks), neutral_value(ranking.relative), []
    gaps = [ranking.pair(label, baseline).estimate for label in order if label != baseline]
    largest = max((scale * abs(each.value) for each in gaps if math.isfinite(each.value)), default=0.0)
    decimals = interval_decimals(gaps, decimals_for(largest, 2), scale)
    if ranking.relative:
        ax.set_xscale("log")
    for row, label in enumerate(order):
        pair = (baseline, label) if ranking.relative and not ranking.larger_is_better else (label, baseline)
        *numbers, bound = Estimate(neutral, math.nan, math.nan) if label == baseline else ranking.pair(*pair).estimate
        value, low, high = (each * (1 if ranking.relative else scale) for each in numbers)
        text = "both miss"
        if math.isfinite(value):
            text = _SIGNS[bound] + (f"{_digits(value)}\u00d7" if ranking.relative else _difference(value, decimals))
            low, high = value if bound == "<" else low, value if bound == ">" else high
            ends += [(low, value, high)]
            _draw_row(ax, looks.line(label), row, neutral, Estimate(value, low, high, bound))
        ax.annotate(
            _emphasised(literal(text), ranking.mark(label)), (1, row), (4, 0), xycoords=ax.get_yaxis_transform(),
            textcoords="offset points", va="center", fontsize=tick_size(), **_FONTS[ranking.mark(label)],
        )  # fmt: skip
    ax.axvline(neutral, color=ink(), linewidth=0.6, zorder=2)
    ax.set_yticks(range(len(order)), [_emphasised(row_label(label, looks), ranking.mark(label)) for label in order])
    ax.set_ylim(len(order) - 0.4, -0.6, auto=None)
    ax.set_xlim(_limits(np.array([(neutral,) * 3, *ends]), ranking.relative))
    ax.spines[["top", "right", "left"]].set_visible(False)
    ax.yaxis.set_minor_locator(NullLocator())
    format_frame(ax)
    ax.tick_params(axis="y", length=0)
    for tick, label in zip(ax.get_yticklabels(), order, strict=True):
        tick.set(**_FONTS[ranking.mark(label)])
    if ranking.relative:
        _ratio_ticks(ax)
    else:
        ax.locator_params(axis="x", nbins=4)


def has_cut_interval(ax: Axes) -> bool:
    """Return whether an interval that :func:`draw_ratios` has drawn reaches beyond the limits of the axis."""
    left, right = ax.get_xlim()
    ends = np.array([line.get_xdata() for line in ax.lines if line.get_gid() == "interval"])
    return bool(((ends < left) | (ends > right)).any())


def _emphasised(text: str, mark: str) -> str:
    """Return a text in bold or italics if LaTeX sets it, which ignores the properties of fonts."""
    command = {"best": "textbf", "tied": "textit"}.get(mark) if setting("text.usetex", False) else None
    return "\n".join(f"\\{command}{{{line}}}" for line in text.split("\n")) if command else text


def _draw_row(ax: Axes, line: Line2D, row: int, neutral: float, estimate: Estimate) -> None:
    value, low, high, bound = estimate
    bar: dict[str, Any] = {"linewidth": 7, "solid_capstyle": "butt", "linestyle": "-", "marker": "none"}
    ax.plot([neutral, value], [row, row], color=line.get_color(), alpha=0.3, **bar)
    caps: dict[str, Any] = {"marker": "|", "markersize": 4, "markeredgewidth": 0.7}  # none where the frame cuts it off
    ax.plot([low, high], [row, row], "-", color=ink("black"), linewidth=0.7, zorder=3, gid="interval", **caps)
    for sign, points in ((">", 14), ("<", -14)):
        if bound in (sign, "~"):
            arrow = {"arrowstyle": "<-", "linewidth": 0.7, "shrinkA": 0, "shrinkB": 0, "mutation_scale": 7}
            arrow["color"] = ink("black")
            ax.annotate("", (value, row), (points, 0), textcoords="offset points", arrowprops=arrow, zorder=3)
    ax.plot([value], [row], linestyle="none", zorder=4, gid="estimate", label=line.get_label(), **_marker(line))


def _marker(line: Line2D) -> dict[str, Any]:
    """Return the arguments that draw the marker of a line, a little larger than on a curve."""
    names = ("color", "fillstyle", "markerfacecoloralt", "markeredgecolor", "markeredgewidth")
    own = {
        "marker": "o" if line.get_marker() == "none" else line.get_marker(),
        "markersize": 1.2 * line.get_markersize(),
    }
    return {name: getattr(line, f"get_{name}")() for name in names} | own


def _digits(value: float) -> str:
    """Return a number with two significant digits, or as a whole number if it has more."""
    if not 1e-3 <= abs(value) < 1e5:
        return f"{value:.1e}" if value else "0"
    return f"{value:.{decimals_for(value, 2)}f}"


def _difference(value: float, decimals: int) -> str:
    if not value:
        return "0"
    text = f"{value:+.{decimals}f}" if decimals <= 5 and abs(value) < 1e5 else f"{value:+.1e}"
    return text.replace("-", "\N{MINUS SIGN}", int(value < 0))


def _limits(rows: np.typing.NDArray[np.float64], logarithmic: bool, whole: bool = False) -> tuple[float, float]:
    """Return limits for rows of a lower end, a value and an upper end.

    Unless all intervals are to be shown ``whole``, a wide one is cut off, so that it does not squeeze the rest.
    """
    with np.errstate(all="ignore"):
        rows = np.log(rows) if logarithmic else rows
    low, high, ends = rows[:, 1].min(), rows[:, 1].max(), rows[np.isfinite(rows)]
    span = max(high - low, 0.3 if logarithmic else 0.0) or np.ptp(ends) or 1.0
    low, high = min(low - 0.2 * span, max(ends.min(), low - span)), max(high + 0.2 * span, min(ends.max(), high + span))
    if whole and np.ptp(ends):
        low, high, span = ends.min(), ends.max(), 2 * np.ptp(ends)
    low, high = low - 0.03 * span, high + 0.03 * span
    return (math.exp(max(low, -700)), math.exp(min(high, 700))) if logarithmic else (low, high)


def _ratio_ticks(ax: Axes) -> None:
    """Give a logarithmic axis of ratios at most six ticks, one of them at 1."""
    low, high = ax.get_xlim()
    choices = [np.array([0.5, 0.67, 0.8, 1, 1.25, 1.5, 2])] if low > 0.45 and high < 2.2 else []
    choices += [base ** np.arange(-6.0, 7) for base in (2, 10, 100, 1e4) if base**-6 <= low and high <= base**6]
    for ticks in (each[(each >= low) & (each <= high)] for each in choices):
        texts = [
            f"1/{1 / each:g}" if 0.01 < each <= 0.5 and ticks[-1] / ticks[0] > 3.5 else f"{each:g}" for each in ticks
        ]
        if any(len(text) > 4 for text in texts) and high / low > 1e3:
            texts = [f"$10^{{{math.log10(each):.0f}}}$" if each != 1 else "1" for each in ticks]
        if len(ticks) <= 6:
            ax.set_xticks(ticks, texts)
            break
    ax.xaxis.set_minor_locator(NullLocator())


def draw_points(
    ax: Axes, points: Mapping[str, Sequence[Point]], looks: Looks, is_joined: bool, logarithmic: bool
) -> None:
    """Draw the estimates of each method with their intervals. A reference with one value is a horizontal line.

    Args:
        ax: the axes, with the scale of x already set.
        points: by the label of the method.
        looks: of the methods.
        is_joined: whether lines join the points of a method.
        logarithmic: whether the y axis is.
    """
    rows = list[tuple[float, ...]]()
    if logarithmic:
        ax.set_yscale("log")
    for label, own in looks.select(points).items():
        line, xs = looks.line(label), [x for x, _ in own]
        lows, values, highs = np.array([(each.low, each.value, each.high) for _, each in own]).T
        if is_reference(looks.groups[label][0]) and len(set(values)) == 1:
            rows.append((values[0],) * 3)
            line.set_data([0, 1], [values[0]] * 2)
            line.set_transform(ax.get_yaxis_transform())
            ax.add_artist(line)
            continue
        rows += zip(lows, values, highs, strict=True)
        ax.vlines(xs, lows, highs, color=line.get_color(), linewidth=0.6, alpha=0.8, zorder=2)
        ax.scatter([*xs, *xs], [*lows, *highs], s=12, color=line.get_color(), marker="_", linewidths=0.6, zorder=2)
        line.set(data=(xs, values), **_marker(line), **({} if is_joined else {"linestyle": "none"}))
        ax.add_line(line)
    ax.margins(x=0.08)
    ax.autoscale_view()
    if rows:
        propose_ylim(ax, *_limits(np.array(rows), logarithmic, whole=True))
    format_axes(ax, from_zero=False)
    format_logarithmic_ticks(ax)


def point_legend(looks: Looks, is_joined: bool) -> list[Line2D]:
    """Return the entries of a legend for :func:`draw_points`."""
    lines = {label: looks.line(label) for label in looks.select(looks.groups)}
    for label, line in lines.items():
        if not is_reference(looks.groups[label][0]):
            line.set(**_marker(line), **({} if is_joined else {"linestyle": "none"}))
    return list(lines.values())


def place_values(ax: Axes, values: Sequence[str]) -> tuple[dict[str, float], bool]:
    """Set the scale of the x axis for the values of a setting; return their positions, and whether they have an order.

    Numbers stand at their value. Choices, and numbers among which one is infinite or null, stand evenly apart.
    """
    numbers = {text: number for text in values if (number := _number(text)) is not None}
    if len(numbers) == len(values) and all(map(math.isfinite, numbers.values())):
        ordered = np.sort(list(numbers.values()))
        if len(values) > 2 and ordered[0] > 0 and _evenness(np.log(ordered)) > _evenness(ordered):
            ax.set_xscale("log")
        if len(values) < 2 or _evenness(np.log(ordered) if ax.get_xscale() == "log" else ordered) > 0.05:
            return numbers, True
        ax.set_xscale("linear")
    order = [*sorted(numbers, key=numbers.__getitem__), *(text for text in values if text not in numbers)]
    is_ordered = len(numbers) > max(1, len(values) - 2)
    return {text: float(index) for index, text in enumerate(order if is_ordered else values)}, is_ordered


def _evenness(ordered: np.typing.NDArray[np.float64]) -> float:
    """Return the smallest gap between ascending positions as a share of their span."""
    return float(np.diff(ordered).min() / (np.ptp(ordered) or 1))


def _number(text: str) -> float | None:
    try:
        return None if math.isnan(float(text)) else float(text)
    except ValueError:
        return None
