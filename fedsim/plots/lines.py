"""The line of each group: its colour and marker, which depend on the method only, its dashes and its label."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Sequence
from typing import Any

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

_OWN_COLOURS = ("#B2182B", "#222222", "#7A0177", "#006D77")
_OWN_MARKERS = (
    (4, 1, 0), [(-1, -1), (1, -1), (-1, 1), (1, 1), (-1, -1)], [(-1, -1), (-1, 1), (1, -1), (1, 1), (-1, -1)], (6, 1, 0)
)  # fmt: skip
"""Two stars, an hourglass and a bow tie. These colours and markers are reserved for the user's strategies."""

_FILLS = ("full", "none", "left", "bottom", "right", "top")
"""Further groups of a method differ in the filling of their markers, because some figures have no lines."""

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


def _styles(methods: Sequence[tuple[str, bool]]) -> dict[tuple[str, bool], tuple[str, Any]]:
    """Return colour and marker by the name of a method and whether it is the user's. Both differ between methods.

    A method that is not in ``METHOD_STYLES`` gives way if another one has its colour or its marker.
    """
    styles: dict[tuple[str, bool], tuple[str, Any]] = {}
    table_colours, table_markers = zip(*METHOD_STYLES.values(), strict=True)
    for name, is_own in sorted(set(methods), key=lambda each: (each[1], each[0] not in METHOD_STYLES, each[0])):
        colour, marker = method_style(name)
        colours = _OWN_COLOURS if is_own else (colour,)
        markers: Sequence[Any] = _OWN_MARKERS if is_own else (marker,)
        used_colours, used_markers = ([each[index] for each in styles.values()] for index in (0, 1))
        styles[name, is_own] = (
            next((each for each in (*colours, *table_colours[::-1]) if each not in used_colours), colour),
            next((each for each in (*markers, *table_markers[::-1]) if each not in used_markers), marker),
        )
    return styles


def group_lines(groups: Groups) -> dict[str, Line2D]:
    """Return a line without points for each group, by label.

    Groups with the same colour differ in their dashes. If all groups have the same method, as in a sweep of its
    learning rate, the first one has the method's colour, and the others have other colours.
    """
    classes = {label: str(runs[0].setting("strategy._target_") or "fedsim.") for label, runs in groups.items()}
    methods = {
        label: (method_of(runs[0]), False) if classes[label].startswith("fedsim.") else (classes[label], True)
        for label, runs in groups.items()
    }
    compared = [label for label, runs in groups.items() if not is_reference(runs[0])]
    by_method = _styles([methods[label] for label in compared])
    styles = [by_method[methods[label]] for label in compared]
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
        fill: Any = _FILLS[uses[colour] % len(_FILLS)]
        uses[colour] += 1
        lines[label] = Line2D(
            [], [], label=artist_label(shown_label(label, runs)), color=colour,
            linestyle=(0, dashes) if dashes else "-",
            linewidth=1.1 if label in style_of else 0.9, dash_capstyle="butt", zorder=3,
            marker=marker if 1 < len(compared) <= 2 * len(METHOD_STYLES) else "none",
            markersize=_marker_size(marker), fillstyle=fill, markerfacecoloralt="white",
            markeredgecolor="white" if fill == "full" else colour, markeredgewidth=0.3 if fill == "full" else 0.7,
        )  # fmt: skip
    return lines


def _marker_size(marker: Any) -> float:
    """Return the size in points with which a marker looks as large as the others."""
    return 7.5 if isinstance(marker, tuple) else 5 if isinstance(marker, list) or marker in "PX*<>^vp" else 4
