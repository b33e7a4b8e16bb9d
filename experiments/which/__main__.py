"""Runs a study of this folder, and writes its results: python -m experiments.which NAME."""

from __future__ import annotations

import argparse
from pathlib import Path

import pandas as pd

import fedsim
from experiments.summaries import fill_in
from experiments.which.measures import MEASURES
from experiments.which.tables import numbers, summary
from fedsim.studies.folder.result import StudyResult

FOLDER = Path(__file__).parent
PAGE = FOLDER / "README.md"


def write(name: str, result: StudyResult, folder: Path = FOLDER, page: Path = PAGE) -> None:
    """Write the numbers of the final runs and the scores of the tuning, and replace the study's table on the page."""
    numbers(result, MEASURES[name]).to_csv(folder / f"{name}.csv", index=False, float_format="%.6g")
    scores = [
        {"method": label, "settings": values, "score": score, "remark": remark}
        for label, choice in result.choices.items()
        for values, score, remark in choice.rows()
    ]
    pd.DataFrame(scores).to_csv(folder / f"{name}_tuning.csv", index=False, float_format="%.4g")
    replace_table(name, folder, page)


def replace_table(name: str, folder: Path = FOLDER, page: Path = PAGE) -> None:
    """Replace a study's table on the page by that of its stored numbers."""
    table = summary(pd.read_csv(folder / f"{name}.csv"), MEASURES[name])
    fill_in(page, f"{name}.csv", table.rstrip())
    print(table, end="")


def main() -> None:
    """Run or continue the study of the command line."""
    parser = argparse.ArgumentParser(prog="python -m experiments.which", description=__doc__)
    parser.add_argument("name", choices=MEASURES)
    parser.add_argument("--jobs", type=int, help="runs at a time; default: one per core")
    parser.add_argument("--stored", action="store_true", help="run nothing, and write the table of NAME.csv")
    given = parser.parse_args()
    if given.stored:
        replace_table(given.name)
        return
    try:
        result = fedsim.compare(
            FOLDER / f"{given.name}.yaml", out=f"runs/which/{given.name}", jobs=given.jobs, trust=True
        )
    except fedsim.FedsimError as error:
        parser.exit(2, f"{error}\n")
    if result.failed:
        parser.exit(1, f"{len(result.failed)} runs have failed, so the page stays as it is\n")
    for case, report in result.reports.items():
        print(*filter(None, [case]), *report.verdict, sep="\n")
    write(given.name, result)


if __name__ == "__main__":
    main()
