"""Strategies that call the event loop themselves."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any

from fedsim.problems import Problem
from fedsim.simulation.state.stop import Stop
from fedsim.strategy import Strategy


class ProgramLimits(Stop):
    """The limits of a :class:`ServerProgram`. There may be none, because the program ends by itself."""

    _needs_limit = False


class ServerProgram(Strategy, ABC):
    """A strategy that is a complete program, such as a Flower server app.

    The event loop calls other strategies for each event. A server program instead calls the event loop, by ``advance``,
    whenever it waits for updates. It also brings the problem that the clients train on.
    """

    interruptible: bool = False
    """Whether a signal may stop the run in the middle of an instant, because the program may wait forever."""

    @abstractmethod
    def own_problem(self) -> Problem:
        """Return the problem that the program trains on."""

    @abstractmethod
    def drive(self, fed: Any, advance: Callable[[], bool]) -> None:
        """Run the program until it ends.

        Args:
            fed: the :class:`~fedsim.simulation.engine.Simulation`, with its clients and its current model.
            advance: a function that handles the next instant, and returns False if the run has ended.
        """
