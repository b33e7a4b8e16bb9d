"""Sums up users' names and counts for messages about data."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

WARNING = "warning: "
"""The beginning of a note that was also logged as a warning."""

LISTED = 8
"""Number of names after which a list in a message is cut short."""

UNLABELLED = "without a label, first"
"""A part of the note that ``skip_unlabelled`` has left out rows."""


def listed(names: Iterable[Any], limit: int | None = LISTED) -> str:
    """Return the first ``limit`` names on one line, and how many others there are."""
    every = list(names)
    first = ", ".join(map(shown, every[:limit]))
    return first if limit is None or len(every) <= limit else f"{first} and {len(every) - limit:,} more"


def shown(value: Any) -> str:
    """Return a user's text for a message: short, on one line, and without characters that control a terminal."""
    text = str(value)
    return "".join(each if each.isprintable() else " " for each in text[:60]) + ("..." if len(text) > 60 else "")


def counted(number: int, noun: str) -> str:
    """Return a number with a noun, such as ``1 row`` or ``1,200 rows``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
