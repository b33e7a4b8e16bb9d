"""Puts labels, lists and counts into sentences."""

from __future__ import annotations

from collections.abc import Sequence

__all__: list[str] = []

MOST_NAMES = 4
"""A list with more labels is shortened."""

_QUALIFIERS = {"": "", ">": "more than ", "<": "less than ", "~": "about "}


def _name(label: str) -> str:
    """Return a label, in quotation marks if it could be read as a part of the sentence."""
    return f'"{label}"' if any(each in label for each in (",", ";", " and ", " or ")) else label


def _names(labels: Sequence[str]) -> str:
    names = list(map(_name, labels))
    if len(names) > MOST_NAMES:
        names[MOST_NAMES - 1 :] = [f"{len(names) - MOST_NAMES + 1} others"]
    return _joined(names)


def named_or_counted(labels: Sequence[str]) -> str:
    """Return the labels of all methods if they fit into a line, or else their number."""
    text = _joined(list(map(_name, labels)))
    return text if len(text) <= 80 or len(labels) == 1 else _count(len(labels), "method")


def _opening(subject: str) -> str:
    """Return the subject of a sentence with a capital article. A label stays as it is."""
    return f"T{subject[1:]}" if subject.startswith("the ") else subject


def _joined(texts: Sequence[str]) -> str:
    return f"{', '.join(texts[:-1])} and {texts[-1]}" if len(texts) > 1 else texts[0]


def _count(number: int, noun: str = "seed") -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
