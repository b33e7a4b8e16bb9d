"""The process that serves a run's tasks at a node. It stays, so that libraries, data and model are loaded only once.

:mod:`fedsim.flower.programs.task_runner` starts it with the arguments of Flower's program ``flwr-clientapp``, and
writes a line for each task to its standard input: the task's token, and the offset of Flower's clock. The process exits
when this input ends, as when the supernode is killed.
"""

from __future__ import annotations

import os
import random
import signal
import sys
import threading
import time
from queue import SimpleQueue
from typing import Any, TextIO

from fedsim.flower import internals
from fedsim.flower.programs import node_clock
from fedsim.flower.programs.freed_answers import free_answers_at_once
from fedsim.flower.programs.task_runner import EXIT_SECONDS


def main() -> None:
    """Handle one message for each token, as ``flwr-clientapp`` does."""
    arguments, lines = sys.argv, SimpleQueue[str]()
    threading.Thread(target=_read_lines, args=(open(os.dup(0)), lines), daemon=True).start()  # noqa: SIM115
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # the user's code must not wait for input
    internals.skip_node_programs()
    internals.wrap_here("exit_of_task", lambda _: _end_task)
    free_answers_at_once()
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGQUIT)}
    while line := lines.get():
        token, offset = line.split()
        sys.argv = [*arguments, "--token", token]
        node_clock.shift(float(offset))
        internals.flwr_clientapp()
        for number, handler in handlers.items():  # each of Flower's handlers would keep the one before it
            signal.signal(number, handler)
        _seed_generators()


def _read_lines(pipe: TextIO, lines: SimpleQueue[str]) -> None:
    for line in pipe:
        lines.put(line)
    lines.put("")
    time.sleep(EXIT_SECONDS)
    os._exit(1)


def _end_task(**_: Any) -> None:
    """Stands for Flower's exit after a task. Its handlers report the task's end to the supernode."""
    internals.exit_handlers(run_before_force_exit=True)
    internals.exit_handlers(run_before_force_exit=False)
    sys.stdout.flush()


def _seed_generators() -> None:
    """Seed the global generators from the system. After a task that seeds them, a mod would repeat its noise."""
    random.seed()
    for module in sys.modules.keys() & {"numpy.random", "torch"}:
        sys.modules[module].seed()


if __name__ == "__main__":
    main()
