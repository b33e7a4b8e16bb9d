"""The process in which the rows are measured. It loads the data and starts CUDA once for all of them.

An error of CUDA can spoil its process, so the row after a failure gets a new one. multiprocessing cannot start the
process, because pfl does not work in its children.
"""

from __future__ import annotations

import os
import pickle
import subprocess
import sys
import traceback
from pathlib import Path
from typing import Any

from experiments.benchmarks.gpu.rows import Result, measure_row

LIBRARIES = ("torchvision", "transformers", "tokenizers", "peft")
"""A row that needs one of these is left out if it is not installed."""


class MissingLibraryError(Exception):
    """A row needs one of the ``LIBRARIES``; the message is its name."""


def environment() -> dict[str, str]:
    """Return variables with which ``python -P`` in any folder imports the same modules as this process."""
    return os.environ | {"PYTHONPATH": os.pathsep.join(str(Path(each).absolute()) for each in sys.path)}


class Worker:
    """Starts the process when it is needed, and sends it the rows."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None

    def measure(self, *arguments: Any) -> Result:
        """Call :func:`measure_row` in the process, which prints the traceback of an error.

        Raises:
            MissingLibraryError: if the row cannot be measured here.
            RuntimeError: if the row fails, or the process exits.
        """
        if self._process is None:
            command = [sys.executable, "-P", "-c", f"from {__name__} import serve; serve()"]
            self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment())
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        pickle.dump(arguments, process.stdin)
        process.stdin.flush()
        try:
            answer = pickle.load(process.stdout)
        except EOFError:
            answer = RuntimeError(f"its process has exited with the status {process.wait()}")
        if isinstance(answer, RuntimeError):
            self.close()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def close(self) -> None:
        """End the process, which frees its memory on the GPU."""
        if self._process is not None:
            with self._process:
                self._process.kill()
            self._process = None


def serve() -> None:
    """Measure each row whose arguments arrive on the standard input, and write its result to the standard output."""
    with os.fdopen(os.dup(sys.stdout.fileno()), "wb") as answers:
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # what libraries print must not get between the results
        while sys.stdin.buffer.peek():  # type: ignore[union-attr]
            pickle.dump(_answer(pickle.load(sys.stdin.buffer)), answers)
            answers.flush()


def _answer(arguments: tuple[Any, ...]) -> Result | Exception:
    try:
        return measure_row(*arguments)
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name in LIBRARIES:
            return MissingLibraryError(error.name)
        traceback.print_exc()
        return RuntimeError(f"{type(error).__name__}: {error}")
