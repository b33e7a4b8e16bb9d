"""Prepares texts for matplotlib: escapes those from data, and breaks lines."""

from __future__ import annotations

import re
import textwrap
from functools import lru_cache

import matplotlib
from matplotlib.font_manager import FontProperties
from matplotlib.textpath import text_to_path

from fedsim.plots.fonts import one_font_warning

CHARACTERS_PER_INCH = 17.5
"""Number of characters of a legend that fit into an inch."""
ZERO_WIDTH_SPACE = "\u200b"

_FORMULA = re.compile(r"(?<!\\)\$.*?(?<!\\)\$")
_TEX = {
    "ő": r"\H{o}",
    **{each: f"\\{each}" for each in "$&#_%{}"},
    **{each: f"\\text{name}{{}}" for each, name in
       {"\\": "backslash", "^": "asciicircum", "~": "asciitilde", "<": "less", ">": "greater", "|": "bar"}.items()},
    **{each: f"\\ensuremath{{{code}}}" for each, code in
       {"±": r"\pm", "\u00d7": r"\times", "\u2212": "-", "≈": r"\approx", "∞": r"\infty", "…": r"\ldots"}.items()},
}  # fmt: skip


def literal(label: str) -> str:
    """Return a text that matplotlib shows as it is: a dollar sign starts no formula, and LaTeX finds no command."""
    if matplotlib.rcParams["text.usetex"]:  # LaTeX stops at a character that its fonts lack
        return "".join(_TEX.get(each, each if ord(each) < 0x100 else f"[U+{ord(each):04X}]") for each in label)
    return label.replace("$", r"\$") if matplotlib.rcParams["text.parse_math"] else label


def artist_label(label: str) -> str:
    """Return a label that matplotlib shows as it is, also in a legend."""
    return for_legend(literal(label))


def for_legend(text: str) -> str:
    """Return the label of an artist. Legends leave out those that begin with an underscore."""
    return (ZERO_WIDTH_SPACE if text.startswith("_") else "") + text


def wrapped(label: str, inches: float) -> str:
    """Add line breaks to a label, so that no line is longer than ``inches``. Formulas and escapes stay whole."""
    width, is_plain = max(8, int(inches * CHARACTERS_PER_INCH)), "$" not in label and "\\" not in label
    lines = textwrap.wrap(_joined(label), width, break_on_hyphens=False, break_long_words=is_plain)
    return "\n".join(lines).replace("\0", " ") or label


def fitted(text: str, points: float, size: float) -> str:
    """Add line breaks between words, so that lines in a font of this size are at most ``points`` wide."""
    lines: list[str] = []
    for word in (each.replace("\0", " ") for each in _joined(text).split()):
        if lines and text_width(f"{lines[-1]} {word}", size) <= points:
            lines[-1] += f" {word}"
        else:
            lines.append(word)
    return "\n".join(lines)


def text_width(text: str, size: float) -> float:
    """Return the width of a text in points. That of a formula is an estimate."""
    font = FontProperties(size=size)
    return max(_line_width(re.sub(r"\\[a-zA-Z]+", "x", line).replace("\\", ""), font) for line in text.split("\n"))


@lru_cache(maxsize=1024)
@one_font_warning()
def _line_width(line: str, font: FontProperties) -> float:
    return float(text_to_path.get_text_width_height_descent(line, font, False)[0])


def _joined(text: str) -> str:
    return _FORMULA.sub(lambda formula: formula[0].replace(" ", "\0"), text)
