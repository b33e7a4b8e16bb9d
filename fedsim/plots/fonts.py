"""Finds an installed font for texts that matplotlib's default font cannot draw, such as Chinese names."""

from __future__ import annotations

import re
from functools import cache

import matplotlib
from matplotlib import font_manager
from matplotlib.font_manager import FontProperties

__all__: list[str] = []


def families_for(text: str) -> list[str] | None:
    """Return font families that together have all characters of a text, the default ones first; None without any."""
    families = list(matplotlib.rcParams["font.family"])
    missing = {ord(each) for each in text if not each.isascii() and each.isprintable()}
    if missing:
        for family in families:
            missing -= _characters(family)
    if not missing:
        return families
    # "Last Resort" has a box for each character.
    names = {each.name for each in font_manager.fontManager.ttflist if not re.search("last ?resort", each.name, re.I)}
    return next(([*families, name] for name in sorted(names) if missing <= _characters(name)), None)


@cache
def _characters(family: str) -> frozenset[int]:
    try:
        font = font_manager.get_font(font_manager.findfont(FontProperties(family=[family])))
        return frozenset(font.get_charmap() if font.scalable else ())
    except (OSError, RuntimeError):  # matplotlib's list of fonts may name a file that is gone
        return frozenset()
