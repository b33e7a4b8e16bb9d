"""Estimates before a run how much memory it will keep for its clients."""

from __future__ import annotations

from contextlib import suppress

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.process import total_memory
from fedsim.core.randomness import seeded
from fedsim.simulation import ClientStates
from fedsim.simulation.engine import Simulation

LARGE_MEMORY = 2e9
"""A run that will keep more bytes than this for its clients gets a warning."""


def check_memory(sim: Simulation) -> None:
    """Warn if the vectors that a run keeps for its clients will take much memory.

    Raises:
        ConfigError: if the first round alone needs more memory than this machine has.
    """
    strategy, layout, limits = sim.strategy, sim.layout, sim.limits
    per_client = strategy.vectors_per_client(sim) * layout.size * layout.dtype.itemsize
    # A user's rule may draw from the global generators. If it fails, the first task reports the error.
    with seeded(0), suppress(Exception):
        per_client += sum(each.nbytes for each in ClientStates(strategy.jobs, layout).initial.values())
    # Only clients that have taken part have a state.
    most_updates = (limits.updates, limits.rounds and limits.rounds * sim.cohort)
    clients = max(sim.cohort, min([sim.clients, *(each for each in most_updates if each)]))
    if clients * per_client <= LARGE_MEMORY:
        return
    text = (
        f"clients={sim.clients}: {type(strategy).__name__} keeps {per_client / 1e6:,.2f} MB for a client with this "
        f"model of {layout.size:,} parameters, up to {clients * per_client / 1e9:,.1f} GB in all"
    )
    remedy = "take a smaller model or fewer clients"
    if sim.cohort * per_client > total_memory():
        raise ConfigError(f"{text}, and this machine has {total_memory() / 1e9:.1f} GB; {remedy}")
    warn_once(f"{text}; if memory is short, {remedy}")
