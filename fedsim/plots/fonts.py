"""Finds a font for texts that matplotlib's default font cannot draw, such as Chinese names, or warns of them."""

from __future__ import annotations

import logging
import re
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import matplotlib
from matplotlib import font_manager
from matplotlib.font_manager import FontProperties

from fedsim.core.errors import warn_once

_MISSING = re.compile(r"Glyph \d+ .*missing from|Font .* does not have a glyph|Matplotlib currently .* natively")
"""Matplotlib's warnings of a missing character, which have no class of their own."""


@contextmanager
def one_font_warning() -> Iterator[None]:
    """Context or decorator for measuring or drawing texts, in which one line replaces a warning for each character."""
    show_other, formulas = warnings.showwarning, logging.getLogger("matplotlib.mathtext")

    def show(message: Warning | str, *details: Any) -> None:
        if not _is_replaced(str(message)):
            show_other(message, *details)

    def keeps(record: logging.LogRecord) -> bool:
        return not _is_replaced(record.getMessage())

    warnings.showwarning = show  # type: ignore[assignment]
    formulas.addFilter(keeps)
    try:
        yield
    finally:
        warnings.showwarning = show_other
        formulas.removeFilter(keeps)


def _is_replaced(message: str) -> bool:
    if found := _MISSING.match(message):
        warn_once(
            "a figure's font lacks characters of a label, which appear as boxes; name an installed font that has them, "
            "such as `font.family: Noto Sans CJK JP`, in a file for fedsim report --style, or in matplotlib.rcParams"
        )
    return bool(found)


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
