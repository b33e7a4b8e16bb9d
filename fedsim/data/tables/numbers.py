"""Converts columns of text to numbers, with decimal points or commas and separators of thousands."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from fedsim.data.tables.settings import MISSING

GAPS = [*MISSING, "?", "-", "--", "\N{EN DASH}", "\N{EM DASH}", ".", "..", "na", "n.a.", "N.A.", "NAN", "NaT", r"\N"]
"""Missing values among numbers or dates. Among other texts, ``?`` may be a category."""

_BLANK = "[ '\N{RIGHT SINGLE QUOTATION MARK}\N{NO-BREAK SPACE}\N{NARROW NO-BREAK SPACE}\N{THIN SPACE}]"
_MINUS = "\N{MINUS SIGN}"
_PATTERNS = {
    mark: rf"^[-+{_MINUS}]?((\d+|[1-9]\d?\d?(([{other}]\d\d\d)+|({_BLANK}\d\d\d)+))([{mark}]\d*)?|[{mark}]\d+)"
    r"([eE][-+]?\d+)?$"
    for mark, other in ((".", ","), (",", "."))
}
"""What a number looks like, by its decimal mark."""

FEW = 10
"""A column with more different numbers than this holds measurements, and no categories."""

SAMPLE = 1000
"""Number of cells that are tried before a whole column is."""


def without(texts: Any, markers: Iterable[str]) -> Any:
    """Return an array of pyarrow in which the texts ``markers`` are null."""
    is_marker = pc.is_in(texts, pa.array(list(markers), texts.type))
    return pc.if_else(is_marker, None, texts) if pc.any(is_marker).as_py() else texts


def is_number(texts: Any) -> NDArray[np.bool_]:
    """Return for each text whether it is a number with either decimal mark."""
    found = pc.or_(*(pc.match_substring_regex(texts, each) for each in _PATTERNS.values()))
    return np.asarray(found.fill_null(False))


def decimal_marks(texts: Any) -> list[str]:
    """Return the decimal marks with which all texts are numbers: both for ``12`` and ``1,234``, none for ``red``."""
    return [mark for mark, each in _PATTERNS.items() if _all_match(texts, each)]


def shown_marks(columns: Iterable[Any]) -> set[str]:
    """Return the decimal marks of those columns whose first cells allow only one."""
    marks = (decimal_marks(without(each[:SAMPLE], GAPS)) for each in columns)
    return {each[0] for each in marks if len(each) == 1}


def as_numbers(texts: Any, decimal: str | None = None) -> NDArray[Any] | None:
    """Convert texts to int64, or to float64 with NaN for missing values.

    Args:
        texts: an array of pyarrow, without spaces around the texts.
        decimal: the decimal mark for a column that does not show it; None reads ``1.234`` with a decimal point, and
            does not read ``1,234``.

    Returns:
        None if a text is no number, or is ambiguous.
    """
    texts = without(texts, GAPS)
    if decimal != "," and _cast(texts[:SAMPLE]) is not None and (plain := _cast(texts)) is not None:
        return plain
    marks = decimal_marks(texts[:SAMPLE]) and decimal_marks(texts)
    if not marks or (len(marks) == 2 and decimal is None and has(texts, ",")):
        return None
    mark = marks[0] if len(marks) == 1 else decimal or "."
    digits = pc.replace_substring_regex(texts, rf"^\+|{_BLANK}|[{',.'.replace(mark, '')}]", "")
    return _cast(pc.replace_substring(pc.replace_substring(digits, mark, "."), _MINUS, "-"))


def has(texts: Any, pattern: str) -> bool:
    """Return whether a regular expression occurs in one of the texts."""
    return bool(pc.any(pc.match_substring_regex(texts, pattern)).as_py())


def _all_match(texts: Any, pattern: str) -> bool:
    return bool(pc.all(pc.match_substring_regex(texts, pattern), min_count=0).as_py())


def _cast(texts: Any) -> NDArray[Any] | None:
    """Convert numbers as Python writes them; None for other texts, and for whole numbers beyond int64."""
    try:
        numbers = pc.cast(texts, pa.float64())
        is_whole = not texts.null_count and pc.all(pc.equal(pc.floor(numbers), numbers)).as_py()
        if is_whole and _all_match(texts, r"^[-+]?\d+$"):
            numbers = pc.cast(pc.utf8_ltrim(texts, "+"), pa.int64())
    except pa.ArrowInvalid:
        return None
    return np.array(numbers)  # a copy, so that pyarrow can return all its memory to the system
