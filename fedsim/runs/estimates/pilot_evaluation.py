"""The evaluations of a pilot: it measures the first ones, and only counts the others."""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from statistics import median
from typing import NamedTuple

from typing_extensions import override

from fedsim.runs.estimates.clock import seconds_when_idle
from fedsim.simulation.evaluating.evaluation import Evaluation


class _Kind(NamedTuple):
    """What decides the time of an evaluation."""

    includes_clients: bool
    has_new_model: bool
    """On a grid of time, an unchanged model is not evaluated again."""


class PilotEvaluation(Evaluation):
    """Takes the place of the evaluation of a run that has not begun, and evaluates for about ``seconds``."""

    def __init__(self, evaluation: Evaluation, seconds: float) -> None:
        vars(self).update(vars(evaluation))  # with all that the preparation has added to it
        self._allowed = seconds
        self.spent = 0.0
        """The seconds of the evaluations that were made."""
        self._times: dict[_Kind, list[float]] = defaultdict(list)
        """Those of each one except the first, which is the warm-up."""
        self._measured_seconds = 0.0
        self._skipped: Counter[_Kind] = Counter()
        self._scheduled: Counter[_Kind] = Counter()
        """The evaluations of rounds or of the grid. Those within rounds soon become rare."""

    @override
    def _evaluate_due(self, round: int) -> None:
        is_first = self._evaluated_at is None
        super()._evaluate_due(round)
        if not is_first:
            self._scheduled[self._latest_kind] += 1

    @override
    def _evaluate(self, include_clients: bool) -> None:
        before = self._evaluated_at
        is_new = before is None or self.due_time is None or before[2] != self.sim.version
        self._latest_kind = kind = _Kind(include_clients, is_new)
        if self._times[kind] and self._measured_seconds >= self._allowed:
            self._skipped[kind] += 1
            self._evaluated_at = self._moment()
            return
        began = seconds_when_idle(self.sim.pool.device)
        super()._evaluate(include_clients)
        seconds = seconds_when_idle(self.sim.pool.device) - began
        self.spent += seconds
        if before is not None:
            self._times[kind].append(seconds)
            self._measured_seconds += seconds

    def measure_rare(self) -> None:
        """Make an evaluation if none was due after the first, so that the later ones get a time."""
        if self.every and not self._scheduled:
            self._evaluate(bool(self.client_every))
            self._scheduled[self._latest_kind] += 1

    def further(self, rounds: float, seconds: float) -> int:
        """Return the number of evaluations in further rounds, which take so many virtual seconds."""
        if not self.every:
            return 0
        if self.due_time is not None and self.seconds is not None:
            return math.ceil(seconds / self.seconds)
        return math.ceil(rounds / self.every)

    def missing_seconds(self, further: int) -> float:
        """Return the time of the evaluations that were skipped, and of ``further`` scheduled ones."""
        of_scheduled = self._seconds_of(self._scheduled) / max(self._scheduled.total(), 1)
        return self._seconds_of(self._skipped) + further * of_scheduled

    def _seconds_of(self, counts: Counter[_Kind]) -> float:
        return sum(count * median(self._times[kind]) for kind, count in counts.items())
