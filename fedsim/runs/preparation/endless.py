"""Finds settings with which a simulation would compute for days before its first round ends."""

from __future__ import annotations

import numpy as np

from fedsim.client import LocalSGD
from fedsim.core.checks import MOST_ITERATIONS
from fedsim.core.errors import ConfigError, warn_once
from fedsim.problems import ScheduleOnly
from fedsim.simulation.engine import Simulation
from fedsim.simulation.program import ServerProgram

MANY_EVALUATIONS, MOST_EVALUATIONS = 1e3, 1e6
"""More evaluations during one local step get a warning, and are rejected. Each adds a row to the table ``metrics``."""


def check_endless(sim: Simulation) -> None:
    """Warn of such settings, or reject them with a :class:`ConfigError`."""
    if not isinstance(sim.strategy, ServerProgram):  # an app trains and evaluates in its own way
        _check_evaluation_grid(sim)
        _warn_of_long_tasks(sim)


def _check_evaluation_grid(sim: Simulation) -> None:
    seconds = sim.evaluation.seconds
    if seconds is None or sim.evaluation.due_time is None:
        return
    step = min(float(np.median(sim.system.compute.seconds_per_step)), sim.limits.time_limit or np.inf)
    line = (
        f"eval_seconds={seconds:g}: makes {step / seconds:,.0f} evaluations in {step:.3g} s, within one local step (at "
        f"most {MOST_EVALUATIONS:,.0f} are allowed); set it to {step:.1g} or more"
    )
    if step > MOST_EVALUATIONS * seconds:
        raise ConfigError(line)
    if step > MANY_EVALUATIONS * seconds:
        warn_once(line)


def _warn_of_long_tasks(sim: Simulation) -> None:
    if isinstance(sim.problem, ScheduleOnly):
        return
    largest = sim.samples.argmax(0, keepdims=True)
    for rule in sim.strategy.jobs.values():
        # An override may count its calls.
        if (steps := LocalSGD.local_steps(rule, largest, sim.samples[largest]).item()) > MOST_ITERATIONS:
            key = "epochs" if rule.steps is None else "steps"
            warn_once(f"local.{key}: one task has {steps:,} local steps, which may take hours or days; lower it")
