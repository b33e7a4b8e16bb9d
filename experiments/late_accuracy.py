"""Prints the test accuracy in the last fifth of a study's runs: python -m experiments.late_accuracy FOLDER..."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import fedsim
from experiments.summaries import interval_text, table
from fedsim.report.choice import Criterion
from fedsim.runs.groups import over_seeds

LATE = Criterion("accuracy", larger_is_better=True, by="late")


def main(folders: list[str]) -> None:
    """Print the late accuracy of each method, and its difference from the study's first method, paired by seed."""
    rows = []
    for folder in map(Path, folders):
        first: dict[int, float] = {}
        for label, paths in json.loads((folder / "groups.json").read_text()).items():
            late = {run.seed: LATE.score(run) for run in (fedsim.load(folder / path) for path in paths)}
            differences = over_seeds([late[seed] - first[seed] for seed in late if seed in first])
            rows.append(
                [folder.name, label, interval_text(over_seeds([*late.values()])), interval_text(differences, sign="+")]
            )
            first = first or late
    print(table(("study", "method", "late accuracy", "minus the first method"), rows, 2), end="")


if __name__ == "__main__":
    main(sys.argv[1:])
