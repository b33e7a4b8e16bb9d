"""Writes the tables of row 17 from a clone of FLamby: python -m experiments.board.tcga FOLDER

The terms of use of TCGA apply to these data; FLamby's README of the data set names them.
"""

from __future__ import annotations

import sys
from pathlib import Path

import pandas as pd
from torch import Tensor

from fedsim.problems.scoring.survival import cox

OUT = Path("runs/tcga_brca")


def cox_by_patients(outputs: Tensor, targets: Tensor) -> Tensor:
    """Cox's loss as FLamby scales it: divided by the patients of a batch, where fedsim divides by its events."""
    return cox(outputs, targets) * targets[:, 1].mean()


def write_tables(flamby: Path) -> None:
    """Write ``train.csv`` and ``test.csv`` with FLamby's split, and the region of each patient."""
    folder = flamby / "flamby/datasets/fed_tcga_brca"
    split = pd.read_csv(folder / "dataset_creation_scripts/train_test_split.csv")
    patients = pd.read_csv(folder / "brca.csv").merge(split.assign(region=split["fold2"].str[-1]), on="pid")
    OUT.mkdir(parents=True, exist_ok=True)
    for part, rows in patients.groupby("fold"):
        rows.drop(columns=["pid", "fold", "fold2"]).to_csv(OUT / f"{part!s}.csv", index=False)


if __name__ == "__main__":
    if len(sys.argv) != 2 or not Path(sys.argv[1], "flamby").is_dir():
        sys.exit(__doc__.partition("\n")[0])
    write_tables(Path(sys.argv[1]))
