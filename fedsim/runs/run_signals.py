"""Saves a run after a signal, at the end of the instant."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from fedsim.core.process import SignalHandler
from fedsim.runs.foreign_handlers import ForeignHandlers
from fedsim.runs.storage.recorder import Recorder
from fedsim.simulation.engine import Simulation
from fedsim.simulation.program import ServerProgram


class RunSignals:
    """The handlers of signals during one run. A run without a directory cannot be saved, and gets none."""

    def __init__(self, sim: Simulation, recorder: Recorder) -> None:
        self._recorder, strategy = recorder, sim.strategy

        def cannot_wait() -> bool:
            """A server program, such as a Flower app, may wait forever and never reach the end of the instant."""
            return isinstance(strategy, ServerProgram) and strategy.interruptible

        self._own = SignalHandler(cannot_wait)
        self.foreign = ForeignHandlers(cannot_wait)

    @contextlib.contextmanager
    def handled(self) -> Iterator[None]:
        """Context of the run."""
        if self._recorder.directory is None:
            yield
            return
        with self.foreign, self._own:
            yield

    def check(self, sim: Simulation) -> None:
        """After an instant, save the run for a foreign handler and call it, or raise an :class:`Interrupted`."""
        if self.foreign.pending and sim.stopped is None:  # at its end, the run writes its results first
            self._recorder.save(sim)
            self.foreign.call()
        self._own.check()
