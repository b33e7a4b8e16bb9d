"""Legends and notes. They stand below the panels, so they cover nothing."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.legend import Legend
from matplotlib.text import Text
from matplotlib.transforms import offset_copy

from fedsim.plots.fonts import one_font_warning
from fedsim.plots.lines import Looks
from fedsim.plots.style import FONT, figure_of, ink, title_size
from fedsim.plots.text import ZERO_WIDTH_SPACE, fitted, text_width, wrapped
from fedsim.plots.theme import font_size, magnification

_NOTE = "_note"
"""The label of the artist that is a note. Legends skip it because of the underscore."""

_COMPACT: dict[str, Any] = {
    "frameon": False, "handletextpad": 0.5, "columnspacing": 1.0, "labelspacing": 0.3, "borderpad": 0.1,
    "borderaxespad": 0.2,
}  # fmt: skip


def note_size() -> float:
    """Return the size of notes, and of small texts in a panel, in points."""
    return font_size("legend.fontsize", FONT - 1) * (FONT - 2) / (FONT - 1)


def explain(ax: Axes, handles: Sequence[Artist], note: str, is_new: bool, legend: bool | None = None) -> None:
    """Add a legend and a note below a figure that ``is_new``, or else below the user's axes.

    ``legend`` is the option of :class:`~fedsim.plots.StyleOptions`. ``note`` is a text for matplotlib.
    """
    if legend is False:
        return
    if is_new:
        add_legend(figure_of(ax), handles, note)
        return
    # Axes from twinx have no x axis of their own.
    below = next((each for each in figure_of(ax).axes if each.bbox.bounds == ax.bbox.bounds), ax)
    gap = _add_panel_legend(ax, handles, _lower_edge(below)) if legend and handles else 0.0
    if note:
        _add_note(below, note, gap)
    if note or (legend and handles):
        _make_room(ax, _lower_edge(below, *_notes(below), ax.get_legend()))


def explain_lines(ax: Axes, labels: Iterable[str], looks: Looks, note: str, is_new: bool) -> None:
    """Call :func:`explain` for a panel with a line for each group. By default, a single line has no legend."""
    lines = [looks.line(label) for label in labels]
    explain(ax, lines if len(lines) > 1 or looks.legend else [], note, is_new, looks.legend)


@one_font_warning()
def add_legend(figure: Figure, handles: Sequence[Artist], title: str = "") -> None:
    """Add a legend below all panels, with a title if one is given. The figure grows by the height of the legend."""
    if not handles and not title:
        return
    width, height = figure.get_size_inches()
    size = font_size("legend.fontsize", FONT - 1)
    labels = _labels(handles, width - 0.5 * magnification(), size)
    legend = figure.legend(
        handles, [" "] * len(handles), loc="outside lower center", ncols=_columns(labels, width, size, 2.0),
        title=fitted(title, 72 * width - 12, note_size() + 0.5), fontsize=size, title_fontsize=note_size() + 0.5,
        handlelength=2.0, **_COMPACT,
    )  # fmt: skip
    legend.get_title().set_color(ink())
    _set_labels(legend, labels)
    pixels = legend.get_window_extent().height
    figure.set_size_inches(width, height + pixels / figure.dpi + 0.05)
    # tight_layout leaves no room for a figure's legend, but for this blank label. With y, our own layout ignores it.
    blank = figure.supxlabel("\n", y=0, fontsize=size, usetex=False)
    blank.set_fontsize(size * max(1, pixels / blank.get_window_extent().height))


@one_font_warning()
def _add_panel_legend(ax: Axes, handles: Sequence[Artist], top: float) -> float:
    """Add a legend below the pixel ``top``, and return its height in points."""
    figure, size = figure_of(ax), font_size("legend.fontsize", FONT - 2)
    width, drop = ax.bbox.width / figure.dpi, (ax.bbox.y0 - top) / figure.dpi
    labels = _labels(handles, width - 0.3, size)
    legend = ax.legend(
        handles, [" "] * len(handles), loc="upper center", bbox_to_anchor=(0.5, 0),
        bbox_transform=offset_copy(ax.transAxes, figure, y=-drop), ncols=_columns(labels, width, size, 1.2),
        fontsize=size, handlelength=1.2, **_COMPACT,
    )  # fmt: skip
    _set_labels(legend, labels)
    return 72 * legend.get_window_extent().height / figure.dpi + 0.2 * size


def _labels(handles: Sequence[Artist], inches: float, size: float) -> list[str]:
    texts = (str(handle.get_label()).removeprefix(ZERO_WIDTH_SPACE) for handle in handles)
    return [wrapped(text, inches * (FONT - 1) / size) for text in texts]


def _set_labels(legend: Legend, labels: Sequence[str]) -> None:
    for text, label in zip(legend.get_texts(), labels, strict=True):
        text.set_text(label)  # only now, because of labels that begin with an underscore


def _columns(labels: Sequence[str], width: float, size: float, handle: float) -> int:
    """Return the smallest number of columns with which a legend has as few rows as ``width`` inches allow."""
    # In points. The gaps beside a label take 1.5 times the size of the font.
    widths = [text_width(label, size) + (handle + 1.5) * size for label in labels]
    for rows in range(1, len(labels)):
        columns = math.ceil(len(labels) / rows)
        if sum(max(column) for column in np.array_split(widths, columns)) <= 72 * width - 4:
            return columns
    return 1


@one_font_warning()
def _lower_edge(ax: Axes, *others: Artist | None) -> float:
    """Return the lowest pixel of the frame, the x axis and other artists."""
    boxes = [ax.bbox, *(each.get_tightbbox() for each in (ax.xaxis, *others) if each is not None)]
    return float(min(box.y0 for box in boxes if box is not None))


def _make_room(ax: Axes, lowest: float) -> None:
    """Widen the margin or the gap below a subplot for what was added there, unless a layout engine does this."""
    figure, cell = figure_of(ax), ax.get_subplotspec()
    if figure.get_layout_engine() is not None or ax.figure is not figure or cell is None:
        return
    margins, cell = figure.subplotpars, cell.get_topmost_subplotspec()
    # A position of its own would mislead a later tight_layout.
    if cell.is_last_row():
        needed = (ax.bbox.y0 - lowest + 2) / figure.bbox.height
        figure.subplots_adjust(bottom=max(margins.bottom, min(needed, 0.6 * margins.top)))
    else:
        rows = cell.get_gridspec().nrows
        gap = (ax.bbox.y0 - lowest + 2 * title_size() * figure.dpi / 72) / figure.bbox.height  # with room for a title
        height = max(gap / 2, (margins.top - margins.bottom - (rows - 1) * gap) / rows)
        figure.subplots_adjust(hspace=max(margins.hspace, gap / height))


def _notes(ax: Axes) -> list[Text]:
    return [each for each in ax.texts if each.get_label() == _NOTE]


def _add_note(ax: Axes, text: str, gap: float) -> None:
    """Add a text ``gap`` points below the label of the x axis, with lines as wide as the panel."""
    for earlier in _notes(ax):  # of another call with the same axes
        earlier.remove()
        words = " ".join(earlier.get_text().split())
        text = words if text in words else f"{words}; then {text}"
    ax.annotate(
        fitted(text, 0.9 * 72 * ax.bbox.width / figure_of(ax).dpi, note_size()), (0.5, 0), (0, -2 - gap),
        xycoords=("axes fraction", ax.xaxis.label), textcoords="offset points", ha="center", va="top",
        size=note_size(), color=ink(), label=_NOTE,
    )  # fmt: skip
