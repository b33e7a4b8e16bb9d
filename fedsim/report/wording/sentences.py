"""Puts labels, lists and counts into sentences."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.core.messages.name_lists import joined
from fedsim.data.summary import counted
from fedsim.runs.grouping.cases import Case

MOST_NAMES = 4
"""A list with more labels is shortened."""

QUALIFIERS = {"": "", ">": "more than ", "<": "less than ", "~": "about "}


def named(label: str) -> str:
    """Return a label, in quotation marks if it could be read as a part of the sentence."""
    return f'"{label}"' if any(each in label for each in (",", ";", " and ", " or ")) else label


def named_few(labels: Sequence[str], limit: int | None = MOST_NAMES) -> str:
    """Return labels for a sentence, such as ``A, B and C``."""
    return joined(list(map(named, labels)), limit)


def named_or_counted(labels: Sequence[str]) -> str:
    """Return the labels of all methods if they fit into a line, or else their number."""
    text = named_few(labels, None)
    return text if len(text) <= 80 or len(labels) == 1 else counted(len(labels), "method")


def in_cases(found: Sequence[Case], cases: int) -> str:
    """Return ``in`` some scenarios, or ``with`` some values of the varied setting."""
    if len(found) == cases > 1:
        return "in both cases" if cases == 2 else f"in all {cases} cases"
    names = named_few([each.shown_label for each in found])
    if len(names) > 40:
        return f"in {counted(len(found), 'case')}"
    return f"in {names}" if found[0].scenario else f"with {names}"


def as_subject(subject: str) -> str:
    """Return the subject of a sentence with a capital article. A label stays as it is."""
    return f"T{subject[1:]}" if subject.startswith("the ") else subject
