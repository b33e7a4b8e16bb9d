"""Measures the GPU workloads: fedsim trains many clients at once, the naive loop one after another."""

from __future__ import annotations

import tempfile
from pathlib import Path

import torch

from experiments.benchmarks import clipped_steps, tables, training
from experiments.benchmarks.workloads import GPU_WORKLOADS


def measure_steps_on(device: str, table: Path | None) -> None:
    """Print a report on the steps of the CIFAR-10 study on a GPU, and write it to ``table`` unless that is None."""
    report = tables.Report()
    report.add(f"# Benchmarks on a GPU\n\n{tables.machine()}, {torch.cuda.get_device_name(device)}.")
    clipped_steps.measure_clipped_steps(report, device)
    report.write(table)


def measure_gpu(repeats: int, seconds: float, table: Path | None) -> int:
    """Print a report on the GPU workloads, and return the exit status 0, also if there is no GPU.

    Args:
        repeats: how often each contestant is measured.
        seconds: about how long the naive loop trains in each repeat.
        table: file for the report; None writes none.
    """
    if not torch.cuda.is_available():
        print("--device cuda: torch finds no GPU here, nothing is measured")
        return 0
    report = tables.Report()
    report.add(f"# Benchmarks on a GPU\n\n{tables.machine()}, {torch.cuda.get_device_name()}; medians of {repeats}.")
    for workload in GPU_WORKLOADS.values():
        report.add(f"## {tables.describe(workload)}")
        with tempfile.TemporaryDirectory() as folder:
            measured = training.run_gpu_contest(workload, Path(folder), repeats, seconds)
        report.add(tables.contest_table(workload, measured))
    report.write(table)
    return 0
