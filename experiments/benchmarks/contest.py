"""Starts the contestants, each in a process of its own, and measures them one at a time.

:mod:`experiments.benchmarks.commands` describes how a contestant gets its commands.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import PIPE
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from experiments.benchmarks.processes import cpu_seconds, memory_bytes, tree
from experiments.benchmarks.workloads import Workload

ROOT = Path(__file__).parents[2]

ANSWER_SECONDS = 600.0
"""How long a contestant may take for a command. After that the benchmark fails."""

END_SECONDS = 30.0
"""How long a contestant may take to end. After that it is killed."""

MEMORY_SECONDS = 0.05
"""Time between two measurements of a contestant's memory."""

Clock = Literal["wall", "cpu"]
"""Elapsed time, or the processor time of all processes of a contestant."""

ENVIRONMENT = {
    "OMP_NUM_THREADS": "1",
    "MKL_NUM_THREADS": "1",
    "PYTHONPATH": str(ROOT),
    "RAY_USAGE_STATS_ENABLED": "0",
    "FLWR_TELEMETRY_ENABLED": "0",
    "FLWR_DISABLE_UPDATE_CHECK": "1",
}

AVX2 = {"ATEN_CPU_CAPABILITY": "avx2", "ONEDNN_MAX_CPU_ISA": "AVX2", "MKL_ENABLE_INSTRUCTIONS": "AVX2"}
"""The environment variables that limit torch, its libraries and fedsim's kernel to AVX2."""


@dataclass(frozen=True)
class Block:
    """The cost of some rounds that were trained with one command.

    Attributes:
        wall: elapsed seconds.
        cpu: processor seconds of all processes of the contestant.
        tasks: number of client tasks in these rounds.
    """

    wall: float
    cpu: float
    tasks: int

    def seconds_per_task(self, clock: Clock) -> float:
        """Return the seconds per client task."""
        return (self.wall if clock == "wall" else self.cpu) / self.tasks


def speed(blocks: Sequence[Block], reference: Sequence[Block], clock: Clock) -> float:
    """Return how many times faster ``blocks`` were than ``reference``, as the median over the repeats.

    Both have a block for each repeat.
    """
    pairs = zip(blocks, reference, strict=True)
    return statistics.median(other.seconds_per_task(clock) / own.seconds_per_task(clock) for own, other in pairs)


class Contestant:
    """A process that trains workloads on command.

    Args:
        name: the name in tables.
        command: starts the process, which uses :class:`experiments.benchmarks.commands.Commands`.
        warm_up: seconds of training before the measurements.

    Raises:
        RuntimeError: from all methods, with the end of the process's output, if it has ended or does not answer.
    """

    def __init__(self, name: str, command: Sequence[str], warm_up: float = 0.0) -> None:
        self.name, self.command, self.warm_up = name, list(command), warm_up
        self.first_round = 0.0
        """Seconds from the start of the process to the end of its first round."""
        self.peak = 0
        """Largest measured memory of the contestant's processes (bytes)."""
        self._has_run = False

    def begin(self, tensors: Path, workload: Workload) -> None:
        """End the current run or start the process, and train the first round of a workload with these tensors."""
        began = time.monotonic()
        if self._has_run:
            self.finish()
        if not hasattr(self, "_process"):
            self._start()
        self._send(tensors=str(tensors), workload=workload.to_json())
        self._has_run = True
        self.train(1)
        self.first_round = self.first_round or time.monotonic() - began

    def train_for(self, seconds: float) -> None:
        """Train until this time has passed."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            self.train(1)

    def _start(self) -> None:
        """Start the process."""
        self._output = tempfile.TemporaryFile()  # noqa: SIM115 - open as long as the process
        environment = {**os.environ, **ENVIRONMENT}
        self._process = subprocess.Popen(
            self.command, stdin=PIPE, stdout=PIPE, stderr=self._output, cwd=ROOT, env=environment
        )
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._commands, self._answers = self._process.stdin, self._process.stdout

    def train(self, rounds: int) -> Block:
        """Train this number of rounds, and return what they cost."""
        cpu, wall = cpu_seconds(tree(self._process.pid)), time.perf_counter()
        self._send(rounds=rounds)
        answer = self._answer()
        wall = time.perf_counter() - wall
        cpu = cpu_seconds(tree(self._process.pid)) - cpu
        return Block(wall, cpu, int(answer["tasks"]))

    def measure_memory(self, rounds: int) -> None:
        """Train this number of rounds, and measure the memory instead of the speed."""
        self._send(rounds=rounds)
        while not self._has_answered(MEMORY_SECONDS):
            self.peak = max(self.peak, memory_bytes(tree(self._process.pid)))
        self.peak = max(self.peak, memory_bytes(tree(self._process.pid)))
        self._answer()

    def model(self) -> NDArray[Any]:
        """Return the current model as one vector ``[d]``."""
        with tempfile.TemporaryDirectory() as folder:
            self._send(save=f"{folder}/model.npy")
            self._answer()
            vector: NDArray[Any] = np.load(f"{folder}/model.npy")
        return vector

    def finish(self) -> dict[str, Any]:
        """End the run, and return the contestant's last answer."""
        self._has_run = False
        self._send(rounds=0)
        return self._answer()

    def close(self) -> None:
        """End the process, if it is running."""
        if not hasattr(self, "_process") or self._process.returncode is not None:
            return
        processes = tree(self._process.pid)
        with contextlib.suppress(OSError):
            self._commands.close()  # the contestant ends when there are no more commands
        try:
            self._process.wait(END_SECONDS)
        except subprocess.TimeoutExpired:
            for process in processes:
                with contextlib.suppress(OSError):
                    os.kill(process, signal.SIGKILL)
            self._process.wait()
        self._answers.close()
        self._output.close()

    def _send(self, **command: Any) -> None:
        """Send a command."""
        try:
            self._commands.write(json.dumps(command).encode() + b"\n")
            self._commands.flush()
        except OSError:
            raise self._failure("has ended") from None

    def _has_answered(self, seconds: float) -> bool:
        """Wait for an answer for at most this time, and return whether there is one."""
        return bool(select.select([self._answers], [], [], seconds)[0])

    def _answer(self) -> dict[str, Any]:
        """Wait for the answer to the last command, and return its values."""
        if not self._has_answered(ANSWER_SECONDS):
            raise self._failure(f"does not answer within {ANSWER_SECONDS:g} s")
        line = self._answers.readline()
        if not line:
            raise self._failure("has ended")
        values: dict[str, Any] = json.loads(line)
        return values

    def _failure(self, why: str) -> RuntimeError:
        """Return the error for a contestant that has failed, with the last lines that it has printed."""
        self._output.seek(0)
        last = self._output.read().decode(errors="replace").strip().splitlines()[-15:]
        return RuntimeError("\n".join([f"{self.name} {why}; its last output:", *last]))


