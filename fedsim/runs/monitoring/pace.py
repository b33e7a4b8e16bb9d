"""Estimates from the first rounds of a run how long it takes."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from fedsim.simulation.engine import Simulation


class _Mark(NamedTuple):
    """The end of a round."""

    number: int
    """How many rounds this process has seen until then."""
    seconds: float
    share: float
    updates: int
    """The number of updates at which all tasks that were running then may have arrived."""


class Pace:
    """The real time that the whole budget of a run takes, from the ends of its rounds.

    The first round has the start and the warm-up, and on a GPU the second one, too. So the pace is that of the later
    half or more of the rounds.

    Attributes:
        seconds: the time; None before the end of the second round.
    """

    def __init__(self) -> None:
        self.seconds: float | None = None
        self._round: int | None = None
        self._count = 0
        self._marks: list[_Mark] = []
        """Those of the rounds 1, 2, 4, 8 and so on."""

    def is_due(self, sim: Simulation) -> bool:
        """Return whether a round has ended since the last call. A resumed run begins within any round."""
        before, self._round = self._round, sim.round
        return self._round != before and bool(self._round)

    def add(self, sim: Simulation, share: float) -> None:
        """Note the end of a round, after which a ``share`` of the budget is used."""
        self._count += 1
        now = _Mark(self._count, time.monotonic(), share, sim.updates + sim.in_flight)
        # All running tasks are trained together, so the rounds until they have arrived take almost no time.
        usable = [each for each in self._marks if 2 * each.number <= now.number + 1 and each.updates <= sim.updates]
        if usable and share > usable[-1].share:
            self.seconds = (now.seconds - usable[-1].seconds) / (share - usable[-1].share)
        if not self._marks or now.number == 2 * self._marks[-1].number:
            self._marks.append(now)
