"""The common look of all figures: size, colours, line styles, axes and file formats."""

from __future__ import annotations

import contextlib
import io
import logging
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import matplotlib
import numpy as np
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import AutoMinorLocator, Formatter, LogLocator, MaxNLocator, NullFormatter, ScalarFormatter
from numpy.typing import ArrayLike, NDArray

from fedsim.core.disk.outputs import output
from fedsim.core.errors import ConfigError, one_line
from fedsim.plots.fonts import one_font_warning
from fedsim.plots.layout import FittingLayout
from fedsim.plots.text import artist_label, fitted, literal, wrapped
from fedsim.plots.theme import font_size, has_own_frame, magnification, setting

COLUMN = 3.3
"""Default width of a figure in inches: one column of a paper with two columns."""
NARROWEST_PANEL = 1.8
"""Least width in inches of a panel that stands beside another."""
FONT = 8.5
"""Font size in points."""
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

OwnAxes = Axes | Sequence[Axes] | NDArray[Any] | None
"""The user's axes for each panel of a figure; None for a new figure."""


class _OwnFigure(Figure):
    """A figure that warns once of missing characters, also when the user saves it."""

    draw = one_font_warning()(Figure.draw)
    get_tightbbox = one_font_warning()(Figure.get_tightbbox)
    tight_layout = one_font_warning()(Figure.tight_layout)


class _NotebookFigure(_OwnFigure):
    """A figure that a notebook shows as a picture, even if pyplot has not been used."""

    def _repr_png_(self) -> bytes:
        return as_png(self, dpi=150)


def new_figure(width: float, height: float) -> Figure:
    """Return an empty figure of this size in inches, or larger in proportion if the user's fonts are large.

    It need not be closed, because pyplot does not manage it.
    """
    return _NotebookFigure(figsize=(width * magnification(), height * magnification()), layout=_layout())


def new_panels(shares: Sequence[float], width: float, height: float, shares_y: bool = False) -> list[Axes]:
    """Return the panels of a new figure: side by side with these shares of ``width``, or stacked if it is narrow."""
    if width >= NARROWEST_PANEL * len(shares):
        grid = new_figure(width, height).subplots(1, len(shares), sharey=shares_y, squeeze=False, width_ratios=shares)
    else:
        grid = new_figure(width, height * len(shares)).subplots(len(shares), sharey=shares_y, squeeze=False)
    return list(grid.flat)


def _layout() -> FittingLayout:
    # The padding separates the last tick of a panel from the first tick of the next one.
    return FittingLayout(w_pad=0.05, h_pad=0.04, wspace=0.03)


def prepare_for_colorbars(figure: Figure) -> None:
    """Give a new figure the tight layout. With a colour bar in a constrained one, ``tight_layout`` raises an error."""
    figure.set_layout_engine("tight", pad=0.4)


def axes_for(ax: Axes | None, height: float = 2.3) -> Axes:
    """Return ``ax`` if it is given, and otherwise the axes of a new figure.

    That is one column wide and ``height`` inches high, unless the user has set ``figure.figsize``.
    """
    if ax is not None:
        return own_panels(ax, 1)[0]
    size = setting("figure.figsize", (COLUMN * magnification(), height * magnification()))
    if "ipykernel" in sys.modules and sys.modules["IPython"].get_ipython() is not None:
        from matplotlib import pyplot  # a notebook shows and closes the figures of pyplot at the end of each cell

        dpi = setting("figure.dpi", 150)
        return pyplot.figure(figsize=size, dpi=dpi, layout=_layout(), FigureClass=_OwnFigure).subplots()
    return _NotebookFigure(figsize=size, layout=_layout()).subplots()


def own_panels(ax: Any, count: int) -> list[Axes]:
    """Return the user's axes for a figure with ``count`` panels, given one or a list or an array of them.

    Raises:
        ConfigError: for another number, or for other objects.
    """
    panels = np.ravel(np.array(ax, dtype=object)).tolist()
    if not all(isinstance(each, Axes) for each in panels):
        raise ConfigError(f"ax={one_line(str(ax))[:60]}: must be axes of matplotlib, such as plt.subplots()[1]")
    if len(panels) != count:
        raise ConfigError(f"ax: this figure needs {count} axes, one for each panel, got {len(panels)}")
    return list(panels)


def first_panel(ax: Any) -> Axes | None:
    """Return the first of the user's axes; None without any."""
    return next((each for each in np.ravel(np.array(ax, dtype=object)) if isinstance(each, Axes)), None)


