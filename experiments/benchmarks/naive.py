"""The contestant with the naive loop: ``python -m experiments.benchmarks.naive``."""

from __future__ import annotations

import torch

from experiments.benchmarks.commands import Commands
from experiments.benchmarks.plain import Tensors, build
from experiments.benchmarks.plain_methods import loop_for
from experiments.benchmarks.workloads import Workload


def run(commands: Commands, tensors_path: str, workload: Workload) -> None:
    """Train a workload for as many rounds as the commands say."""
    torch.manual_seed(0)
    loop = loop_for(workload, Tensors(tensors_path), build(workload))
    while count := commands.next_rounds(loop.model):
        for _ in range(count):
            loop.round()
        commands.answer(tasks=count * workload.cohort)
    commands.answer()


def main() -> None:
    commands = Commands()
    torch.set_num_threads(1)
    for tensors_path, workload in commands.runs():
        run(commands, tensors_path, workload)


if __name__ == "__main__":
    main()
