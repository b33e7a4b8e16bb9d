"""Lets programs take turns on Linux, so that a slow phase of the machine affects all alike.

Only one of them runs at a time. The others are stopped by a signal, so a program needs no code for this.
"""

from __future__ import annotations

import math
import os
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from experiments.benchmarks.processes import peak_bytes

POLL_SECONDS = 0.02

ONE_THREAD = {"OMP_NUM_THREADS": "1", "TOKENIZERS_PARALLELISM": "false"}


def end_turn() -> None:
    """Stop the calling program until its next turn."""
    os.kill(os.getpid(), signal.SIGSTOP)


class Program:
    """A process that runs only in its turns.

    Attributes:
        seconds: its processor time so far.
        peak: its largest memory so far (bytes).
    """

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self._process, self._log = process, log
        self.seconds, self.peak = 0.0, 0
        process.send_signal(signal.SIGSTOP)
        self._wait(math.inf)

    @property
    def has_exited(self) -> bool:
        """Whether it has exited, in one of its turns."""
        return self._process.returncode is not None

    def turn(self, limit: float = math.inf) -> float:
        """Run until :func:`end_turn`, the exit, or for ``limit`` seconds, and return the processor time of this turn.

        Raises:
            RuntimeError: with the end of its output, if the program fails.
        """
        before = self.seconds
        os.kill(self._process.pid, signal.SIGCONT)
        self._wait(time.monotonic() + limit)
        return self.seconds - before

    def _wait(self, deadline: float) -> None:
        pid, has_changed = self._process.pid, 0
        while not has_changed:
            time.sleep(POLL_SECONDS)
            with suppress(OSError):  # it has just exited
                self.peak = peak_bytes(pid)
            if time.monotonic() > deadline:
                os.kill(pid, signal.SIGSTOP)
            has_changed, status, usage = os.wait4(pid, os.WNOHANG | os.WUNTRACED)
        self.seconds = usage.ru_utime + usage.ru_stime
        if not os.WIFSTOPPED(status):
            self._process.returncode = os.waitstatus_to_exitcode(status)
        if self._process.returncode:
            raise RuntimeError(f"{self._log.stem}: status {self._process.returncode}: {self._log.read_text()[-2000:]}")


@contextmanager
def started(command: Sequence[str], log: Path) -> Iterator[Program]:
    """Context with a program on one thread that waits for its first turn. It is killed at the end."""
    with log.open("w") as file:
        process = subprocess.Popen(command, stdout=file, stderr=file, env=os.environ | ONE_THREAD)
    try:
        yield Program(process, log)
    finally:
        process.kill()
        process.wait()


def run_to_end(programs: Sequence[Program], turn_seconds: float) -> None:
    """Give the programs turns of equal length until all have exited."""
    while running := [each for each in programs if not each.has_exited]:
        for each in running:
            each.turn(turn_seconds)
