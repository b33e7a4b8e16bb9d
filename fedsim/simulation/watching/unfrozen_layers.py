"""Stops a run in which a frozen parameter is unfrozen, because the vector of trained parameters cannot grow."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self, cast

from torch import Tensor
from typing_extensions import override

from fedsim.core.errors import UnfrozenError
from fedsim.problems.base import details_of
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state.live_tasks import LiveTask


class UnfrozenLayers(Account):
    """Checks the modules that the program may hold, before tasks are trained. Clients check their own copies."""

    def __init__(self, frozen: Sequence[tuple[str, Tensor]]) -> None:
        self._frozen = frozen

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        frozen = details_of(sim.problem).frozen_parameters()
        return cls(frozen) if frozen else None

    @override
    def on_clock_advance(self, sim: AccountedRun) -> None:
        # Not when tasks start, because a run ends without training those of its last instant.
        self._check()

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        if cast(Simulation, sim).clock == "wall":
            self._check()

    def _check(self) -> None:
        for name, each in self._frozen:
            if each.requires_grad:
                raise UnfrozenError.of(name)