def figure_of(ax: Axes) -> Figure:
    """Return the figure that contains ``ax``."""
    figure = ax.figure.figure  # the first may be a subfigure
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


def axis_label(ax: Axes, text: str, is_new: bool) -> str:
    """Return a long label for the x axis, with line breaks if the panel is too narrow for it."""
    inches = figure_of(ax).get_figwidth() - 0.2 if is_new else 1.1 * ax.bbox.width / figure_of(ax).dpi
    return fitted(literal(text), 72 * inches, label_size())


def set_label(axis: Axis, text: str, inches: float) -> None:
    """Label an axis in at most two lines of about this length. A longer text gets longer lines in a smaller font."""
    room = inches
    while (lines := "\n".join(wrapped(line, room) for line in text.split("\n", 1))).count("\n") > 1:
        room *= 1.05
    axis.set_label_text(lines, fontsize=label_size() * max(0.7, inches / room))


def label_size() -> float:
    """Return the size of the labels of axes in points."""
    return font_size("axes.labelsize", FONT)


def title_size() -> float:
    """Return the size of the titles of panels in points."""
    return font_size("axes.titlesize", FONT)


def tick_size(axis: str = "y") -> float:
    """Return the size of the labels of ticks in points."""
    return font_size(f"{axis}tick.labelsize", FONT - 1)


def ink(default: str = GREY) -> Any:
    """Return the colour of notes and secondary marks, which a dark style must be able to change."""
    return setting("text.color", default)


def format_axes(ax: Axes, *, from_zero: bool = True) -> None:
    """Set a thin frame on the left and below, and few ticks. With ``from_zero``, the x axis starts at 0."""
    format_frame(ax)
    ax.tick_params(which="minor", labelsize=tick_size() - 1)
    if not has_own_frame():
        is_twin = str(ax.yaxis.get_label_position()) == "right"
        ax.spines[["top", "left" if is_twin else "right"]].set_visible(False)
        ax.tick_params(which="minor", length=1.5, width=0.4, color=GREY)
        if not is_twin:  # its grid would cover the lines of the original
            ax.grid(axis="y", color="#DDDDDD", linewidth=0.5, zorder=0)
        ax.set_axisbelow(True)
    if ax.get_xscale() == "linear":
        if from_zero and ax.get_autoscalex_on():
            ax.set_xlim(left=0, auto=None)
        ax.xaxis.set_major_locator(MaxNLocator("auto", steps=ROUND_STEPS, min_n_ticks=3))
        formatter = ScalarFormatter(useMathText=True)
        formatter.set_powerlimits((-3, 4))
        ax.xaxis.set_major_formatter(formatter)
        ax.xaxis.get_offset_text().set_fontsize(tick_size("x"))
    if ax.get_yscale() == "linear":
        ax.yaxis.set_major_locator(MaxNLocator("auto", steps=ROUND_STEPS, min_n_ticks=3))
        if not has_own_frame():
            ax.yaxis.set_minor_locator(AutoMinorLocator(2))


class _PercentTicks(Formatter):
    def __call__(self, x: float, pos: int | None = None) -> str:
        return self.fix_minus(f"{round(100 * x, 10) + 0:g}")


def percent_ticks(axis: Axis, label: str, values: Iterable[ArrayLike]) -> None:
    """Write the ticks in percent if the user's label has ``%``, unless values above 1 are in percent already."""
    if "%" in label and not any((np.asarray(each, dtype=float) > 1).any() for each in values):
        axis.set_major_formatter(_PercentTicks())
        axis.set_minor_formatter(NullFormatter())


def has_percent_ticks(axis: Axis) -> bool:
    """Return whether :func:`percent_ticks` has changed an axis."""
    return isinstance(axis.get_major_formatter(), _PercentTicks)


def propose_ylim(ax: Axes, low: float | None, high: float | None) -> None:
    """Set the limits of the y axis unless the user has set them. A later line or scale still adjusts them."""
    if ax.get_autoscaley_on():
        ax.set_ylim(low, high, auto=None)


