"""The whole wait for a tuned comparison with a user's own CNN and method, beside a plain script.

Both are whole programs on all cores, see ``tuned_programs.py``. Other programs on the machine spoil this measurement.
"""

from __future__ import annotations

import sys
from pathlib import Path

import torch

from experiments.benchmarks import tuned_programs
from experiments.benchmarks.tables import Report, markdown
from experiments.benchmarks.whole_machine import seconds_of
from fedsim.data.images import Embedded

ROUNDS = 24

ROWS = {"none": "a small CNN", "batch": "the same with BatchNorm"}


def measure_tuned_comparison(report: Report, folder: Path) -> None:
    """Measure the script and the study once for each of the ``ROWS``, and add them to the report."""
    data = Embedded().load()
    x, test_x = (each.reshape(-1, 1, 28, 28) for each in data.as_floats(torch.float32))
    lines = []
    for norm, description in ROWS.items():
        own = folder / norm
        own.mkdir(parents=True)
        torch.save((x, data.train_y.long(), test_x, data.test_y.long()), own / "data.pt")
        program, arguments = [sys.executable, "-m", tuned_programs.__name__], [norm, str(ROUNDS), str(own)]
        script, study = (seconds_of([*program, each, *arguments]) for each in ("script", "study"))
        lines.append([description, f"{script:.1f}", f"{study:.1f}", f"{study / script:.2f}"])
    report.add(
        "## A tuned comparison on all cores: wall time from the command to the result, measured once",
        markdown(["", "script, s", "fedsim.compare, s", "share of the script's time"], lines),
    )
