"""Reads the user's matplotlib settings. Each one that is changed replaces fedsim's own look."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import matplotlib
import matplotlib.style
from matplotlib.axes import Axes
from matplotlib.font_manager import FontProperties

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError, error_text
from fedsim.runs import print_warning

_FRAME_SETTINGS = ("axes.grid", "axes.spines", "axes.edgecolor", "axes.facecolor", "axes.linewidth", "grid.", "xtick.",
                   "ytick.")  # fmt: skip

_CYCLED = ("color", "linestyle", "marker")


def _settings() -> tuple[Any, Any]:
    return matplotlib.rcParams, matplotlib.rcParamsDefault


def use_style(style: str) -> None:
    """Apply a style of matplotlib or a file with one, for the flag ``--style``. LaTeX stays off.

    Raises:
        ConfigError: if there is no such style.
    """
    names, path = [*matplotlib.style.available, "default"], Path(style).expanduser()
    if style not in names and not path.is_file():
        raise ConfigError(f"style={style}: no such file or style of matplotlib, {suggest(style, names)}")
    try:
        matplotlib.style.use(style if style in names else path)
    except (OSError, ValueError) as error:
        raise ConfigError(f"style={style}: cannot be read as a style of matplotlib ({error_text(error)})") from None
    if is_set("text.usetex"):
        print_warning(f"style={style}: commands do not start LaTeX; for text.usetex, draw the figure in Python")
        matplotlib.rcParams["text.usetex"] = False


def is_set(key: str) -> bool:
    """Return whether a setting of matplotlib differs from its default."""
    present, default = _settings()
    return bool(present[key] != default[key])


def setting(key: str, otherwise: Any) -> Any:
    """Return a setting of matplotlib if the user has changed it."""
    return _settings()[0][key] if is_set(key) else otherwise


def font_size(key: str, otherwise: float) -> float:
    """Return a size such as ``axes.labelsize`` in points, if the user has changed it or ``font.size``."""
    is_own = is_set(key) or is_set("font.size")
    return FontProperties(size=_settings()[0][key]).get_size_in_points() if is_own else otherwise


def magnification() -> float:
    """Return the factor by which new figures grow, so that they have room for fonts of more than 9 points."""
    return max(1.0, *(font_size(key, 0) / 9 for key in ("axes.labelsize", "xtick.labelsize", "legend.fontsize")))


def has_own_frame() -> bool:
    """Return whether the user's style decides on frame, ticks and grid."""
    return any(is_set(key) for key in _settings()[1] if key.startswith(_FRAME_SETTINGS) and "labelsize" not in key)


def own_cycle(ax: Axes | None, count: int) -> list[dict[str, Any]]:
    """Return what the user's property cycle sets for each of the next lines. Without one, the mappings are empty."""
    present, default = _settings()
    if ax is None:
        cycle = list(present["axes.prop_cycle"]) if is_set("axes.prop_cycle") else [{}]
        return [{key: each[key] for key in _CYCLED if key in each} for each in (cycle * count)[:count]]
    # Only a line shows the cycle of axes. Like any other line, it advances the cycle.
    lines = [ax.plot([], [], scalex=False, scaley=False)[0] for _ in range(count)]
    for line in lines:
        line.remove()
    usual = {"color": default["axes.prop_cycle"].by_key()["color"], "linestyle": ["-"], "marker": ["None"]}
    found = {key: [getattr(line, f"get_{key}")() for line in lines] for key in _CYCLED}
    changed = [key for key in _CYCLED if any(repr(each) not in map(repr, usual[key]) for each in found[key])]
    if is_set("axes.prop_cycle"):
        changed.append("color")
    return [{key: found[key][index] for key in changed} for index in range(count)]
