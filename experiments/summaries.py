"""What the summaries of the experiments have in common: tables and intervals."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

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
