"""Measures where the wall time of a run goes. Only the log shows it; no result depends on it."""

from __future__ import annotations

import time
from typing import Self


class Stopwatch:
    """Adds up the seconds of the parts of a run: ``with stopwatch.part("training"): ...``.

    The time of a nested part does not count for the outer one. Time outside all parts counts as ``server``.
    """

    def __init__(self) -> None:
        self._seconds = {"training": 0.0, "evaluation": 0.0, "server": 0.0, "checkpoints": 0.0}
        self._open = ["server"]
        self._since = time.perf_counter()

    def part(self, name: str) -> Self:
        """Begin a part, and return the context whose exit ends it."""
        self._count()
        self._open.append(name)
        return self

    def __enter__(self) -> None:
        pass

    def __exit__(self, *error: object) -> None:
        self._count()
        self._open.pop()

    def _count(self) -> None:
        before, self._since = self._since, time.perf_counter()
        self._seconds[self._open[-1]] += self._since - before

    def seconds(self) -> dict[str, float]:
        """Return the seconds so far, by part."""
        self._count()
        return dict(self._seconds)
