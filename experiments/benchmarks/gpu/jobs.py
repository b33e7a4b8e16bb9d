"""Measures whether several runs on one GPU finish sooner than one after the other: one sweep for each ``--jobs``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from experiments.benchmarks.gpu.cases import Setting
from experiments.benchmarks.gpu.images import RECORD_BYTES, write_stand_in
from experiments.benchmarks.gpu.round_ends import RoundEnds
from experiments.benchmarks.gpu.study import LENET, words_of
from experiments.benchmarks.gpu.worker import environment

JOBS, RUNS = (1, 2, 4), 4

FEWER_CLIENTS = {"clients": 10, "availability.p": 1}
IMAGES_IN_FILE = 1000
"""Ten clients of 500 images make a round of the study, and a run reads a tenth of the data before it starts."""


class Part(NamedTuple):
    """The sweeps of one model: its name for the table, its settings, and the rounds after the first one."""

    what: str
    changes: Mapping[str, Any]
    rounds: int


PARTS = {"jobs_lenet": Part("LeNet", LENET, rounds=6), "jobs_resnet": Part("ResNet-18", {}, rounds=2)}


class Sweep(NamedTuple):
    """The measurements of one sweep.

    Attributes:
        jobs: its ``--jobs``.
        seconds: wall time of the whole command.
        rounds_per_second: see :func:`steady_rate`.
        hashes: the different hashes of its runs' final models.
    """

    jobs: int
    seconds: float
    rounds_per_second: float | None
    hashes: frozenset[str]


def measure_sweep(part: Part, jobs: int, setting: Setting, rounds: int | None = None) -> Sweep:
    """Run four equal runs of the study's FedAvg as one command.

    Args:
        part: the model.
        jobs: how many runs may share the device.
        setting: place and size of the benchmark.
        rounds: rounds after the first one; None for those of ``part``.

    Raises:
        RuntimeError: with the end of its output, if the command fails.
    """
    out = setting.folder / f"{part.what}-{jobs}"
    changes = {**part.changes, "rounds": 1 + (rounds or part.rounds), "eval_every": 1, "out": f"'{out}'"}
    if not setting.short:
        setting, changes = replace(setting, images=_fewer_images(setting.folder)), changes | FEWER_CLIENTS
    changes["group"] = ",".join(f"run{number}" for number in range(RUNS))  # only a name, so the runs are equal
    changes |= {"tracker._target_": f"{RoundEnds.__module__}.{RoundEnds.__name__}", "+tracker.jobs": jobs}
    words = words_of(setting, "FedAvg", changes)
    command = [sys.executable, "-P", "-m", "fedsim", "run", "-m", *words, "--jobs", str(jobs)]
    began = time.perf_counter()
    done = subprocess.run(command, cwd=setting.folder, env=environment(), capture_output=True, text=True, check=False)
    seconds = time.perf_counter() - began
    if done.returncode:
        raise RuntimeError(f"fedsim run -m --jobs {jobs}: {(done.stdout + done.stderr)[-2000:]}")
    folders = [file.parent for file in out.rglob(RoundEnds.FILE)]
    ends = [json.loads((folder / RoundEnds.FILE).read_text()) for folder in folders]
    hashes = {json.loads((folder / "manifest.json").read_text())["model_sha256"] for folder in folders}
    return Sweep(jobs, seconds, steady_rate(ends, jobs), frozenset(hashes))


def steady_rate(ends: Sequence[Sequence[float]], jobs: int) -> float | None:
    """Return the rounds per second of all runs together, while ``jobs`` of them are past their first round.

    Args:
        ends: for each run, the times at which its rounds have ended.
        jobs: the number of runs that train at the same time.

    Returns:
        The rate; None if so many runs have never overlapped.
    """
    rounds = [each for times in ends for each in pairwise(times)]
    done = seconds = 0.0
    for first, last in pairwise(sorted({each for times in ends for each in times})):
        durations = [end - start for start, end in rounds if start <= first and last <= end]
        if len(durations) == jobs:
            done += sum((last - first) / duration for duration in durations)
            seconds += last - first
    return done / seconds if seconds else None


def _fewer_images(folder: Path) -> Path:
    images = folder / "fewer images"
    if not images.exists():
        write_stand_in(images, IMAGES_IN_FILE)
        # The runs evaluate only so that their tracker is called.
        os.truncate(images / "test_batch.bin", 10 * RECORD_BYTES)
    return images
