"""Reads the user's choices by method: colours, line styles, markers, labels and order."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import matplotlib
import numpy as np
from matplotlib.colors import Colormap, ListedColormap, is_color_like
from matplotlib.lines import Line2D
from matplotlib.markers import MarkerStyle
from matplotlib.text import Text
from matplotlib.textpath import text_to_path

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.plots.fonts import one_font_warning

Names = Mapping[str, Sequence[str]]
"""For each group's label, the names by which the user may refer to it. Earlier names are more specific."""

_VALUES: dict[str, tuple[Callable[[Any], object], str]] = {
    "colors": (matplotlib.colors.to_rgba, "a colour, such as 'tab:red' or '#0072B2'"),
    "linestyles": (lambda each: Line2D([], [], linestyle=each), "a line style, such as '--' or (0, (4, 2))"),
    "markers": (MarkerStyle, "a marker, such as 'o', or '' for none"),
}


def by_method(option: str, given: Any, names: Names, compared: Sequence[str]) -> dict[str, Any]:
    """Return the values of ``colors``, ``linestyles`` or ``markers`` by label, for the groups that have one.

    ``names`` are in the order of the figure. ``compared`` are the labels other than those of references.

    Raises:
        ConfigError: for an unknown name, a wrong value, or a list that is too short.
    """
    check, kind = _VALUES[option]
    if given is None or (given is True and option != "colors"):
        return {}
    if given is False and option != "colors":  # as in seaborn
        given = "" if option == "markers" else "-"
    if option == "colors" and isinstance(given, str | Colormap):
        given = _palette(given, len(compared))
    if isinstance(given, Mapping) or hasattr(given, "to_dict"):
        values = {label: given[key] for label, key in _matches(option, given.keys(), names).items()}
    elif isinstance(given, str) or not isinstance(given, Iterable) or _is_one(given, check):
        values = dict.fromkeys(compared, given)
    else:
        given = list(given)
        if len(given) < len(compared):
            raise ConfigError(f"{option}: has {len(given)} values; give one for each of {', '.join(compared)}")
        values = dict(zip(names if len(given) == len(names) else compared, given, strict=False))
    for label, value in values.items():
        if not _is_valid(value, check):
            raise ConfigError(f"{option}: {value!r} for {label} must be {kind}")
    return values


def _is_one(given: Any, check: Callable[[Any], object]) -> bool:
    """Return whether a tuple is a single value, such as a colour (1, 0, 0), and not one for each method."""
    return isinstance(given, tuple) and bool(given) and isinstance(given[0], int | float) and _is_valid(given, check)


def _is_valid(value: Any, check: Callable[[Any], object]) -> bool:
    try:
        check(value)
    except (TypeError, ValueError, LookupError):
        return False
    return value is not None


def _palette(name: str | Colormap, count: int) -> list[Any]:
    """Return the colours of a colormap, of a palette of seaborn, or one colour for all."""
    if isinstance(name, Colormap) or name in matplotlib.colormaps:
        scale = matplotlib.colormaps.get_cmap(name)
        if isinstance(scale, ListedColormap) and scale.N <= 20:
            return [scale(index % scale.N) for index in range(count)]
        return [scale(share) for share in np.linspace(0, 1, count + 2)[1:-1]]  # an end may be white
    if name in matplotlib.color_sequences:
        return list(matplotlib.color_sequences[name] * count)[:count]
    if is_color_like(name):
        return [name] * count
    with contextlib.suppress(ImportError, ValueError):
        import seaborn

        return list(seaborn.color_palette(name, count))
    raise ConfigError(f"colors={name}: must be a colour or a colormap, such as tab:red, tab10 or viridis")


@one_font_warning()
def own_labels(given: Any, names: Names) -> dict[str, str]:
    """Return the texts of the option ``labels`` by label. Variants of a renamed strategy keep their settings.

    Raises:
        ConfigError: for an unknown name, a wrong number of texts, or a formula that matplotlib cannot draw.
    """
    if given is None:
        return {}
    if isinstance(given, Mapping):
        texts = {label: given[key] for label, key in _matches("labels", given, names).items()}
    elif isinstance(given, str) or not isinstance(given, Iterable) or len(given := list(given)) != len(names):
        raise ConfigError(f"labels={given}: must be a mapping, or a list with a text for each of {', '.join(names)}")
    else:
        texts = dict(zip(names, given, strict=True))
    for label, text in texts.items():
        if not isinstance(text, str) or not text.strip():
            raise ConfigError(f"labels: {text!r} for {label} must be a text")
        probe = Text(text=text)
        if matplotlib.cbook.is_math_text(text) and probe.get_parse_math() and not probe.get_usetex():
            try:
                for line in text.split("\n"):
                    text_to_path.get_text_width_height_descent(line, probe.get_fontproperties(), True)
            except ValueError:
                raise ConfigError(f"labels: {text} for {label} is no formula; write a dollar sign as \\$") from None
    return texts


def in_order(given: Any, names: Names) -> list[str]:
    """Return the labels of the groups that the option ``order`` names, in its order; all labels without it."""
    if given is None:
        return list(names)
    if isinstance(given, str) or not isinstance(given, Iterable) or not (keys := list(given)):
        raise ConfigError(f"order={given}: must be a list of methods, such as {list(names)[::-1][:2]}")
    found = _matches("order", keys, names)
    return sorted(found, key=lambda label: keys.index(found[label]))


def _matches(option: str, keys: Iterable[Any], names: Names) -> dict[str, Any]:
    """Return the key that names each group, for the groups that have one.

    Other keys are allowed if every group has one, as in seaborn, so that all panels of a paper can share one mapping.
    """
    given = {str(key): key for key in keys}
    found = {label: [given[name] for name in own if name in given] for label, own in names.items()}
    known = {name for own in names.values() for name in own}
    if not all(found.values()) and (unknown := [key for key in given if key not in known]):
        raise ConfigError(f"{option}: {unknown[0]} is no method of this figure, {suggest(unknown[0], known)}")
    return {label: own[0] for label, own in found.items() if own}
