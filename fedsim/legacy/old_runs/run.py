"""Adapts today's objects to a run that an earlier release began."""

from __future__ import annotations

from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any

from fedsim.communication.privacy import Accountant
from fedsim.legacy.old_runs import checkpoints, clock
from fedsim.runs import Run
from fedsim.runs.grouping.corrections import PARAMETERS, began_in, corrections_since
from fedsim.runs.preparation.flops import prepare_flops
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state import logger


class OldRun:
    """The steps of a resume that depend on the release that began ``run``."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._accountant: Accountant | None = None

    def is_before(self, *release: int) -> bool:
        """Return whether the run is known to have begun before a release."""
        return () < began_in(self._run) < release

    def prepare_clock(self, sim: Simulation) -> None:
        """Give a simulation the rules for virtual time that the run began with."""
        if self.is_before(0, 4):
            clock.prepare_clock(sim, self._run)
        else:
            prepare_flops(sim, self._run.path)

    def restoring(self, sim: Simulation, state: dict[str, Any]) -> AbstractContextManager[None]:
        """Context in which ``sim`` can restore the state from one of the run's checkpoints."""
        self._accountant = checkpoints.outdated_accountant(sim, state)
        return checkpoints.restoring(sim, state)

    def announce(self, sim: Simulation) -> None:
        """Correct the epsilon of the restored ``sim``, and warn of each result that was corrected since it began."""
        if self._accountant is not None:
            checkpoints.correct(sim, self._accountant)
        sharing = sim.problem.sharing
        size = sim.layout.size if sharing is None else sharing.parameter_count
        for each in corrections_since(replace(self._run, in_memory={PARAMETERS: size})):
            logger.warning("this run %s", each.mark)
