"""The line of each group: its colour and marker, which depend on the method only, its dashes and its label."""

from __future__ import annotations

import zlib
from collections import Counter

from matplotlib.lines import Line2D

from fedsim.plots.names import method_of, shown_label
from fedsim.plots.style import COLOURS, DASHES, artist_label
from fedsim.runs.grouping.groups import Groups
from fedsim.runs.reference import REFERENCES, is_reference, reference_of

METHOD_STYLES = {
    "fedavg": (COLOURS[0], "o"),
    "fedbuff": (COLOURS[1], "s"),
    "fedau": (COLOURS[2], "^"),
    "scaffold_m": (COLOURS[3], "D"),
    "fedcompass": (COLOURS[4], "v"),
    "afa_cd": (COLOURS[5], "P"),
    "fedadmm": ("#882255", "X"),
    "dfedsam_mgs": ("#999933", "<"),
    "afa_cs": ("#332288", ">"),
    "fedasync": ("#8E5BE8", "p"),
    "fedprox": ("#8C510A", "h"),
    "scaffold": ("#E7298A", "d"),
    "fedadam": ("#115522", "*"),
    "dfedavg": ("#17BEBB", "H"),
}
"""Colours and markers of the methods that are compared most often. Other methods get a combination of these."""

REFERENCE_STYLES = dict(zip(REFERENCES, [("#000000", (5.0, 2.0)), ("#666666", (1.2, 1.5))], strict=True))
"""Colours and dashes of the lines of ``centralized`` and ``local``, by class."""


def method_style(method: str) -> tuple[str, str]:
    """Return the colour and the marker of a method, given its choice in the group ``strategy``."""
    if method in METHOD_STYLES:
        return METHOD_STYLES[method]
    colours, markers = zip(*METHOD_STYLES.values(), strict=True)
    turn, colour = divmod(zlib.crc32(method.encode(errors="replace")), len(colours))
    # The offset is never 0, so the combination is none of those in the table.
    return colours[colour], markers[(colour + 1 + turn % (len(markers) - 1)) % len(markers)]


def group_lines(groups: Groups) -> dict[str, Line2D]:
    """Return a line without points for each group, by label.

    Groups with the same colour differ in their dashes. If all groups have the same method, as in a sweep of its
    learning rate, the first one has the method's colour, and the others have other colours.
    """
    methods = {label: method_of(runs[0]) for label, runs in groups.items()}
    compared = [label for label, runs in groups.items() if not is_reference(runs[0])]
    styles = [method_style(methods[label]) for label in compared]
    if len({methods[label] for label in compared}) == 1:
        palette = [styles[0], *(each for each in METHOD_STYLES.values() if each[0] != styles[0][0])]
        styles = [palette[index % len(palette)] for index in range(len(compared))]
    style_of = dict(zip(compared, styles, strict=True))
    uses: Counter[str] = Counter()
    lines = {}
    for label, runs in groups.items():
        if label in style_of:
            colour, marker = style_of[label]
            dashes = DASHES[uses[colour] % len(DASHES)]
        else:
            (colour, dashes), marker = REFERENCE_STYLES[str(reference_of(runs[0]))], "none"
            dashes = (*dashes, *(1, 1.5) * uses[colour])
        uses[colour] += 1
        lines[label] = Line2D(
            [], [], label=artist_label(shown_label(label, runs)), color=colour,
            linestyle=(0, dashes) if dashes else "-",
            linewidth=1.1 if label in style_of else 0.9, dash_capstyle="butt", zorder=3,
            marker=marker if 1 < len(compared) <= 2 * len(METHOD_STYLES) else "none",
            markersize=5 if marker in "PX*<>^vp" else 4, markeredgecolor="white", markeredgewidth=0.3,
        )  # fmt: skip
    return lines
