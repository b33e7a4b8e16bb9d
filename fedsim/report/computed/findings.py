"""Collects what the check of the data has found in the runs of a report."""

from __future__ import annotations

import re

from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.grouping.groups import Groups
from fedsim.runs.grouping.origins import named_groups


def data_findings(groups: Groups) -> list[str]:
    """Return a line for each finding of the data check. Those of folds that differ only in numbers are one."""
    found: dict[str, tuple[str, dict[str, None]]] = {}
    for label, runs in groups.items():
        for run in runs:
            lines = run.summary.get("findings")
            if not isinstance(lines, list):
                continue
            for line in map(str, lines):
                # A number after "column" is a name.
                kind = re.sub(r"(?<!column )(?<![\w.,-])-?\d[\d.,e-]*", "", line) if fold_of(run) else line
                found.setdefault(kind, (line, {}))[1][label] = None
    return [
        f"data{'' if len(labels) == len(groups) else f' of {named_groups(list(labels))}'}: {line}"
        for line, labels in found.values()
    ]
