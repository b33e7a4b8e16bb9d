"""Prints each kind of a report's warnings once. Studies store their warnings as text, so the text gives the kind."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from fedsim.core.repeats import without_numbers
from fedsim.runs.loading import print_warning

__all__: list[str] = []

AT_EDGE, RARE_EVALUATIONS = "is at the edge of the grid", "evaluations are rare"
UNEQUAL_WORK = "groups differ in local work"

_SUMMARIES = {
    AT_EDGE: f"a best value {AT_EDGE}; add values, or raise tuning.extend",
    RARE_EVALUATIONS: f"{RARE_EVALUATIONS}, so targets may be reached earlier than shown; set a small eval_seconds",
    UNEQUAL_WORK: f"{UNEQUAL_WORK}; for a fair comparison, set time_limit",
}
"""Short forms of the frequent kinds, by the words that all their warnings have."""


def print_by_kind(lines: Iterable[str], labels: Iterable[str], file: Path | None) -> None:
    """Print one line for warnings that differ only in numbers, details, and the ``labels`` of methods and cases.

    Without a ``file`` that lists all warnings, all are printed.
    """
    names = [re.escape(each) for each in sorted(filter(None, labels), key=len, reverse=True)]
    details = "|".join([*names, r"\([^()]*\)", r"[\w.]+=\S+", "groups?", r"and \d+ (more|others)"])
    kinds: dict[str, list[str]] = {}
    for line in dict.fromkeys(lines):
        words = re.findall(r"\w+", without_numbers(re.sub(rf"(?<!\w)({details})(?!\w)", "", line)))
        kind = next((each for each in _SUMMARIES if each in line), " ".join(words))
        kinds.setdefault(kind if file else line, []).append(line)
    for kind, (first, *others) in kinds.items():
        if others:
            print_warning(f"{_SUMMARIES.get(kind, first)} ({len(others) + 1} such warnings in {file})")
        else:
            print_warning(first)
