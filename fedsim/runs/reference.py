"""Runs of references, such as centralized training: what differs in their simulation, and how they are recognised."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from fedsim.core.errors import warn_once

if TYPE_CHECKING:
    from fedsim.problems import Problem
    from fedsim.simulation.engine import Simulation

REFERENCES = ("fedsim.strategies.centralized.Centralized", "fedsim.strategies.local.Local")


def is_reference(config: Mapping[str, Any]) -> bool:
    """Return whether a run's configuration is that of a reference, whose virtual time and traffic mean nothing."""
    strategy = config.get("strategy")
    return isinstance(strategy, Mapping) and strategy.get("_target_") in REFERENCES


def prepare_training(sim: Simulation) -> Problem:
    """Return the problem that the pool trains. For a reference, also give ``sim`` its examples and reliable devices.

    The run is evaluated and identified by ``sim.problem``, which stays that of the methods it is compared with.
    """
    # Reports import this module, and do not need torch.
    from fedsim.devices import System
    from fedsim.devices.availability import Always
    from fedsim.strategy import Reference

    if not isinstance(sim.strategy, Reference):
        return sim.problem
    problem, system = sim.strategy.problem_to_train(sim.problem), sim.system
    sim.samples = problem.samples.copy()
    sim.samples.flags.writeable = False
    # Only a warning, so that the settings of an experiment can serve all its methods.
    if not isinstance(system.availability, Always) or system.faults.dropout:
        warn_once(f"availability and faults.dropout have no effect on {type(sim.strategy).__name__}, a reference")
    sim.system = System(system.compute, system.network)
    sim.system.faults.on_error = system.faults.on_error
    sim.system.prepare(sim.clients, sim.randomness)
    return problem
