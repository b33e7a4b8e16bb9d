"""Sets up differential privacy for a run: checks that a guarantee holds, and makes the strategy add the noise."""

from __future__ import annotations

import numpy as np

from fedsim.aggregation import Mean
from fedsim.communication.privacy import Accountant, GaussianNoise, PrivateMean
from fedsim.core.checks import (
    ConfigError,
)
from fedsim.devices.availability import Always
from fedsim.simulation.engine import Simulation
from fedsim.strategy import Synchronous


def prepare_privacy(sim: Simulation) -> None:
    """Check the privacy budget, and with ``privacy.noise_by=server`` make the strategy add noise to its mean.

    Raises:
        ConfigError: if the strategy does not use a plain mean of updates with equal weights, or if the privacy budget
            is too small for a single update.
    """
    privacy, accountant = sim.channel.privacy, sim.channel.accountant
    if not isinstance(privacy, GaussianNoise) or accountant is None:
        return
    if sim.strategy.adds_noise:
        raise ConfigError(f"privacy: must be none, {type(sim.strategy).__name__} adds noise itself")
    if getattr(sim.strategy, "weighting", "uniform") != "uniform":
        raise ConfigError(
            "strategy.weighting=samples: must be uniform with privacy, which does not hide numbers of examples"
        )
    if privacy.noise_by == "server":
        _add_noise_to_mean(sim, privacy, accountant)
    if accountant.is_spent():
        raise ConfigError(f"privacy.budget={privacy.budget}: the first update would exceed it, use more noise")


def _add_noise_to_mean(sim: Simulation, privacy: GaussianNoise, accountant: Accountant) -> None:
    """Replace the strategy's mean of updates by a mean with clipping and noise."""
    strategy = sim.strategy
    name = type(strategy).__name__
    if not strategy.uses_aggregator():
        raise ConfigError(f"privacy.noise_by=server: {name} {strategy.no_aggregator_reason}; use client")
    if type(strategy.aggregator) is not Mean:
        rule = type(strategy.aggregator).__name__
        raise ConfigError(
            f"aggregator={rule}: must be the mean with privacy.noise_by=server, which adds noise to the sum of updates"
        )
    if getattr(strategy, "unbiased", False):
        raise ConfigError(
            "strategy.unbiased=true: must be false with privacy.noise_by=server, which needs equal weights"
        )
    # Random sampling strengthens the guarantee, but only if nothing else decides which clients take part.
    is_random = isinstance(strategy, Synchronous) and strategy.draws_independently
    if is_random and type(sim.system.availability) is Always and not sim.system.faults.dropout:
        clients_with_data = int(np.count_nonzero(sim.samples))
        accountant.sampling_rate = min(1.0, sim.cohort / clients_with_data)
    strategy.aggregator = PrivateMean(privacy, strategy.updates_at_once(sim), sim.channel.noise_source)
