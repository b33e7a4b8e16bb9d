"""Writes lists of names for messages and reports."""

from __future__ import annotations

from collections.abc import Sequence

LISTED = 8
"""Number of names after which a list is cut short by default."""


def shortened(names: Sequence[object], limit: int | None = LISTED, separator: str = ", ") -> str:
    """Return the first ``limit`` names and the number of the others: ``a, b, c``, or ``a, b and 3 more``."""
    text = separator.join(map(str, names[:limit]))
    if limit is not None and len(names) > limit:
        text += f" and {len(names) - limit:,} more"
    return text


def joined(names: Sequence[object], limit: int | None = None) -> str:
    """Return names for a sentence: ``a, b and c``. More than ``limit`` are :func:`shortened`."""
    if len(names) < 2 or (limit is not None and len(names) > limit):
        return shortened(names, limit)
    return f"{shortened(names[:-1], None)} and {names[-1]}"
