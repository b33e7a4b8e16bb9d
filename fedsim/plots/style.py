"""The common look of all figures: size, colours, line styles, axes, legends and file formats."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path

import matplotlib
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.lines import Line2D
from matplotlib.ticker import AutoMinorLocator, MaxNLocator, ScalarFormatter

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


def new_figure(width: float, height: float) -> Figure:
    """Return an empty figure of this size in inches. It need not be closed, because pyplot does not manage it."""
    # The padding separates the last tick of a panel from the first tick of the next one.
    return Figure(figsize=(width, height), layout=ConstrainedLayoutEngine(w_pad=0.05, h_pad=0.04, wspace=0.03))


def axes_for(ax: Axes | None, height: float = 2.3) -> Axes:
    """Return ``ax`` if it is given, and otherwise the axes of a new figure, one column wide and ``height`` inches
    high."""
    return new_figure(COLUMN, height).subplots() if ax is None else ax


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
    line = Line2D([], [], color=colour, linewidth=1.4, label=literal(label), zorder=3, dash_capstyle="butt")
    if dashes:
        line.set_linestyle((0, dashes))
    return line


def literal(label: str) -> str:
    """Escape the dollar signs in a label, which would start a formula in matplotlib."""
    return label.replace("$", r"\$")


def wrapped(label: str, inches: float) -> str:
    """Add line breaks to a label, so that no line is longer than ``inches``."""
    width = max(8, int(inches * CHARACTERS_PER_INCH))
    return "\n".join(textwrap.wrap(label, width, break_on_hyphens=False)) or label


def add_legend(figure: Figure, handles: Sequence[Artist]) -> None:
    """Add a legend below all panels. The height of the figure grows by the height of the legend."""
    if not handles:
        return
    width, height = figure.get_size_inches()
    for handle in handles:
        handle.set_label(wrapped(str(handle.get_label()), width - 0.5))
    lines = [str(handle.get_label()).split("\n") for handle in handles]
    longest = max(len(line) for label in lines for line in label)
    entry_width = longest + 9  # in characters; the line beside the label and the gap to the next column take 9
    columns = max(1, min(len(handles), int(width * CHARACTERS_PER_INCH / entry_width)))
    rows = math.ceil(len(handles) / columns)
    columns = math.ceil(len(handles) / rows)  # so that the last row is about as long as the other rows
    lines_per_row = max(len(label) for label in lines)
    figure.set_size_inches(width, height + 0.05 + (0.135 * lines_per_row + 0.035) * rows)
    figure.legend(handles=list(handles), loc="outside lower center", ncols=columns, fontsize=FONT - 0.5, frameon=False,
                  handlelength=2.6, columnspacing=1.4, labelspacing=0.3, borderpad=0.1)  # fmt: skip


def add_group_legend(figure: Figure, labels: Iterable[str]) -> None:
    """Add a legend of the groups, if there are several."""
    lines = [group_line(index, label) for index, label in enumerate(labels)]
    add_legend(figure, lines if len(lines) > 1 else [])


def format_axes(ax: Axes, *, from_zero: bool = True) -> None:
    """Set a thin frame on the left and below, and few ticks. With ``from_zero``, the x axis starts at 0."""
    ax.spines[["top", "right"]].set_visible(False)
    format_frame(ax)
    ax.tick_params(which="minor", length=1.5, width=0.4, color=GREY)
    ax.grid(axis="y", color="#DDDDDD", linewidth=0.5, zorder=0)
    ax.set_axisbelow(True)
    if from_zero:
        ax.set_xlim(left=0)
    ax.xaxis.set_major_locator(MaxNLocator(5))
    formatter = ScalarFormatter(useMathText=True)
    formatter.set_powerlimits((-3, 5))
    ax.xaxis.set_major_formatter(formatter)
    ax.xaxis.get_offset_text().set_fontsize(FONT - 1)
    if ax.get_yscale() == "linear":
        ax.yaxis.set_major_locator(MaxNLocator(5))
        ax.yaxis.set_minor_locator(AutoMinorLocator(2))


def format_frame(ax: Axes) -> None:
    """Make the frame and the ticks thin."""
    for spine in ax.spines.values():
        spine.set_linewidth(0.6)
        spine.set_color(GREY)
    ax.tick_params(labelsize=FONT - 1, width=0.6, length=2.5, color=GREY)


def save(figure: Figure, folder: Path, name: str) -> None:
    """Write a figure to ``folder / name``. The end of the name, such as ``.png``, determines the format.

    Equal figures give files with equal bytes.

    Raises:
        ConfigError: if the name does not end with one of ``FORMATS``.
        FedsimError: if the file cannot be written.
    """
    kind = name.rpartition(".")[2].lower()
    if kind not in FORMATS:
        raise ConfigError(f"out={name}: must end with .png, .pdf or .svg")
    metadata = {"pdf": {"CreationDate": None}, "svg": {"Date": None}}.get(kind, {})
    # With fonts of type 42, text in the PDF can be searched and edited. Many journals require this.
    with output(folder, name) as draft, matplotlib.rc_context({"pdf.fonttype": 42, "svg.hashsalt": "fedsim"}):
        figure.savefig(draft, format=kind, dpi=300, metadata=metadata)
