"""Measures how long checkpoints take. Slow ones extend ``checkpoint.seconds=auto``, and a number gets a warning."""

from __future__ import annotations

import logging
from collections import deque
from statistics import median

from fedsim.runs.storage.checkpoint import USUAL_SECONDS, CheckpointSchedule

logger = logging.getLogger("fedsim")

PAUSE_FACTOR = 15
"""With ``auto``, a run works this many times as long as a checkpoint usually takes, before it writes the next one."""

LONGEST_PAUSE = 1800.0
"""The limit of this time, in seconds."""

LARGE_SHARE = 0.2
"""A run warns if a number in ``checkpoint.seconds`` lets checkpoints take more than this share of its time."""


class CheckpointPacing:
    """The durations of the last checkpoints of a run that began at ``now``. Times are those of ``time.monotonic``."""

    def __init__(self, schedule: CheckpointSchedule, now: float) -> None:
        self._schedule = schedule
        self.pause_ends = now
        """Until then, ``checkpoint.seconds`` makes no checkpoint due."""
        self._last_end = now
        # The median of three follows a state that grows, but not a single write that hangs, even the first one.
        self._durations = deque([0.0, 0.0], maxlen=3)
        self._shares = deque([0.0, 0.0], maxlen=3)
        self._has_logged = False

    def add(self, began: float, ended: float) -> None:
        """Record a checkpoint that ``checkpoint.seconds`` has made due."""
        self._durations.append(ended - began)
        self._shares.append((ended - began) / max(ended - self._last_end, 1e-9))
        self._last_end = ended
        seconds, share = self._schedule.seconds, median(self._shares)
        if self._schedule._seconds_are_auto and seconds == USUAL_SECONDS:  # a program may have assigned another number
            usual = median(self._durations)
            pause = min(PAUSE_FACTOR * usual, LONGEST_PAUSE)
            if pause > USUAL_SECONDS:
                self.pause_ends = ended + pause
                text = f"checkpoints take {usual:.3g} s, so checkpoint.seconds is extended to {pause:.4g} s"
                self._log_once(logging.INFO, text)
        elif seconds is not None and share > LARGE_SHARE:
            self._log_once(
                logging.WARNING,
                f"checkpoint.seconds={seconds:g}: checkpoints take {share:.0%} of the run's time; raise it, or set "
                "checkpoint.seconds=auto",
            )

    def _log_once(self, level: int, text: str) -> None:
        if not self._has_logged:
            self._has_logged = True
            logger.log(level, "%s", text)
