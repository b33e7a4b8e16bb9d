"""Writes the verdict, table and figure from stored numbers, without training: python -m experiments.cifar10 [STUDY]"""

from __future__ import annotations

import argparse
from pathlib import Path

import pandas as pd

from experiments.cifar10.stored import store, stored_groups, stored_hours
from experiments.summaries import fill_in
from experiments.which.measures import ACCURACY, TRAFFIC
from experiments.which.tables import summary
from fedsim import FedsimError
from fedsim.report import make_report
from fedsim.report.computed.late import late_mean
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Groups

FOLDER = Path(__file__).parent


def table(groups: Groups) -> str:
    """Return the Markdown table of the methods, each with its chosen learning rate."""
    rows = [_row(label, run) for label, runs in groups.items() for run in runs]
    return summary(pd.DataFrame(rows), (ACCURACY, TRAFFIC))


def _row(label: str, run: Run) -> dict[str, object]:
    return {
        "method": f"{label} ({run.column('lr')[0]:g})",
        "seed": run.seed,
        ACCURACY.name: 100 * late_mean(run, "accuracy"),
        TRAFFIC.name: run.column("bytes")[-1] / 1e6,
    }


def write(folder: Path) -> None:
    """Replace the verdict and the table on the page, and the figure, by those of the stored runs."""
    groups = stored_groups(folder)
    report = make_report(groups, baseline="FedAvg")
    duration = f"The trials and the final runs took {stored_hours(folder):.1f} hours of one core."
    text = f"> {' '.join(report.verdict)}\n\n{table(groups)}\n{duration}"
    fill_in(folder / "README.md", "final", text)
    report.figure(x=["round"]).savefig(folder / "curves.png", dpi=150)
    print(text)


def main() -> None:
    """Store the runs of the command line's study, if it names one, and write the results."""
    parser = argparse.ArgumentParser(prog="python -m experiments.cifar10", description=__doc__.partition(":")[0])
    parser.add_argument("study", nargs="?", type=Path, help="folder of cifar10_tuned, whose complete runs are stored")
    if study := parser.parse_args().study:
        try:
            store(study, FOLDER)
        except FedsimError as error:
            parser.exit(2, f"{error}\n")
    if stored_groups(FOLDER):
        write(FOLDER)


if __name__ == "__main__":
    main()
