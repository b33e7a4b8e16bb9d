"""Sums up users' names and counts for messages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from fedsim.core.messages.name_lists import LISTED, shortened

WARNING = "warning: "
"""The beginning of a note that was also logged as a warning."""

UNLABELLED = "without a label, first"
"""A part of the note that ``skip_unlabelled`` has left out rows."""


def listed(names: Iterable[Any], limit: int | None = LISTED) -> str:
    """Return the first ``limit`` names on one line, and how many others there are."""
    every = list(names)
    every[:limit] = map(shown, every[:limit])
    return shortened(every, limit)


def shown(value: Any) -> str:
    """Return a user's text for a message: short, on one line, and without characters that control a terminal."""
    text = str(value)
    return "".join(each if each.isprintable() else " " for each in text[:60]) + ("..." if len(text) > 60 else "")


def counted(number: int, noun: str) -> str:
    """Return a number with a noun, such as ``1 row`` or ``1,200 rows``."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
