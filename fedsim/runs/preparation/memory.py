"""Estimates before a run how much memory it will need for models, updates and the state of its clients."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import NamedTuple

import torch

from fedsim.aggregation.robust import RobustRule
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.process import cores, total_memory, usable_memory
from fedsim.core.randomness import seeded
from fedsim.simulation import ClientStates
from fedsim.simulation.engine import Simulation
from fedsim.simulation.large_models import large_bytes, sums_on_arrival
from fedsim.strategy import Peers

LARGE_MEMORY = 2e9
"""A run that will keep more bytes than this for its clients gets a warning."""

USABLE_SHARE = 0.8
"""A run that will need more than this share of the memory gets a warning. Data and activations need the rest."""

SERVER_VECTORS, TRAINING_VECTORS = 5, 4
"""Vectors of the model's size that the server needs, and that a process needs to train a task with SGD."""

ROBUST_COPIES = 4
"""Copies of each update in a robust rule: the update, a stack of all updates, and this stack in float64."""


class Need(NamedTuple):
    """A part of the memory of a run."""

    bytes: float
    what: str
    remedy: str


def check_memory(sim: Simulation, budget: float | None = None) -> None:
    """Warn if a run will probably not fit into memory, or if the vectors that it keeps for its clients take much of it.

    Args:
        sim: the run, before its start.
        budget: bytes of the clients' state in memory; None for no limit.

    Raises:
        ConfigError: if the vectors of the first round's clients alone need more memory than this machine has.
    """
    strategy, layout, limits = sim.strategy, sim.layout, sim.limits
    vector = layout.size * layout.dtype.itemsize
    at_server, initial, later = strategy.vectors_per_client(sim) * vector, 0, 0
    # A user's rule may draw from the global generators. If it fails, the first task reports the error.
    with seeded(0), suppress(Exception):
        initial = sum(each.nbytes for each in ClientStates(strategy.jobs, layout).initial.values())
        later = _later_state(sim)
    # Only clients that have taken part have a state.
    most_updates = (limits.updates, limits.rounds and limits.rounds * sim.cohort)
    clients = max(sim.cohort, min([sim.clients, *(each for each in most_updates if each)]))
    limit = math.inf if budget is None else budget
    state = min(clients * (initial + later), limit)
    kept = clients * at_server + state
    text = (
        f"clients={sim.clients}: {type(strategy).__name__} keeps {(at_server + initial + later) / 1e6:,.2f} MB for a "
        f"client with this model of {layout.size:,} parameters, up to {kept / 1e9:,.1f} GB in memory"
    )
    remedy = "take a smaller model or fewer clients"
    if 2 * state > kept:
        gigabytes = min(1.0, state / 4e9)
        remedy = f"set checkpoint.client_gigabytes={gigabytes:.1g}, which moves the rest to the disk, or {remedy}"
    if kept > LARGE_MEMORY and sim.cohort * at_server + min(sim.cohort * initial, limit) > total_memory():
        raise ConfigError(f"{text}, and this machine has {total_memory() / 1e9:.1f} GB; {remedy}")
    needs = [Need(kept, "the vectors of clients", remedy), _updates(sim), _training(sim)]
    total, largest = sum(each.bytes for each in needs), max(needs)
    if total > USABLE_SHARE * usable_memory():
        warn_once(
            f"this run will probably not fit into memory: it needs about {total / 1e9:,.1f} GB of "
            f"{usable_memory() / 1e9:,.1f} GB, {largest.bytes / 1e9:,.1f} GB for {largest.what}; {largest.remedy}"
        )
    elif kept > LARGE_MEMORY and (budget is None or clients * at_server > LARGE_MEMORY):
        warn_once(f"{text}; if memory is short, {remedy}")


def _later_state(sim: Simulation) -> int:
    """Return the bytes that the state of a client gains with its first task."""
    layout, rules, sharing = sim.layout, sim.strategy.jobs.values(), sim.problem.sharing
    vectors = int(any(rule.keep_model for rule in rules))
    vectors += any(rule.keeps_previous_model for rule in rules) + _optimizer_vectors(sim, kept=True)
    if sim.channel.compresses_updates:
        vectors += {"none": 0, "difference": 2}.get(sim.channel.compression.feedback, 1)
    private = 0 if sharing is None else len(sharing.private_positions)
    return (vectors * layout.size + private) * layout.dtype.itemsize


def _optimizer_vectors(sim: Simulation, kept: bool = False) -> int:
    """Return how many vectors the state of the optimizer has; with ``kept``, only if clients keep it."""
    counts, x = [0], torch.zeros(1, 2)
    for rule in sim.strategy.jobs.values():
        if rule.keep_optimizer or not kept:
            with seeded(0), suppress(Exception):  # a user's optimizer may rely on the size of the model
                counts.append(sum(each.shape == x.shape for each in rule.optimizer.start(x).values()))
    return max(counts)


def _updates(sim: Simulation) -> Need:
    """Return the memory for updates that are trained and not yet used."""
    strategy, specs = sim.strategy, sim.tasks.preparation.specs.values()
    update = max((sum(math.prod(shape) * dtype.itemsize for shape, dtype in job.values()) for job in specs), default=0)
    is_summed = sums_on_arrival(strategy, sim.selection, sim.layout)
    count = 1 if is_summed else strategy.updates_at_once(sim)
    setting = "strategy.buffer_size" if getattr(strategy, "buffer_size", None) else "cohort"
    if isinstance(strategy, Peers):  # their vectors_per_client() includes the updates
        return Need(0, "no updates", "")
    if isinstance(strategy.aggregator, RobustRule):
        what = f"{count:,} updates in {type(strategy.aggregator).__name__}"
        return Need(ROBUST_COPIES * count * update, what, f"lower {setting}, or set aggregator=mean")
    concurrency = getattr(strategy, "concurrency", None) or 0
    if not large_bytes(sim.layout) and concurrency > count:  # all tasks in flight are trained together
        count, setting = min(concurrency, sim.clients), "strategy.concurrency"
    return Need(count * update, f"{count:,} updates", f"lower {setting}")


def _training(sim: Simulation) -> Need:
    """Return the memory for the server's vectors, and for those of the processes that train on this machine."""
    pool, layout = sim.pool, sim.layout
    has_local_workers = pool.trains_in_background and getattr(pool, "address", "") is None
    workers = (getattr(pool, "workers", None) or cores()) if has_local_workers else 1
    vectors = SERVER_VECTORS + workers * (TRAINING_VECTORS + _optimizer_vectors(sim))
    vectors += bool(sim.evaluation.every and sim.evaluation.best.metric)  # the best model
    remedy = "lower pool.workers" if workers > 1 else "train fewer parameters, or take a smaller model"
    return Need(vectors * layout.size * layout.dtype.itemsize, f"{vectors} copies of the model", remedy)
