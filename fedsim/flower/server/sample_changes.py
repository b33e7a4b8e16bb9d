"""Calls a strategy's ``on_samples`` when nodes have reported other numbers of examples.

With sample weights, SCAFFOLD, FedDyn and FedADMM store one more vector for each site to correct their sums, and FedPE
and FedPG always do. With FedAsync and discounts of stale updates, the model also depends on the order of arrivals.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fedsim.core.user_code.shortcuts import ending_override
from fedsim.simulation.engine import Simulation
from fedsim.strategy import Strategy


def report_samples(sim: Simulation, before: NDArray[np.int64], has_changed: bool) -> None:
    """Call ``on_samples``, and warn if a user's strategy lacks it.

    Args:
        sim: the run.
        before: the numbers of examples at the strategy's start, or at the last call.
        has_changed: False if measurements have only replaced estimates.
    """
    if not _handles_changes(sim.strategy):
        if not has_changed:  # an inherited method could replace weights that the user's `start` has set
            return
        sim.announce(
            f"the clients' numbers of examples have changed, and {type(sim.strategy).__name__} does not define "
            "on_samples(fed, before): weights and sums that it has computed from fed.samples are outdated. If it keeps "
            "none, let the method only call that of its base class",
            "changed numbers of examples",
        )
    sim.strategy.on_samples(sim, before)


def _handles_changes(strategy: Strategy) -> bool:
    """Return whether the user's classes define ``on_samples``, or leave the start and the updates to fedsim's."""
    if ending_override(strategy, ["on_samples"]) is not None:
        return True
    return ending_override(type(strategy), ("start", "on_reply", "aggregate")) is None
