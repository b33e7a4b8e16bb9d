"""Virtual time in whole nanoseconds, and the queue of future events.

All events of the same time form an *instant*. They are handled in a fixed order: by phase, then by client, then by
task, and then in the order in which they were added.

Time is an integer because the results of a run depend on which events are simultaneous. With floats, a client that has
taken 0.1 s and then 0.2 s would arrive after one that has taken 0.3 s, and the two would fall into different instants.
"""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from enum import IntEnum
from heapq import heappop, heappush
from typing import Any, overload

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import SimulationError

NS = 1_000_000_000
"""Nanoseconds in a second."""

SHORTEST = 1e-9
"""Minimum of settings for slots and periods, in seconds."""

LONGEST = 2**60
"""Maximum duration in nanoseconds (36 years). Longer samples of heavy-tailed distributions are reduced to it, so
that the sum of a few durations still fits into an int64."""

Nanoseconds = NDArray[np.int64]
"""An array of times or durations in virtual time."""


def to_ns(seconds: float) -> int:
    """Convert seconds to nanoseconds, rounded to the nearest."""
    return round(seconds * NS)


@overload
def nanoseconds(seconds: float) -> int: ...
@overload
def nanoseconds(seconds: NDArray[np.float64]) -> Nanoseconds: ...
def nanoseconds(seconds: float | NDArray[np.float64]) -> int | Nanoseconds:
    """Convert one duration or an array of durations from seconds to nanoseconds, rounded to the nearest.

    Unlike :func:`to_ns`, this reduces durations above ``LONGEST``, including infinite ones, to ``LONGEST``.
    """
    if isinstance(seconds, float):  # NumPy is slow for one number
        duration = float(seconds) * NS
        if duration < LONGEST:
            return round(duration)
        return LONGEST
    return np.rint(np.minimum(seconds * NS, float(LONGEST))).astype(np.int64)


def whole_periods(seconds: float | NDArray[np.float64], period: float) -> NDArray[np.int64]:
    """Return how many periods of ``period`` seconds each duration in seconds takes, rounded up.

    The division uses whole nanoseconds. With floats, 2.1 / 0.3 is 7.000000000000001, which would be rounded up to 8.
    """
    durations = np.rint(np.asarray(seconds) * NS).astype(np.int64)
    periods: NDArray[np.int64] = -(-durations // to_ns(period))  # `//` rounds down, so this rounds up
    return periods


class Phase(IntEnum):
    """The kinds of events, in their order within one instant.

    Arrivals come first. So an update that arrives exactly at a deadline or a timer is in time, and one that arrives
    exactly when its client goes offline is not lost.
    """

    ARRIVAL = 0
    """An update arrives at the server."""
    MESSAGE = 1
    """A message from one client to another arrives, or a gossip step is complete."""
    TASK_LOST = 2
    """The server notices that a task is lost, or that its deadline has passed."""
    AVAILABILITY = 3
    """Clients come online or go offline."""
    TIMER = 4
    """A timer of the strategy is due."""
    SCHEDULE = 5
    """An event without effect, after which the strategy's ``schedule`` is called."""


class EventQueue:
    """A virtual clock and its future events.

    An event is any object; :meth:`run_instant` passes it to a function that handles it.

    Args:
        limit: maximum number of events in one instant. If a strategy adds an event at the same time for each event that
            it gets, the clock never advances. This limit turns such an endless loop into an error.
    """

    is_in_instant = False
    """Whether :meth:`run_instant` is running. Snapshots leave this out, because they are taken between instants."""

    def __init__(self, limit: int = 1_000_000) -> None:
        self.now = 0
        """Current time in nanoseconds. It may be set to any time before the next event."""
        self.limit = limit
        self.handled = 0
        """Number of events handled so far."""
        self._heap: list[tuple[int, int, int, int, int, Any]] = []
        """A heap of ``(time, phase, client, task, number, event)``. Python compares tuples from the left, which gives
        the order of events. No two events have the same number, so the events themselves are never compared."""
        self._sequence = 0
        """Number of the newest event."""
        self._cancelled: set[int] = set()
        """Numbers of events that are still in the heap and will be skipped."""

    def __len__(self) -> int:
        return len(self._heap) - len(self._cancelled)

    def add(self, time: int, phase: int, event: Any, client: int = -1, task: int = -1) -> int:
        """Add an event, and return its number for :meth:`cancel`.

        Args:
            time: when the event happens (ns).
            phase: the :class:`Phase` of the instant in which it is handled.
            event: any object.
            client: id of the event's client, by which the events of a phase are ordered; -1 without a client.
            task: id of the event's task, by which the events of a client are ordered; -1 without a task.

        Raises:
            ValueError: if ``time`` is in the past.
        """
        if time < self.now:
            raise ValueError(f"cannot schedule at {time} ns: it is already {self.now} ns")
        self._sequence += 1
        heappush(self._heap, (time, int(phase), client, task, self._sequence, event))
        return self._sequence

    def cancel(self, number: int) -> None:
        """Remove the event with this number, which must not have been handled yet."""
        # Removing an entry from the middle of a heap needs a search. So the event stays, and is skipped at the top.
        self._cancelled.add(number)

    def next_time(self) -> int | None:
        """Return the time of the next event (ns), or None if the queue is empty."""
        heap = self._heap
        cancelled = self._cancelled
        while heap:
            time, _, _, _, number, _ = heap[0]
            if number not in cancelled:
                return time
            cancelled.remove(number)
            heappop(heap)
        return None

    def run_instant(self, handle: Callable[[Any], None], conclude: Callable[[], bool] = lambda: False) -> None:
        """Advance the clock to the next event, and handle all events of that time, including newly added events.

        Args:
            handle: a function that handles an event.
            conclude: a function that is called when no event of this time is left. If it returns False, the instant
                ends. If it returns True, the queue handles the events that the function has added, and calls it again.
                Each such call counts as an event, so that ``limit`` also stops a function that never returns False.

        Raises:
            SimulationError: if the queue is empty, or the instant has more than ``limit`` events.
        """
        heap = self._heap
        cancelled = self._cancelled
        maximum_handled = self.handled + self.limit
        time = self.next_time()
        if time is None:
            raise SimulationError(f"nothing left to happen at {self.now / NS:.6g} s of virtual time")
        self.now = time
        self.is_in_instant = True
        while True:
            if heap and heap[0][0] == time:  # the next event belongs to this instant
                _, _, _, _, number, event = heappop(heap)
                if number in cancelled:
                    cancelled.remove(number)
                    continue
                handle(event)
            else:
                has_done_something = conclude()
                if not has_done_something:
                    self.is_in_instant = False
                    return
            self.handled += 1
            if self.handled > maximum_handled:
                raise SimulationError(
                    f"more than {self.limit} events at {time / NS:.6g} s of virtual time: "
                    "the strategy answers each event with another one and time stands still"
                )

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`. The events in it are shared with this queue, not copied."""
        return {name: copy(value) for name, value in vars(self).items() if name != "is_in_instant"}

    def restore(self, snapshot: dict[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`."""
        for name in vars(self).keys() - {"is_in_instant"}:
            setattr(self, name, copy(snapshot[name]))
