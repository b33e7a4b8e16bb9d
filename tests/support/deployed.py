"""Compares a deployment with its simulation."""

from __future__ import annotations

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.flower.messages import DeploymentConfig
from support import Given, plain_system


def assembled(grid):
    held = DeploymentConfig.parse(grid.run_config)
    return Assembly({**held.config, "out": None}, held.choices)


def simulated(grid, speeds, observer=None):
    parts = assembled(grid)
    system = plain_system(Given(*speeds))
    return fedsim.simulate(
        parts.strategy, parts.problem, system, stop=parts.stop, clients=parts.clients, cohort=parts.cohort,
        compression=parts.compression, attack=parts.attack, privacy=parts.privacy, observer=observer,
    )  # fmt: skip


def difference(one, other):
    return max(float((one[name] - other[name]).abs().max()) for name in one)
