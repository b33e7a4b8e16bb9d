"""Tells a table of devices which local rule its steps have."""

from __future__ import annotations

from fedsim.communication.example_privacy import ExampleNoise
from fedsim.devices.traces import TraceCompute
from fedsim.local_rules.terms import terms_of
from fedsim.simulation.engine import Simulation


def time_local_rule(sim: Simulation) -> None:
    """Give the steps of a calibration's devices the time of the strategy's local rules."""
    compute, jobs = sim.system.compute, sim.strategy.jobs
    if isinstance(compute, TraceCompute) and jobs:
        private = {"privacy"} if isinstance(sim.channel.privacy, ExampleNoise) else set()  # the rules learn it later
        main = jobs.get("train") or next(iter(jobs.values()))
        compute.use_local_rule(terms_of(jobs.values()) | private, main.gradients_per_step)
