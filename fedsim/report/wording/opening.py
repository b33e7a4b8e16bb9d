"""The summary with which every output of a report opens: the verdict, a table, and each kind of warning once."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import NamedTuple, Self

from fedsim.core.errors import one_line
from fedsim.core.messages.warning_kinds import by_kind
from fedsim.report.wording.tables import TextTable

VERDICT_LINES, OVERVIEW_WIDTH = 6, 100
"""A verdict has at most so many sentences, and so many lines of this width."""

Block = TextTable | Sequence[str]
"""A table, or a paragraph in which the lines after the first are a list."""


class Aside(str):
    """A sentence that the verdict leaves to the details if it has no room.

    Attributes:
        priority: sentences with a higher one get their room first.
        brief: a shorter sentence that may take its place.
    """

    priority: int
    brief: str

    def __new__(cls, text: str, priority: int = 0, brief: str = "") -> Self:
        """Return the sentence."""
        sentence = super().__new__(cls, text)
        sentence.priority, sentence.brief = priority, brief or text
        return sentence


ANSWER, RIVALS = 2, 1
"""The priorities of the sentences on the baseline and on a better metric, and of those on the other rivals."""


class Opening(NamedTuple):
    """The texts of the summary. The terminal, Markdown, HTML and notebooks only lay them out."""

    verdict: Sequence[str]
    tables: Sequence[TextTable]
    """One table, and with natural clients those by site. The heading of each is its legend."""
    limitations: Sequence[str] = ()
    warnings: Sequence[str] = ()
    """One of each kind."""

    @property
    def blocks(self) -> list[Block]:
        """What follows the verdict: the limitations, the tables with their legends below them, and the warnings."""
        tables = [replace(each, heading="", notes=[each.heading, *each.notes]) for each in self.tables]
        tables[-1] = replace(tables[-1], notes=[*tables[-1].notes, *warning_notes(self.warnings)])
        return [*([f"Limitation: {each}"] for each in self.limitations), *tables]


def verdict_lines(text: str, width: int = OVERVIEW_WIDTH) -> list[str]:
    """Return a text in the lines of a terminal. A number stays with its percent sign."""
    lines = textwrap.wrap(one_line(text).replace(" %", "\0%"), width, break_on_hyphens=False)
    return [line.replace("\0", " ") for line in lines]


def within_lines(sentences: Sequence[str]) -> list[str]:
    """Return the sentences of a verdict, with the asides that fit. Very long labels may need more lines."""
    kept = {at: each for at, each in enumerate(sentences) if each and not isinstance(each, Aside)}
    asides = [(at, each) for at, each in enumerate(sentences) if each and isinstance(each, Aside)]
    for at, aside in sorted(asides, key=lambda each: -each[1].priority):
        for text in (aside.brief, aside):
            tried = [each for _, each in sorted({**kept, at: text}.items())]
            if max(len(tried), len(verdict_lines(" ".join(tried)))) <= VERDICT_LINES:
                kept[at] = text
    return [str(kept[at]) for at in sorted(kept)]


def counted_warnings(lines: Iterable[str], where: str = "") -> list[str]:
    """Return the worst warning of each kind. If there are more, it ends with their count and ``where`` they are."""
    counted = []
    for found in by_kind(lines).values():
        worst = max(found, key=lambda each: each.severity)
        counted.append(f"{worst} ({len(found)} such warnings{where})" if found[1:] else str(worst))
    return counted


def warning_notes(lines: Iterable[str]) -> list[str]:
    """Return warnings as lines below a table."""
    return [f"Warning: {line}" for line in lines]


def warning_tables(lines: Iterable[str]) -> list[TextTable]:
    """Return a table of the warnings that :func:`counted_warnings` only counts; nothing if it shows all."""
    rows = []
    for topic, found in by_kind(lines).items():
        if len(found) > 1:
            rows += [[topic, found[0].place], *(["", each.place] for each in found[1:])]
    return [TextTable("The cases of the warnings that occur more than once", ["warning", "case"], rows)] if rows else []