@contextmanager
def contest(contestants: Sequence[Contestant]) -> Iterator[Sequence[Contestant]]:
    """Context after which the processes of all contestants have ended."""
    try:
        yield contestants
    finally:
        for each in contestants:
            each.close()


@dataclass
class Measured:
    """The measurements of one contestant.

    Attributes:
        name: the contestant's.
        first_round: seconds from its start to the end of its first round.
        blocks: a block for each repeat.
        reference: the blocks of the first contestant in the same repeats.
        peak: largest measured memory of its processes (bytes).
    """

    name: str
    first_round: float
    blocks: list[Block] = field(default_factory=list)
    reference: list[Block] = field(default_factory=list)
    peak: int = 0

    def speed(self, clock: Clock) -> float:
        """Return how many times faster this contestant is than the first one."""
        return speed(self.blocks, self.reference, clock)

    def seconds_per_task(self, clock: Clock) -> float:
        """Return the median seconds per client task."""
        return statistics.median(block.seconds_per_task(clock) for block in self.blocks)


def rounds_in(seconds: float, contestant: Contestant) -> int:
    """Measure how many rounds a contestant trains in about this time, and return this number, at least 1."""
    if not seconds:
        return 1
    round_seconds = contestant.train(1).wall
    if round_seconds < 0.2 * seconds:  # a single short round would be too inaccurate
        count = round(0.2 * seconds / round_seconds)
        round_seconds = contestant.train(count).wall / count
    return max(1, round(seconds / round_seconds))


def measure_in_turns(
    contestants: Sequence[Contestant], repeats: int, seconds: float, minimum: int = 1, memory: bool = True
) -> dict[str, Measured]:
    """Measure contestants in turns, and return the results by name.

    In each repeat, all contestants train for about the same time, one after another. Each repeat begins with another
    contestant.

    Args:
        contestants: contestants in runs of the same size. The others are compared with the first one.
        repeats: how often each is measured.
        seconds: about how long each trains in a repeat.
        minimum: fewest rounds in a repeat.
        memory: whether to measure the memory, too.
    """
    counts = {each.name: max(minimum, rounds_in(seconds, each)) for each in contestants}
    measured = {each.name: Measured(each.name, each.first_round) for each in contestants}
    for repeat in range(repeats):
        first = repeat % len(contestants)
        order = (*contestants[first:], *contestants[:first])
        blocks = {each.name: each.train(counts[each.name]) for each in order}
        for name, block in blocks.items():
            measured[name].blocks.append(block)
            measured[name].reference.append(blocks[contestants[0].name])
    if memory:
        for each in contestants:
            each.measure_memory(max(1, counts[each.name] // 2))
            measured[each.name].peak = each.peak
    return measured
