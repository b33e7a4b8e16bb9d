"""The table of a study's runs by method, stage and status."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import zip_longest

from rich.cells import cell_len

from fedsim.core.errors import one_line
from fedsim.core.messages.terminal import print_wrapped
from fedsim.data.summary import counted
from fedsim.runs.grouping.study_plan import FINAL, TUNING, MethodPlan, StudyPlan
from fedsim.runs.pause_marks import PAUSED
from fedsim.runs.status import STATUSES, WAITING

NARROWEST = 10
"""Labels and values get at least so many characters in a line."""


def plan_table(
    plan: StudyPlan,
    statuses: Mapping[str, str],
    best: Mapping[tuple[str, str], str],
    uncertain: Mapping[str, int] | None = None,
    last_stage: str = FINAL,
) -> str:
    """Return a row for each method and stage, and the totals, for the width of the terminal. No file is read.

    The waiting runs include those that have no folder yet, with bounds such as ``2-5`` if a grid may grow.

    Args:
        plan: the plan.
        statuses: that of each of ``plan.runs``.
        best: the texts of the last column, by label and stage.
        uncertain: how many of the unchosen runs may not have to be made, by label.
        last_stage: the name of the stage with the final runs.
    """
    columns = [*STATUSES[:-1], *sorted(set(statuses.values()) - {*STATUSES, PAUSED}), WAITING]
    fewer = Counter(uncertain)

    def counts(runs: Iterable[str], least: int, most: int) -> list[str]:
        found = Counter(statuses[run] for run in set(runs))
        most += found[PAUSED]  # the tuning may prune them
        return [*(str(found[each]) for each in columns[:-1]), bounds(found[WAITING] + least, found[WAITING] + most)]

    rows, case = [["method", "stage", *columns, "best so far"]], ""
    for label, folds in by_label(plan).items():
        if folds[0].case != case:
            case = folds[0].case
            rows.append([f"{case}:"])
        name, unchosen = folds[0].method, sum(each.unchosen for each in folds)
        if tuning := [run for each in folds for run in each.tuning]:
            cells = counts(tuning, 0, sum(each.possible for each in folds))
            rows.append([name, TUNING, *cells, best.get((label, TUNING), "")])
            name = ""
        cells = counts((run for each in folds for run in each.final), unchosen - fewer[label], unchosen)
        rows.append([name, last_stage, *cells, best.get((label, FINAL), "")])
    rows.append(["total", "", *counts(plan.runs, *undecided_runs(plan, fewer)), ""])
    return "\n".join(_lines([list(map(one_line, row)) for row in rows]))


def undecided_runs(plan: StudyPlan, uncertain: Mapping[str, int]) -> tuple[int, int]:
    """Return the least and the most runs that have no folder yet; ``uncertain`` as for :func:`plan_table`."""
    unchosen, labels = sum(each.unchosen for each in plan.undecided), {each.label for each in plan.undecided}
    return unchosen - sum(uncertain[each] for each in labels), unchosen + sum(each.possible for each in plan.undecided)


def bounds(least: int, most: int) -> str:
    """Return a text such as ``2-5``, or one number."""
    return str(least) if least == most else f"{least}-{most}"


def wrapped(text: str) -> list[str]:
    """Return a text as lines of the terminal."""
    return textwrap.wrap(one_line(text), shutil.get_terminal_size((100, 24)).columns, break_on_hyphens=False)


def print_text(text: str) -> None:
    """Print a text, with escapes for the characters that the terminal lacks."""
    encoding = sys.stdout.encoding or "utf-8"
    print_wrapped(text.encode(encoding, "backslashreplace").decode(encoding))


def by_label(plan: StudyPlan) -> dict[str, list[MethodPlan]]:
    """Return the folds of each group."""
    groups: dict[str, list[MethodPlan]] = {}
    for each in plan.methods:
        groups.setdefault(each.label, []).append(each)
    return groups


def joined(texts: Iterable[str]) -> str:
    """Return the distinct values of some folds."""
    return "; ".join(dict.fromkeys(filter(None, texts)))


def totals_text(statuses: Iterable[str]) -> str:
    """Return a text such as ``3 runs: 2 done, 1 running``."""
    found = Counter(statuses)
    parts = [f"{found[each]} {each}" for each in dict.fromkeys([*STATUSES, *found]) if found[each]]
    return f"{counted(found.total(), 'run')}: {', '.join(parts)}"


def _lines(rows: Sequence[Sequence[str]]) -> list[str]:
    """Lay out rows, with line breaks in the first and the last column. A row of one cell is a heading.

    The tables of reports would import matplotlib and pandas, which takes seconds.
    """
    widths = [max(map(cell_len, column)) for column in zip(*(row for row in rows if row[1:]), strict=True)]
    total = shutil.get_terminal_size((100, 24)).columns
    room = total - sum(widths[1:-1]) - len(widths) - 1
    longest_word = max(len(word) for row in rows if row[1:] for word in row[-1].split())
    widths[0] = min(widths[0], max(NARROWEST, room - max(longest_word, len(rows[0][-1]))))
    widths[-1] = max(NARROWEST, room - widths[0])
    lines = []
    for row in rows:
        if len(row) == 1:
            lines += textwrap.wrap(row[0], total)
            continue
        cells = [textwrap.wrap(text, width, break_on_hyphens=False) for text, width in zip(row, widths, strict=True)]
        for name, stage, *numbers, best in zip_longest(*cells, fillvalue=""):
            padding = " " * (widths[0] - cell_len(name))
            counts = " ".join(map(str.rjust, numbers, widths[2:]))
            lines.append(f"{name}{padding}  {stage:<{widths[1]}} {counts}  {best}".rstrip())
    return lines
