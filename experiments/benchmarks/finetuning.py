"""Measures the speed per core and the memory of fine-tuning, beside a plain loop with transformers and peft.

Each side of a row is a process of its own, and the two take turns. A whole run is the command ``fedsim run``. For the
other rows, fedsim's side is ``python -m experiments.benchmarks.finetuning ROW FOLDER``, with the row as JSON.
"""

from __future__ import annotations

import json
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import fedsim
from experiments.benchmarks.finetuning_rows import IMAGE_SIZE, RANK, RATE, ROWS, Row, write_examples
from experiments.benchmarks.own_models import InTurn
from experiments.benchmarks.tables import Report, instructions, markdown, processor
from experiments.benchmarks.taking_turns import end_turn, run_to_end, started
from experiments.benchmarks.targets import AMD_SPEEDS
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.command_line import compose_command
from fedsim.problems.pretrained.hub import quietly

TURN_SECONDS = 1.0
"""The length of a turn of a whole program. It is long beside the time in which the processor's caches fill again."""


class Cost(NamedTuple):
    """The processor seconds of what a row times, and the peak memory of the process (bytes)."""

    seconds: float
    peak: int


def settings(row: Row, folder: Path) -> list[str]:
    """Return the settings of ``fedsim run`` for a row whose examples are in a folder."""
    if row.task == "images":
        data = ["data=npz", f"data.path={folder / 'images.npz'}", f"model.size={IMAGE_SIZE}", "model.layers=[q*,v*]"]
    else:
        columns = ["data.text=text"] if row.task == "texts" else ["data.prompt=prompt", "data.answer=answer"]
        data = [
            "data=table",
            f"data.path={folder / 'texts'}",
            *columns,
            "data.client=client",
            f"model.length={row.length}",
        ]
    if row.timed == "steps":
        rounds = [f"rounds={row.rounds + 1}", "eval_every=0"]
    else:
        rounds = [f"rounds={row.rounds}", f"eval_every={row.rounds}"]
    return [
        *data, "partition=natural", f"clients={row.clients}", f"cohort={row.cohort}", *rounds, "problem.validation=0",
        "model=huggingface", f"model.name={row.model}", f"model.lora={RANK if row.has_lora else 'null'}",
        "optimizer=adamw", f"local.lr={RATE}", f"local.steps={row.steps}", f"local.batch_size={row.batch}",
        "pool.threads=1", f"out={folder / 'run'}",
    ]  # fmt: skip


def run_in_turns(row: Row, folder: Path) -> None:
    """Run fedsim with one round or evaluation in each turn."""
    finished = 0

    def after_instant(sim: Any) -> None:
        nonlocal finished
        while row.timed == "evaluation":
            end_turn()  # the run has made the first evaluation itself
            sim.evaluation.evaluate_round(sim.round)
        if sim.round > finished:
            finished = sim.round
            end_turn()

    arguments = Assembly(*compose_command(settings(row, folder), "")).arguments()
    fedsim.simulate(**arguments | {"selection": InTurn()}, observer=after_instant)


def measure(row: Row, reviews: Path, folder: Path) -> tuple[Cost, Cost]:
    """Return the costs of the loop and of fedsim.

    Raises:
        RuntimeError: if one of them fails.
    """
    write_examples(row, reviews, folder)
    python, arguments = [sys.executable, "-m"], [json.dumps(asdict(row)), str(folder)]
    if row.timed == "whole":
        command = [*python, "fedsim", "run", *settings(row, folder)]
    else:
        command = [*python, "experiments.benchmarks.finetuning", *arguments]
    with (
        started([*python, "experiments.benchmarks.finetuning_loop", *arguments], folder / "loop.log") as loop,
        started(command, folder / "fedsim.log") as ours,
    ):
        if row.timed == "whole":
            run_to_end([loop, ours], TURN_SECONDS)
            return Cost(loop.seconds, loop.peak), Cost(ours.seconds, ours.peak)
        turns = [(loop.turn(), ours.turn()) for _ in range(row.rounds + 1)]
    of_loop, of_ours = map(sum, zip(*turns[1:], strict=True))  # the first turn has the start
    return Cost(of_loop, loop.peak), Cost(of_ours, ours.peak)


def _download(model: str) -> None:
    """Put a model into the hub's cache, so that no program spends its time on that."""
    from huggingface_hub import snapshot_download

    try:
        with quietly():
            snapshot_download(model, allow_patterns=["model.safetensors", "*.json", "*.txt"], ignore_patterns="*/*")
    except Exception as error:  # the library raises many types of errors
        raise RuntimeError(f"{model}: cannot be downloaded ({error})") from error


def _target_of(name: str) -> str:
    """Return the key of the target that a row has on this processor."""
    is_amd_with_avx512 = "AMD" in processor() and instructions() == "AVX512"
    if is_amd_with_avx512 and name in AMD_SPEEDS:
        return f"{name} amd"
    return name


def _label(name: str, row: Row) -> str:
    if row.timed == "evaluation":
        return f"{name}: {row.what}, {row.rounds} times {row.tests} examples"
    return f"{name}: {row.what}, batch {row.batch}, {row.rounds * row.cohort * row.steps} steps"


def measure_finetuning(report: Report, names: Sequence[str], reviews: Path, short: bool) -> None:
    """Measure some of the ``ROWS``, and add their table to the report."""
    lines = []
    for name in names:
        row = ROWS[name].shortened() if short else ROWS[name]
        _download(row.model)
        with tempfile.TemporaryDirectory() as folder:
            loop, ours = measure(row, reviews, Path(folder))
        speed = loop.seconds / ours.seconds
        times = [f"{loop.seconds:.1f}", f"{ours.seconds:.1f}", f"{speed:.2f}"]
        lines.append([_label(name, row), *times, f"{loop.peak / 1e6:,.0f}", f"{ours.peak / 1e6:,.0f}"])
        if not short:
            report.results[_target_of(name)] = speed
    report.add(
        "## Fine-tuning: speed per core, relative to a loop with transformers and peft",
        markdown(["", "loop, CPU s", "fedsim, CPU s", "speed", "loop, peak MB", "fedsim, peak MB"], lines),
    )


if __name__ == "__main__":
    run_in_turns(Row(**json.loads(sys.argv[1])), Path(sys.argv[2]))
