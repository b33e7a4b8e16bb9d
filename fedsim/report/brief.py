"""What a terminal shows of a report: a verdict of three lines, the table, and a legend of two lines."""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple, TextIO

from fedsim.core.errors import one_line
from fedsim.report.tables import TextTable
from fedsim.report.terminal import OVERVIEW_WIDTH, print_verdict, printable

__all__: list[str] = []

VERDICT_LINES, LEGEND_LINES = 3, 2

Wordings = Sequence[str]
"""Ways to say one thing, the fullest first. If the last is empty, it may be left to ``report.md``."""


class Brief(NamedTuple):
    """The sentences are in the order of their importance. Headings and notes of the tables are not shown."""

    verdict: Sequence[Wordings]
    tables: Sequence[TextTable]
    legend: Sequence[Wordings]

    def print(self, file: TextIO, more: Sequence[str] = (), limitations: Sequence[str] = (), notice: str = "") -> None:
        """Print a ``notice``, all parts, and then ``more`` lines. A study's ``limitations`` follow the verdict."""
        verdict = [*_within(self.verdict, VERDICT_LINES), *(f"Limitation: {each}" for each in limitations)]
        if notice:
            verdict.insert(0, notice)
        for number, table in enumerate(self.tables, 1):
            above = verdict if number == 1 else []
            below = [*_within(self.legend, LEGEND_LINES), *more] if number == len(self.tables) else []
            print_verdict(above, replace(table, heading="", notes=below), file, all_columns=table.columns[0] != "group")


def optional(sentences: Sequence[str]) -> list[Wordings]:
    """Return sentences that are shown only if there is room."""
    return [(each, "") for each in sentences]


def _within(items: Sequence[Wordings], lines: int) -> list[str]:
    """Return paragraphs with the fullest wordings that fit. No sentence is cut, so very long labels need more lines."""

    def height(text: str) -> int:
        return len(textwrap.wrap(printable(one_line(text)), OVERVIEW_WIDTH, break_on_hyphens=False))

    def joined(sentences: Sequence[str]) -> str:
        return " ".join(filter(None, sentences))

    chosen = [each[-1] for each in items]
    for at, wordings in enumerate(items):
        fitting = (each for each in wordings if height(joined([*chosen[:at], each, *chosen[at + 1 :]])) <= lines)
        chosen[at] = next(fitting, chosen[at])
    return list(filter(None, chosen)) if sum(map(height, chosen)) <= lines else [joined(chosen)]
