"""The common look of all figures: size, colours, line styles, axes, legends and file formats."""

from __future__ import annotations

import io
import math
import sys
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

import matplotlib
import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.lines import Line2D
from matplotlib.textpath import TextToPath
from matplotlib.ticker import AutoMinorLocator, LogLocator, MaxNLocator, NullFormatter, ScalarFormatter

from fedsim.core.errors import ConfigError
from fedsim.core.outputs import output

COLUMN = 3.3
"""Default width of a figure in inches: one column of a paper with two columns."""
FONT = 8.5
"""Font size in points."""
CHARACTERS_PER_INCH = 17.5
"""Number of characters of a legend that fit into an inch."""
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000")
"""Colours of lines: Okabe and Ito's palette for colour-blind readers, without yellow, which is too pale."""
DASHES: tuple[tuple[float, ...], ...] = (
    (),
    (5, 1.5),
    (1.2, 1.2),
    (6, 1.5, 1.2, 1.5),
    (9, 2),
    (3, 1, 1, 1, 1, 1),
    (2, 3),
)
"""Patterns of lines: lengths of dashes and gaps. The first pattern is a solid line."""
GREY = "#444444"
"""Colour of axes and secondary marks."""
MEGABYTE = 1e6
"""Number of bytes in a megabyte, the unit of traffic in figures and tables."""
FORMATS = ("png", "pdf", "svg")
ROUND_STEPS = (1, 2, 5, 10)
"""Distances between ticks, apart from a power of ten."""
ZERO_WIDTH_SPACE = "\u200b"


class _NotebookFigure(Figure):
    """A figure that a notebook shows as a picture, even if pyplot has not been used."""

    def _repr_png_(self) -> bytes:
        return as_png(self, dpi=150)


def new_figure(width: float, height: float) -> Figure:
    """Return an empty figure of this size in inches. It need not be closed, because pyplot does not manage it."""
    return _NotebookFigure(figsize=(width, height), layout=_layout())


def _layout() -> ConstrainedLayoutEngine:
    # The padding separates the last tick of a panel from the first tick of the next one.
    return ConstrainedLayoutEngine(w_pad=0.05, h_pad=0.04, wspace=0.03)


def axes_for(ax: Axes | None, height: float = 2.3) -> Axes:
    """Return ``ax`` if it is given, and otherwise the axes of a new figure, one column wide and ``height`` inches
    high."""
    if ax is not None:
        return ax
    if "ipykernel" in sys.modules and sys.modules["IPython"].get_ipython() is not None:
        from matplotlib import pyplot  # a notebook shows and closes the figures of pyplot at the end of each cell

        return pyplot.figure(figsize=(COLUMN, height), dpi=150, layout=_layout()).subplots()
    return new_figure(COLUMN, height).subplots()


def figure_of(ax: Axes) -> Figure:
    """Return the figure that contains ``ax``."""
    figure = ax.get_figure(root=True)
    assert isinstance(figure, Figure)
    return figure


def line_style(index: int) -> tuple[str, tuple[float, ...]]:
    """Return colour and dashes of the group with this index.

    Consecutive groups differ in both. All of up to 49 groups have different combinations.
    """
    repetition = index // len(COLOURS)
    return COLOURS[index % len(COLOURS)], DASHES[(index + repetition) % len(DASHES)]


def group_line(index: int, label: str) -> Line2D:
    """Return a line without points in the style of a group, to add to axes or a legend."""
    colour, dashes = line_style(index)
    line = Line2D([], [], color=colour, linewidth=1.4, label=artist_label(label), zorder=3, dash_capstyle="butt")
    if dashes:
        line.set_linestyle((0, dashes))
    return line


def literal(label: str) -> str:
    """Escape the dollar signs in a label, which would start a formula in matplotlib."""
    return label.replace("$", r"\$")


def artist_label(label: str) -> str:
    """Return a label that matplotlib shows as it is. Its legends leave out labels that begin with an underscore."""
    return (ZERO_WIDTH_SPACE if label.startswith("_") else "") + literal(label)


def wrapped(label: str, inches: float) -> str:
    """Add line breaks to a label, so that no line is longer than ``inches``."""
    width = max(8, int(inches * CHARACTERS_PER_INCH))
    return "\n".join(textwrap.wrap(label, width, break_on_hyphens=False)) or label


def add_legend(figure: Figure, handles: Sequence[Artist], title: str = "") -> None:
    """Add a legend below all panels, with a title if one is given. The figure grows by the height of the legend."""
    if not handles and not title:
        return
    width, height = figure.get_size_inches()
    labels = [wrapped(str(handle.get_label()).removeprefix(ZERO_WIDTH_SPACE), width - 0.5) for handle in handles]
    legend = figure.legend(
        handles, [" "] * len(handles), loc="outside lower center", ncols=_legend_columns(labels, width),
        title=wrapped(title, width), fontsize=FONT - 1, title_fontsize=FONT - 1.5, frameon=False, handlelength=2.0,
        handletextpad=0.5, columnspacing=1.0, labelspacing=0.3, borderpad=0.1, borderaxespad=0.2,
    )  # fmt: skip
    legend.get_title().set_color(GREY)
    for text, label in zip(legend.get_texts(), labels, strict=True):
        text.set_text(label)  # only now, because of labels that begin with an underscore
    figure.set_size_inches(width, height + legend.get_window_extent().height / figure.dpi + 0.05)


