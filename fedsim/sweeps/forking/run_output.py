"""Sends the output and the warnings of a run's process to the launcher."""

from __future__ import annotations

import contextlib
import io
import sys
import warnings
from multiprocessing.connection import Connection
from typing import Any

from typing_extensions import override


def send(pipe: Connection | None, *message: Any) -> None:
    """Send a message to the launcher, if there is a pipe and the launcher has not exited."""
    if pipe is not None:
        with contextlib.suppress(OSError):
            pipe.send(message)


class _PipeStream(io.TextIOBase):
    """An output stream that sends whole lines to the launcher, so that the lines of different runs do not mix."""

    def __init__(self, pipe: Connection | None, message_type: str) -> None:
        self.pipe, self.message_type, self.incomplete = pipe, message_type, ""

    @override
    def write(self, text: str) -> int:
        *lines, self.incomplete = (self.incomplete + text).split("\n")
        for line in lines:
            send(self.pipe, self.message_type, line)
        return len(text)

    @override
    def close(self) -> None:
        if self.incomplete:
            self.write("\n")


_STREAMS = _PipeStream(None, "stdout"), _PipeStream(None, "stderr")
"""The same objects in a fork server and in its processes, because libraries keep the streams of their import."""


def send_output(pipe: Connection | None) -> None:
    """From now on, send all output and Python's warnings through a pipe; with None, discard them."""

    def show(message: Warning | str, category: type[Warning], file: str, line: int, *_: Any) -> None:
        send(pipe, "python warning", str(message), warnings.formatwarning(message, category, file, line))

    warnings.showwarning = show  # type: ignore[assignment]
    for stream in _STREAMS:
        stream.pipe, stream.incomplete = pipe, ""
    sys.stdout, sys.stderr = _STREAMS


def end_output() -> None:
    """Send the last lines, if they are incomplete."""
    for stream in _STREAMS:
        stream.close()
