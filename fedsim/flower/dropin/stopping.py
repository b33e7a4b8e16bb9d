"""Calls ``should_stop``, with which the user of a strategy in a Flower app ends its run early."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from flwr.app import ArrayRecord
from flwr.serverapp.strategy import Result

from fedsim.strategy import Round, Strategy, Synchronous

StopFunction = Callable[[int, Result], bool]

METRICS = ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp")
"""The attributes of Flower's ``Result`` that have metrics by round."""


class EarlyStopping:
    """Calls ``should_stop`` once for each round after round 0, in order, when all metrics of that round are known.

    Args:
        should_stop: the user's function; None for a run without one.
        strategy: the strategy of the run.
    """

    def __init__(self, should_stop: StopFunction | None, strategy: Strategy) -> None:
        self._should_stop = should_stop
        self.holds_training = should_stop is not None and _waits_for_all(strategy)
        """Whether the next round waits for the answer, as in Flower. Other methods would wait for their stragglers."""
        self.result: Result | None = None
        """The result for which ``should_stop`` has returned True."""
        self._models: deque[tuple[int, ArrayRecord]] = deque()
        """The rounds for which it was not called yet, each with its model."""

    def add(self, number: int, model: Callable[[], ArrayRecord]) -> None:
        """Note that a round has ended, with the model that a function returns."""
        if self._should_stop is not None and number and self.result is None:
            self._models.append((number, model()))

    def decide(self, metrics: Result, incomplete: float) -> bool:
        """Return whether the run should stop, given all metrics and the first round that nodes still evaluate."""
        while self._should_stop is not None and self.result is None and self._models:
            number, model = self._models[0]
            if number >= incomplete:
                break
            self._models.popleft()
            result = Result(arrays=model)
            for name in METRICS:
                setattr(result, name, {key: each for key, each in getattr(metrics, name).items() if key <= number})
            if self._should_stop(number, result):
                self.result = result
        return self.result is not None


def _waits_for_all(strategy: Strategy) -> bool:
    """Return whether each round of a strategy waits for all its clients."""
    if not isinstance(strategy, Synchronous) or not isinstance(strategy.round, Round):  # a subclass may count in it
        return False
    return strategy.round.deadline is None and strategy.round.over_selection == 1
