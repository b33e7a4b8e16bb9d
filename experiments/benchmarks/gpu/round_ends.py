"""A tracker that records when the rounds of a run end, for runs in other processes."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from typing_extensions import override

import fedsim

LONGEST_WAIT = 10.0
"""Seconds after which a run continues without its neighbours."""


class RoundEnds(fedsim.Tracker):
    """Writes the real time of each round's evaluation to the run directory. An evaluation waits for the GPU.

    Args:
        jobs: how many runs of the sweep train at the same time. They begin their second round together, because short
            runs would otherwise end before their neighbours have started.
    """

    FILE = "round_ends.json"

    def __init__(self, jobs: int = 1) -> None:
        self.jobs = jobs

    @override
    def begin(self, folder: Path | None, config: Mapping[str, Any], first_round: int) -> None:
        assert folder is not None, "the runs of a sweep have directories"
        self._file = folder / self.FILE
        self._times: dict[float, float] = {}

    @override
    def evaluated(self, row: Mapping[str, float]) -> None:
        if row["round"] and not self._times:
            self._wait_for_neighbours()
        if row["round"]:
            self._times.setdefault(row["round"], time.time())

    @override
    def end(self, summary: Mapping[str, Any] | None) -> None:
        self._file.write_text(json.dumps(list(self._times.values())))

    def _wait_for_neighbours(self) -> None:
        self._file.touch()
        deadline = time.monotonic() + LONGEST_WAIT
        while len(list(self._file.parents[1].glob(f"*/{self.FILE}"))) % self.jobs and time.monotonic() < deadline:
            time.sleep(0.002)
