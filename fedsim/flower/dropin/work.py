"""Tells from the times of real nodes whether they do the local work that is sent to them."""

from __future__ import annotations

import math
import statistics

LEAST_CONTRAST = 2
"""Two tasks of a client are compared if one has at least so many times the work of the other."""

LEAST_EXPONENT = 0.15
"""Times follow the work if they grow at least as this power of it. It is 1 for tasks without any fixed time."""


class WorkTimes:
    """The shortest time that each client has taken for each amount of work. Other times include more delays."""

    def __init__(self) -> None:
        self._seconds: dict[int, dict[int, float]] = {}

    def add(self, client: int, work: int, seconds: float) -> None:
        """Note a task that a client has completed."""
        if work > 0 and seconds > 0:
            times = self._seconds.setdefault(client, {})
            times[work] = min(seconds, times.get(work, math.inf))

    def why_unrelated(self) -> str:
        """Return the times of a typical client if most clients take no longer for more work; otherwise ``""``."""
        found = []
        for client, times in self._seconds.items():
            least, most = min(times), max(times)
            if most >= LEAST_CONTRAST * least:
                text = f"client {client} takes {times[least]:.3g} s for {least} and {times[most]:.3g} s for {most}"
                found.append((math.log(times[most] / times[least], most / least), text))
        exponent, text = statistics.median_high(found or [(1.0, "")])
        return text if exponent < LEAST_EXPONENT else ""