def share_y(panels: Sequence[Axes], link: bool) -> None:
    """Give finished panels with the same scale a y range that covers each. With ``link``, later changes reach all."""
    for scale in {panel.get_yscale() for panel in panels}:
        alike = [panel for panel in panels if panel.get_yscale() == scale]
        if len(alike) == 1:
            continue
        ends = [end for panel in alike for end in panel.get_ylim()]
        in_percent = all(has_percent_ticks(panel.yaxis) for panel in alike)
        for panel in alike:
            if link and panel is not alike[0]:
                panel.sharey(alike[0])
            if scale == "log":  # resets the ticks, which may be those of a narrow range
                panel.set_yscale("log", nonpositive="mask")
            panel.set_ylim(min(ends), max(ends), auto=None)
            format_logarithmic_ticks(panel)
            if in_percent:
                percent_ticks(panel.yaxis, "%", ())


def shown_y(ax: Axes) -> tuple[float, ...]:
    """Return the ends of the y axis, and then those of the data in all panels that share it; nothing without data."""
    ends = [end for each in ax.get_shared_y_axes().get_siblings(ax) for end in each.dataLim.intervaly]
    finite = [float(end) for end in ends if np.isfinite(end)]
    return (*sorted(ax.get_ylim()), min(finite), max(finite)) if finite else ()


def keep_in_view(ax: Axes, earlier: Sequence[float]) -> None:
    """Widen the y axis to the data that it showed ``earlier``, which is a result of :func:`shown_y`.

    The earlier range may be mostly empty: after ``axhline``, it is still matplotlib's initial one, from 0 to 1.
    """
    if not earlier:
        return
    scale, limits = ax.yaxis.get_transform(), list(ax.get_ylim())
    view, data = np.array(earlier[:2]), np.array(earlier[2:])
    if ax.get_yscale() == "log":
        rounding = 1e-15 * np.ptp(view) if view[0] <= 0 else 0  # matplotlib stores axhline(0) with such an error
        view[view <= 0] = np.nan
        data[data <= rounding] = np.nan
    low, high, bottom, top, least, most = scale.transform(np.array([*limits, *view, *data]))
    if np.isnan(most):
        return
    margin = 0.05 * (np.fmax(high, np.fmin(top, most)) - np.fmin(low, np.fmax(bottom, least)))
    ends = scale.inverted().transform(np.array([np.fmax(bottom, least - margin), np.fmin(top, most + margin)]))
    propose_ylim(ax, np.fmin(limits[0], ends[0]), np.fmax(limits[1], ends[1]))


def format_logarithmic_ticks(ax: Axes) -> None:
    """Label logarithmic axes that span few decades with plain numbers. The default labels would overlap there."""
    for axis in (ax.xaxis, ax.yaxis):
        low, high = sorted(axis.get_view_interval())
        if axis.get_scale() == "log" and high < 200 * low:
            axis.set_major_locator(LogLocator(subs=(1, 2, 5) if high > 6 * low else (1, 2, 3, 5, 7), numticks=99))
            axis.set_major_formatter("{x:g}")
            axis.set_minor_formatter(NullFormatter())


def format_frame(ax: Axes) -> None:
    """Make the frame and the ticks thin, unless the user has a style for them."""
    for axis in ("x", "y"):
        ax.tick_params(axis, labelsize=tick_size(axis))
    if has_own_frame():
        return
    for spine in ax.spines.values():
        spine.set_linewidth(0.6)
        spine.set_color(GREY)
    ax.tick_params(width=0.6, length=2.5, color=GREY)


def as_png(figure: Figure, dpi: int = 200) -> bytes:
    """Return the content of a PNG file of a figure."""
    stream = io.BytesIO()
    figure.savefig(stream, format="png", dpi=dpi)
    return stream.getvalue()


@one_font_warning()
def titled(figure: Figure, *texts: str) -> Figure:
    """Return a figure with each text that is not empty above it. It grows by their height."""
    width, height = figure.get_size_inches()
    if lines := [fitted(literal(each), 72 * (width - 0.3), title_size()) for each in texts if each]:
        text = figure.suptitle("\n".join(lines), fontsize=title_size())
        figure.set_size_inches(width, height + text.get_window_extent().height / figure.dpi + 0.08)
    return figure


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
    fonts = matplotlib.rc_context({"pdf.fonttype": 42, "svg.hashsalt": "fedsim"})
    with output(folder, name) as draft, fonts, _without_font_log():
        figure.savefig(draft, format=kind, dpi=setting("savefig.dpi", 300), metadata=metadata)


@contextlib.contextmanager
def _without_font_log() -> Iterator[None]:
    """fontTools logs a hundred lines for each PDF at the level INFO, which every Hydra program shows."""
    logger = logging.getLogger("fontTools")
    level = logger.level
    logger.setLevel(max(level, logging.WARNING))
    try:
        yield
    finally:
        logger.setLevel(level)
