"""Runs of references, such as centralized training: what differs in their simulation, and how they are recognised."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from fedsim.core.errors import warn_once
from fedsim.runs.results import Run
from fedsim.runs.settings import find_setting

if TYPE_CHECKING:
    from fedsim.problems import Problem
    from fedsim.simulation.engine import Simulation

REFERENCES = ("fedsim.strategies.centralized.Centralized", "fedsim.strategies.local.Local")


def reference_of(run: Run | Mapping[str, Any]) -> str | None:
    """Return the entry of ``REFERENCES`` that a run, or a configuration, is like; None if it is no reference.

    The manifest of a run knows this of subclasses, too. Otherwise the class of the strategy decides.
    """
    if isinstance(run, Run) and "reference" in run.manifest:
        return dict(zip(("pooled", "separate"), REFERENCES, strict=True)).get(str(run.manifest["reference"]))
    kind = find_setting(run.config if isinstance(run, Run) else run, "strategy._target_")
    return kind if kind in REFERENCES else None


def is_reference(config: Run | Mapping[str, Any]) -> bool:
    """Return whether a run, or a configuration, is that of a reference, whose virtual time and traffic mean nothing."""
    return reference_of(config) is not None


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
    sim.system = System(system.compute, system.network, costs=system.costs)
    sim.system.faults.on_error = system.faults.on_error
    sim.system.prepare(sim.clients, sim.randomness, sim.problem.class_counts)
    return problem
