"""Records which nodes have a task, for the later runs of their federation.

A node finishes its task even if the run has ended, and handles the first message of the next run only afterwards.
Flower does not tell such a node from one that hangs.

The record is ``open_tasks`` in the federation's folder. A later run waits for such a node even beyond
``deployment.wait_seconds``, and gives one that disconnects that time to come back. Without the record, a resume waits
up to ``deployment.ttl_seconds`` for each connected node.
"""

from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from fedsim.core.disk.files import read_json, write
from fedsim.flower.messages import DeploymentConfig


class OpenTasks:
    """A file in the federation's folder for each node that owes a reply, with its client and the task's expiry."""

    def __init__(self, config: DeploymentConfig, read_clock: Callable[[], float]) -> None:
        self._read_clock, self._ttl = read_clock, config.settings.ttl_seconds
        self._folder: Path | None = None
        if "folder" in config.launch:
            self._folder = Path(config.launch["folder"], "open_tasks")
        self._assumed_expiry = read_clock()
        """The expiry for nodes without a file. A run without records may have sent a task just before its resume."""
        has_records = self._folder is not None and self._folder.is_dir()
        if config.resume and not has_records and not config.is_local:
            self._assumed_expiry += self._ttl

    def add(self, node: int, client: int) -> None:
        """Record a task that is sent now."""
        if self._folder is None:
            return
        record = {"client": client, "clock": self._read_clock() + self._ttl, "date": time.time() + self._ttl}
        with contextlib.suppress(OSError):  # this run does not need the record
            self._folder.mkdir(exist_ok=True)
            write(self._folder / f"{node}.json", [json.dumps(record).encode()])

    def remove(self, node: int) -> None:
        """Record that a node has replied."""
        if self._folder is not None:
            with contextlib.suppress(OSError):
                (self._folder / f"{node}.json").unlink()

    def seconds_left(self, offers: Mapping[int, int]) -> dict[int, float]:
        """Return the time until each open task expires, by client, given the client id offered to each node."""
        tasks = (self._read(node, offered) for node, offered in offers.items())
        return {client: seconds for client, seconds in tasks if seconds > 0}

    def _read(self, node: int, offered: int) -> tuple[int, float]:
        if self._folder is not None:
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
                record = read_json(self._folder / f"{node}.json")
                # The run's clock begins again after a reboot, and the date may be set back.
                return int(record["client"]), min(record["clock"] - self._read_clock(), record["date"] - time.time())
        return offered, self._assumed_expiry - self._read_clock()
