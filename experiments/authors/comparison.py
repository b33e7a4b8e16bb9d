"""A comparison of one method with another program, and how far apart their final models are."""

from __future__ import annotations

import importlib
import pkgutil
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray

from experiments.authors import programs

Weights = NDArray[np.float32]  # all compared tensors as one vector, in the same order on both sides
RECORDED = Path(__file__).parent / "recorded"
# Rounding in float32 leaves a few 1e-5 after some rounds. Another algorithm leaves 1e-3 or more.
EQUAL = 1e-4


@dataclass(frozen=True)
class Program:
    """A repository on GitHub, as ``owner/name``, and the commit that is compared."""

    repository: str
    commit: str

    @property
    def folder(self) -> str:
        """The name that ``git clone`` gives its folder."""
        return self.repository.split("/")[1]


@dataclass(frozen=True)
class Comparison:
    """One row of the table.

    Attributes:
        key: The name of the file with the program's recorded output.
        method: The method and the conditions under which it runs.
        program: The other program.
        setting: The settings of fedsim in this row.
        theirs: Runs the program in the given clone, and returns the initial and the final weights. It gets a process of
            its own, because the programs have top-level modules with the same names.
        ours: Runs fedsim from the given initial weights, and returns the final ones.
        difference: Why the models differ, or nothing if they must be equal.
    """

    key: str
    method: str
    program: Program
    setting: str
    theirs: Callable[[Path], tuple[Weights, Weights]]
    ours: Callable[[Weights], Weights]
    difference: str = ""

    @property
    def file(self) -> Path:
        """The recorded output. Rows that differ only in fedsim's settings share it."""
        return RECORDED / f"{self.key}.npz"

    def recorded(self) -> tuple[Weights, Weights]:
        """Return the initial and the final weights that the program gave."""
        with np.load(self.file) as stored:
            return stored["start"], stored["end"]

    def distance(self, start: Weights, end: Weights) -> float:
        """Return the distance of fedsim's final model from the program's, divided by the distance that it moved."""
        return float(np.linalg.norm(self.ours(start) - end) / np.linalg.norm(end - start))


def comparisons() -> list[Comparison]:
    """Return the comparisons with all programs."""
    modules = (
        importlib.import_module(f"{programs.__name__}.{m.name}") for m in pkgutil.iter_modules(programs.__path__)
    )
    return [comparison for module in modules for comparison in module.COMPARISONS]


def outputs(program: Program, clone: Path) -> dict[str, tuple[Weights, Weights]]:
    """Run a program once for each of its recorded outputs."""
    runs = {row.key: row.theirs for row in comparisons() if row.program == program}
    results = {}
    with redirect_stdout(sys.stderr):  # the programs print their progress, and the table must stand alone
        for key, run in runs.items():
            torch.manual_seed(0)
            results[key] = run(clone)
    return results
