"""Ends a run on nodes whose tasks all fail.

A run that has no update yet ends with the tasks' error when each node has failed three times.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from fedsim.core.errors import PoolLostError, SimulationError
from fedsim.runs.site_records import named_clients

FIRST_FAILURES, LATER_FAILURES = 3, 10
"""A run ends when its nodes have failed so often in a row: before the first valid update, and after it."""


class Failures:
    """Counts the tasks of each client that have failed since its last valid update."""

    def __init__(self) -> None:
        self.in_a_row = Counter[int]()
        self.lost_rounds = 0
        """How often the present round was repeated, because all its tasks were lost."""
        self._last_error = ""

    def add(self, client: int, error: str) -> None:
        """Count a task that has failed with this text."""
        self.in_a_row[client] += 1
        self._last_error = error

    def check(self, clients: Iterable[int], updates: int, has_rounds: bool) -> None:
        """Raise a SimulationError if all these clients have failed too often, in a run with so many valid updates.

        A run that ``has_rounds`` of Flower's loop has an end anyway, so it only fails before its first update.
        """
        fewest = min((self.in_a_row[each] for each in clients), default=0)
        if fewest >= FIRST_FAILURES:
            self.require(updates)
        if fewest >= LATER_FAILURES and not has_rounds:
            raise SimulationError(
                f"the last {fewest} tasks of every node have failed; the last one: {self._last_error}"
            )

    def check_sites(self, clients: Iterable[int], updates: int, required: int) -> None:
        """As :meth:`check`, for a deployment that needs some of its sites. After its first update, it is saved."""
        counts = {each: self.in_a_row[each] for each in clients}
        self.check(counts, updates, has_rounds=True)
        failed = [each for each, count in counts.items() if count >= LATER_FAILURES]
        is_stuck = self.lost_rounds >= LATER_FAILURES * len(counts)  # a selection may never choose the other sites
        if failed and (is_stuck or len(counts) - len(failed) < required):
            raise PoolLostError(
                f"the last {LATER_FAILURES} tasks of {named_clients(failed)} have failed ({self._last_error})"
            )

    def require(self, updates: int) -> None:
        """Raise a SimulationError if tasks have failed, and the number of valid updates is 0."""
        if self._last_error and not updates:
            raise SimulationError(f"no node has sent a valid update; the last task: {self._last_error}")