def _legend_columns(labels: Sequence[str], width: float) -> int:
    """Return the smallest number of columns with which a legend has as few rows as ``width`` inches allow."""
    font = FontProperties(size=FONT - 1)
    measure = TextToPath().get_text_width_height_descent
    # In points. The line beside a label and the gap to the next column take 3.5 times the size of the font.
    widths = [max(measure(line, font, False)[0] for line in label.split("\n")) + 3.5 * (FONT - 1) for label in labels]
    for rows in range(1, len(labels)):
        columns = math.ceil(len(labels) / rows)
        if sum(max(column) for column in np.array_split(widths, columns)) <= 72 * width - 4:
            return columns
    return 1


def add_group_legend(figure: Figure, labels: Iterable[str], title: str = "") -> None:
    """Add a legend of the groups, if there are several, with the lines of the first panel that shows all of them."""
    lines: Sequence[Artist] = [group_line(index, label) for index, label in enumerate(labels)]
    drawn = (ax.get_legend_handles_labels()[0] for ax in figure.axes)
    lines = next((handles for handles in drawn if len(handles) == len(lines)), lines)
    add_legend(figure, lines if len(lines) > 1 else [], title)


def format_axes(ax: Axes, *, from_zero: bool = True) -> None:
    """Set a thin frame on the left and below, and few ticks. With ``from_zero``, the x axis starts at 0."""
    ax.spines[["top", "right"]].set_visible(False)
    format_frame(ax)
    ax.tick_params(which="minor", labelsize=FONT - 2, length=1.5, width=0.4, color=GREY)
    ax.grid(axis="y", color="#DDDDDD", linewidth=0.5, zorder=0)
    ax.set_axisbelow(True)
    if ax.get_xscale() == "linear":
        if from_zero:
            ax.set_xlim(left=0)
        ax.xaxis.set_major_locator(MaxNLocator(6, steps=ROUND_STEPS))
        formatter = ScalarFormatter(useMathText=True)
        formatter.set_powerlimits((-3, 5))
        ax.xaxis.set_major_formatter(formatter)
        ax.xaxis.get_offset_text().set_fontsize(FONT - 1)
    if ax.get_yscale() == "linear":
        ax.yaxis.set_major_locator(MaxNLocator(8, steps=ROUND_STEPS))
        ax.yaxis.set_minor_locator(AutoMinorLocator(2))


def format_logarithmic_ticks(ax: Axes) -> None:
    """Label logarithmic axes that span few decades with plain numbers. The default labels would overlap there."""
    for axis in (ax.xaxis, ax.yaxis):
        low, high = sorted(axis.get_view_interval())
        if axis.get_scale() == "log" and high < 200 * low:
            axis.set_major_locator(LogLocator(subs=(1, 2, 5)) if high > 6 * low else MaxNLocator(5, steps=ROUND_STEPS))
            axis.set_major_formatter("{x:g}")
            axis.set_minor_formatter(NullFormatter())


def format_frame(ax: Axes) -> None:
    """Make the frame and the ticks thin."""
    for spine in ax.spines.values():
        spine.set_linewidth(0.6)
        spine.set_color(GREY)
    ax.tick_params(labelsize=FONT - 1, width=0.6, length=2.5, color=GREY)


def as_png(figure: Figure, dpi: int = 200) -> bytes:
    """Return the content of a PNG file of a figure."""
    stream = io.BytesIO()
    figure.savefig(stream, format="png", dpi=dpi)
    return stream.getvalue()


def save(figure: Figure, folder: Path, name: str, remarks: str = "") -> None:
    """Write a figure to ``folder / name``. The end of the name, such as ``.png``, determines the format.

    Equal figures give files with equal bytes. ``remarks`` are stored in the properties of the file.

    Raises:
        ConfigError: if the name does not end with one of ``FORMATS``.
        FedsimError: if the file cannot be written.
    """
    kind = name.rpartition(".")[2].lower()
    if kind not in FORMATS:
        raise ConfigError(f"out={name}: must end with .png, .pdf or .svg")
    dates: dict[str, dict[str, str | None]] = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}
    metadata = dates.get(kind, {}) | ({"Subject" if kind == "pdf" else "Description": remarks} if remarks else {})
    # With fonts of type 42, text in the PDF can be searched and edited. Many journals require this.
    with output(folder, name) as draft, matplotlib.rc_context({"pdf.fonttype": 42, "svg.hashsalt": "fedsim"}):
        figure.savefig(draft, format=kind, dpi=300, metadata=metadata)
