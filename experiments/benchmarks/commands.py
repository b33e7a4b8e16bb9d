"""How a contestant gets commands from the benchmark: a line of JSON for each command, and one for each answer.

- ``{"tensors": PATH, "workload": TEXT}``: begin a run of a workload; there is no answer
- ``{"rounds": 5}``: train 5 rounds; the answer is ``{"tasks": N}``, the number of client tasks in them
- ``{"save": PATH}``: write the model to a file; the answer is ``{}``
- ``{"rounds": 0}``: end the run; the answer may have its results

A process makes one run after another, because loading its libraries takes longer than most measurements.

Contestants run in other environments, so this module needs neither fedsim nor torch.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from experiments.benchmarks.workloads import Workload, from_json


class Commands:
    """Reads commands from standard input, and writes answers to standard output.

    Everything else that the process prints goes to standard error, so that no library can disturb the answers.
    """

    def __init__(self) -> None:
        self._answers = os.fdopen(os.dup(1), "w")
        os.dup2(2, 1)

    def runs(self) -> Iterator[tuple[str, Workload]]:
        """Yield the path of the tensors and the workload of each run, until there are no more commands."""
        for line in sys.stdin:
            command = json.loads(line)
            yield command["tensors"], from_json(command["workload"])

    def next_rounds(self, model: Callable[[], NDArray[Any]]) -> int:
        """Wait for the next command to train, and return its number of rounds; 0 at the end.

        Commands to save the model are executed while waiting.

        Args:
            model: returns the current model as a vector ``[d]``.
        """
        for line in sys.stdin:
            command = json.loads(line)
            if "save" in command:
                np.save(command["save"], model())
                self.answer()
            else:
                return int(command["rounds"])
        return 0

    def answer(self, **values: Any) -> None:
        """Report that a command is complete, with some values."""
        print(json.dumps(values), file=self._answers, flush=True)
