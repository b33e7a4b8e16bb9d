"""Which sites take part in a deployment, and whether they are enough.

A site is *absent* while it has no node, or if its last task has ended with an error. While fewer than ``min_sites`` are
present, the run has an *outage*: it sends no tasks, and its clock stops. The strategy does not see an outage. Its lost
tasks stay open and are sent again afterwards, as after a resume, so that no round is spent.

If all sites are required, a synchronous run without a deadline therefore gives the same model as without the outage, up
to rounding. A task that is sent again counts once as traffic, but twice for privacy. A task that expires is dropped,
unless its site is required, and the site is absent until its node has finished it. A resume may change ``min_sites``,
the two waiting times and ``ttl_seconds``, for that resume only.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Any

import numpy as np

from fedsim.core.errors import PoolLostError
from fedsim.flower.messages import DeploymentSettings
from fedsim.runs.results import format_seconds
from fedsim.runs.site_records import named_clients

logger = logging.getLogger("fedsim")


class Attendance:
    """Counts the absences of each site in real seconds, and ends an outage that lasts too long."""

    def __init__(self, clients: int, settings: DeploymentSettings, read_clock: Callable[[], float]) -> None:
        self.required = settings.min_sites
        self._longest = settings.wait_seconds if settings.outage_seconds is None else settings.outage_seconds
        self._read_clock = read_clock
        self._began = read_clock()
        self.absences = np.zeros(clients, dtype=np.int64)
        self.absent_seconds = np.zeros(clients)
        self._is_absent = np.zeros(clients, dtype=np.bool_)
        self._counted_at: float | None = None
        self._outage_since: float | None = None

    @property
    def has_outage(self) -> bool:
        """Whether the last call of :meth:`require` had too few sites."""
        return self._outage_since is not None

    def count(self, present: Collection[int]) -> None:
        """Record which clients are present now."""
        now, is_absent = self._read_clock(), np.ones_like(self._is_absent)
        is_absent[list(present)] = False
        if self._counted_at is not None:
            self.absent_seconds += (now - self._counted_at) * self._is_absent
        self.absences += is_absent & ~self._is_absent
        self._is_absent, self._counted_at = is_absent, now

    def require(self, present: Collection[int]) -> None:
        """Begin or end an outage, given the clients that have a node. The pool removes failing nodes before."""
        if len(present) >= self.required and self.has_outage:
            self._outage_since = None
            self._warn(f"the run goes on with {len(present)} of {len(self.absences)} sites")
        elif len(present) < self.required and not self.has_outage:
            self._outage_since = self._read_clock()
            self._warn(f"the run waits up to {self._longest:g} s for {self._missing(present)}")

    def _warn(self, event: str) -> None:
        # With its time, because a terminal gets each text only once.
        logger.warning("after %.0f s, %s", self._read_clock() - self._began, event)

    def check_duration(self, present: Collection[int], reasons: str) -> None:
        """Raise an error that saves the run if an outage has lasted too long; ``reasons`` ends its message."""
        if self._outage_since is not None and self._read_clock() >= self._outage_since + self._longest:
            raise PoolLostError(
                f"waited {self._longest:g} s (deployment.outage_seconds) for {self._missing(present)}" + reasons
            )

    def outage_line(self, present: Collection[int]) -> str:
        """Return for how many sites an outage waits, and how long; empty without an outage."""
        if self._outage_since is None:
            return ""
        left = max(0.0, self._outage_since + self._longest - self._read_clock())
        needed = self.required - len(present)
        return f"waiting up to {format_seconds(left)} for {needed} more of the sites; absent: {self._missing(present)}"

    def _missing(self, present: Collection[int]) -> str:
        names = named_clients(each for each in range(len(self.absences)) if each not in present)
        return f"{names} ({len(present)} of {len(self.absences)} sites ready, deployment.min_sites={self.required})"

    def snapshot(self) -> tuple[Any, ...]:
        """Return the state for :meth:`restore`."""
        return self.absences, self.absent_seconds, self._is_absent

    def restore(self, snapshot: tuple[Any, ...]) -> None:
        """Load a state returned by :meth:`snapshot`. The time in which the run was stopped does not count."""
        self.absences, self.absent_seconds, self._is_absent = snapshot
