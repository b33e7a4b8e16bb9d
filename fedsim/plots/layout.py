"""The layout of fedsim's own figures. Matplotlib's makes room for the height of a label, but not for its length."""

from __future__ import annotations

from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.layout_engine import ConstrainedLayoutEngine
from matplotlib.text import Text
from typing_extensions import override

from fedsim.plots.fonts import one_font_warning
from fedsim.plots.text import fitted, text_width

OVERHANG = 0.25
"""Inches by which a label may exceed each end of its panel."""


class FittingLayout(ConstrainedLayoutEngine):
    """A constrained layout that breaks the titles and labels that would leave the figure or reach a neighbour."""

    @override
    @one_font_warning()
    def execute(self, fig: Figure) -> Any:
        result = super().execute(fig)
        labels = [
            (ax, text, direction)
            for ax in fig.axes
            for text, direction in ((ax.title, 0), (ax.xaxis.label, 0), (ax.yaxis.label, 1))
            if text.get_text()
        ]
        for _ in range(3):  # further lines make the panels smaller
            if not sum(_fit(fig, *each) for each in labels):
                break
            result = super().execute(fig)
        return result


def _fit(figure: Figure, ax: Axes, text: Text, direction: int) -> bool:
    """Shorten the lines of a centred text along x (0) or y (1) if necessary, and return whether it was."""
    centre = ax.bbox.get_points()[:, direction].mean()
    room = 2 * min(centre, figure.bbox.size[direction] - centre)
    if len(figure.axes) > 1:
        room = min(room, ax.bbox.size[direction] + 2 * OVERHANG * figure.dpi)
    if text.get_window_extent().size[direction] <= room:
        return False
    points, size = 0.95 * 72 * room / figure.dpi, float(text.get_fontsize())
    text.set_text(fitted(text.get_text(), points, size))
    text.set_fontsize(size * min(1.0, points / text_width(text.get_text(), size)))  # for a single long word
    return True
