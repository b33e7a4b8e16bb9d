"""Groups the warnings of reports and studies by their topic, so that each kind is shown once."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Self

AT_EDGE = "at the edge of the grid"
"""The topic of the warnings that a tuned value is the smallest or the largest of those tried."""


class Warned(str):
    """The text of a warning that may recur for other methods or cases. Users get plain texts, which they can store.

    Attributes:
        topic: what all warnings of its kind are about; default: the text, so that it is the only one of its kind.
        place: what tells it from the others, such as its method and its numbers; default: the text.
        severity: a number that is largest for the worst warning of the kind, which a summary shows.
    """

    topic: str
    place: str
    severity: float

    def __new__(cls, text: str, topic: str = "", place: str = "", severity: float = 0.0) -> Self:
        """Return the warning. A text that is one already keeps its attributes."""
        line = super().__new__(cls, text)
        line.topic = topic or getattr(text, "topic", str(text))
        line.place = place or getattr(text, "place", str(text))
        line.severity = severity or getattr(text, "severity", 0.0)
        return line


class WithTopics(partial[None]):
    """One of fedsim's own ``warn`` functions, which gets each warning with its topic."""


def with_plain_texts(warn: Callable[[str], None]) -> Callable[[str], None]:
    """Return a function that passes each warning to ``warn`` as a plain ``str``, unless that needs the topics."""
    if isinstance(warn, WithTopics):
        return warn
    return lambda line: warn(str(line))


def about(subject: str, text: str) -> Warned:
    """Return a warning about a method or a case. A plain ``text`` is its own topic, for all subjects."""
    if isinstance(text, Warned):
        return Warned(f"{subject}: {text}", text.topic, f"{subject}: {text.place}", text.severity)
    return Warned(f"{subject}: {text}", text, subject)


def by_kind(lines: Iterable[str]) -> dict[str, list[Warned]]:
    """Return the distinct warnings by their topic."""
    kinds: dict[str, list[Warned]] = {}
    for line in map(Warned, dict.fromkeys(lines)):
        kinds.setdefault(line.topic, []).append(line)
    return kinds


def with_case_names(lines_by_case: Mapping[str, Iterable[str]]) -> list[str]:
    """Return each line once. It begins with the labels of its cases, unless all have it."""
    cases: dict[str, list[str]] = {}
    for case, lines in lines_by_case.items():
        for line in dict.fromkeys(lines):
            cases.setdefault(line, []).append(case)
    return [line if len(at) == len(lines_by_case) else about("; ".join(at), line) for line, at in cases.items()]
