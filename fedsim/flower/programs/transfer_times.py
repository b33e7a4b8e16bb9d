"""Measures at the superlink when a node downloads a task and uploads its reply.

Flower only gives a server app whole replies. The superlink sees each request of a node, and starts the server app on
its own machine. So it writes the times of each reply to a small file, which the server app reads. All times are from
the clock of this machine, and none is reported by a node.

Two machines' clocks cannot be compared, so training is recorded as if it began right after the download. With another
superlink, or a server app that was started elsewhere, the time outside training is split evenly between download and
upload.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

FOLDER_VARIABLE = "FEDSIM_TRANSFER_TIMES"
"""The environment variable with the folder of the files, which the server app inherits from the superlink."""

MOST_MESSAGES = 10_000
"""The times of older messages are deleted. The server app only reads those of the tasks that it still waits for."""


class TransferTimes(NamedTuple):
    """The times of one message and its reply, in ascending order (ns of ``time.monotonic_ns``)."""

    download_start: int
    download_end: int
    upload_start: int
    upload_end: int


def take_times(message_id: str, origin: int) -> TransferTimes | None:
    """Return the times of a message, counted from ``origin`` (ns), and delete them; None if they were not measured."""
    if FOLDER_VARIABLE not in os.environ:
        return None
    path = Path(os.environ[FOLDER_VARIABLE], message_id)
    try:
        times = TransferTimes(*(int(each) - origin for each in path.read_text().split()))
        path.unlink()
    except (OSError, ValueError, TypeError):
        return None
    return times


class TransferClock:
    """Writes the :class:`TransferTimes` of each reply to a file in ``folder``, whose name is the id of its message."""

    def __init__(self, folder: Path, read_clock: Callable[[], int] = time.monotonic_ns) -> None:
        self.folder, self._read_clock = folder, read_clock
        self._times: dict[str, list[int]] = {}
        """The times that each message has so far, by its id, oldest message first."""
        self._uploads: dict[str, tuple[str, set[str]]] = {}
        """The id of the message and those of the missing objects, by the id of the session that uploads the reply."""
        self._lock = threading.Lock()

    def install(self, fleet: ModuleType) -> None:
        """Replace functions in Flower's module for the nodes, and name the folder to the processes started later."""
        shutil.rmtree(self.folder, ignore_errors=True)
        os.environ[FOLDER_VARIABLE] = str(self.folder)
        for name in ("pull_messages", "confirm_message_received", "push_messages", "push_object"):
            setattr(fleet, name, partial(self._call, getattr(fleet, name), getattr(self, f"_{name}")))

    def _call(self, original: Callable[..., Any], note: Callable[[Any, Any], None], request: Any, **more: Any) -> Any:
        response = original(request=request, **more)
        with self._lock, contextlib.suppress(OSError):  # a full disk must not end the run
            note(request, response)
        return response

    def _pull_messages(self, request: Any, response: Any) -> None:
        for message in response.messages_list:
            self._times.setdefault(message.metadata.message_id, [self._read_clock()])  # a node may repeat its request
        while len(self._times) > MOST_MESSAGES:
            del self._times[oldest := next(iter(self._times))]
            (self.folder / oldest).unlink(missing_ok=True)

    def _confirm_message_received(self, request: Any, response: Any) -> None:
        self._add(request.message_object_id, 1)

    def _push_messages(self, request: Any, response: Any) -> None:
        message_id = request.messages_list[0].metadata.reply_to_message_id
        self._add(message_id, 2)
        self._uploads[response.session_id] = message_id, set(response.objects_to_push)
        if len(self._uploads) > MOST_MESSAGES:
            del self._uploads[next(iter(self._uploads))]

    def _push_object(self, request: Any, response: Any) -> None:
        if not response.stored or request.session_id not in self._uploads:
            return
        message_id, missing = self._uploads[request.session_id]
        missing.discard(request.object_id)
        if not missing:
            del self._uploads[request.session_id]
            if self._add(message_id, 3):
                self.folder.mkdir(parents=True, exist_ok=True)
                (self.folder / message_id).write_text(" ".join(map(str, self._times[message_id])))

    def _add(self, message_id: str, position: int) -> bool:
        """Store the present time if it is the next one of a message that was delivered; return whether it is."""
        is_next = len(self._times.get(message_id, ())) == position
        if is_next:
            self._times[message_id].append(self._read_clock())
        return is_next
