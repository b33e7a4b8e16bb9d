"""What the summaries of the experiments have in common: tables, intervals and generated parts of pages."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from pathlib import Path

from fedsim.runs import Run
from fedsim.runs.grouping.groups import Interval


def table(head: Sequence[str], rows: Iterable[Sequence[str]], numbers_from: int) -> str:
    """Return a Markdown table, in which the columns from ``numbers_from`` on are aligned right."""
    rule = [":--" if column < numbers_from else "--:" for column in range(len(head))]
    return "".join(f"| {' | '.join(row)} |\n" for row in (head, rule, *rows))


def interval_text(interval: Interval, digits: int = 4, sign: str = "") -> str:
    """Return the mean and the half-width of an interval; a dash if it has no values.

    With ``sign="+"``, positive means have a sign, too.
    """
    if not interval.n:
        return "-"
    half = f" ± {interval.half:.{digits}f}" if interval.n > 1 else ""
    return f"{interval.mean:{sign}.{digits}f}{half}"


def duration(runs: Sequence[Run]) -> str:
    """Return how long the runs have taken, in one line."""
    seconds = sum(float(run.manifest["wall_seconds"]) for run in runs)
    return f"{len(runs)} runs, {seconds:.0f} seconds together"


def fill_in(page: Path, name: str, text: str) -> None:
    """Replace the generated part of a page that has this name, if the page exists."""
    if page.exists():
        block = f"<!-- {name} -->\n\n{text}\n\n<!-- end -->"
        filled = re.sub(f"<!-- {name} -->.*?<!-- end -->", lambda _: block, page.read_text("utf-8"), flags=re.S)
        page.write_text(filled, "utf-8")
