"""Estimates before a run how much memory and disk it will need for models, updates and the state of its clients."""

from __future__ import annotations

import math
import shutil
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch

from fedsim.aggregation.means import task_seconds
from fedsim.aggregation.robust import RobustRule
from fedsim.core.disk.files import shown
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.process import cores, total_memory, usable_memory
from fedsim.core.process.memory import TOLERATED_GROWTH
from fedsim.core.randomness import seeded
from fedsim.pool.base import BYTES_AT_ONCE
from fedsim.runs.disk_space import CHECKPOINTS_ON_DISK, LARGEST_RESERVE
from fedsim.simulation import ClientStates
from fedsim.simulation.engine import Simulation
from fedsim.simulation.selection import Selection
from fedsim.simulation.tasks.large_models import large_bytes, sums_on_arrival
from fedsim.strategy import Peers, Strategy, Synchronous
from fedsim.strategy.base import stated_allowance

LARGE_MEMORY = 2e9
"""A run that will keep more bytes than this for its clients gets a warning."""

USABLE_SHARE = 0.8
"""A run that will need more than this share of the memory gets a warning. Data and activations need the rest."""

PROGRAM_BYTES = 5e8
"""The memory of Python with torch and the other libraries."""

SERVER_VECTORS, TRAINING_VECTORS = 5, 4
"""Vectors of the model's size that the server needs, and that a process needs to train a task with SGD."""

STATE_COPIES = 3
"""Copies of a client's state while its task is trained: the one that the rule may change, the new one, and a term."""

GAP_BYTES = TOLERATED_GROWTH // 2
"""The usual size of the gaps in the heap of a process that trains a large model."""

ROBUST_COPIES = 4
"""Copies of each update in a robust rule: the update, a stack of all updates, and this stack in float64."""


class Need(NamedTuple):
    """A part of the memory of a run."""

    bytes: float
    what: str
    remedy: str


class Kept(NamedTuple):
    """What a run keeps for its clients, in bytes."""

    clients: int
    """Number of clients that can take part. Only these have a state."""
    at_server: float
    """The strategy's vectors for one client, or those of a peer."""
    initial: int
    """The state with which a client begins."""
    later: int
    """The state that a client gains with its first task."""
    budget: float
    """The limit of all clients' state in memory."""

    def state(self, count: int) -> float:
        """Return the memory that ``count`` states take."""
        return min(count * (self.initial + self.later), self.budget)


def estimated_bytes(sim: Simulation) -> float:
    """Return the memory that a run will probably need at its peak without a budget for the clients' state."""
    return sum(each.bytes for each in _needs(sim, _kept(sim, None)))


class Space(NamedTuple):
    """What a run will probably need, in bytes."""

    memory: float
    state: float
    """One checkpoint."""
    checkpoints: float
    """The disk space for all checkpoints and the reserve."""


def planned_space(sim: Simulation, client_gigabytes: float | None) -> Space:
    """Return the peaks of a run that has not begun, given the setting of this name."""
    kept = _kept(sim, None if client_gigabytes is None else 1e9 * client_gigabytes)
    memory = sum(each.bytes for each in _needs(sim, kept)) + PROGRAM_BYTES + _data_bytes(sim)
    return Space(memory, _checkpoint_bytes(sim, kept), _disk_bytes(sim, kept))


def server_bytes(sim: Simulation) -> float:
    """Return the memory that the server of a run will probably need on a GPU, without the clients' state."""
    strategy, kept = sim.strategy, _kept(sim, None)
    peers_or_clients = kept.clients if strategy.has_server else sim.clients
    in_flight = 0
    if strategy.redefines(Strategy, "message") or not isinstance(strategy, Synchronous | Peers):
        in_flight = _in_flight(sim) * _update_bytes(sim)  # a task has its own message, or its update is not due yet
    of_server = SERVER_VECTORS * _vector_bytes(sim) + _updates(sim).bytes + _versions(sim).bytes
    return of_server + peers_or_clients * kept.at_server + in_flight


def check_memory(sim: Simulation, budget: float | None = None, has_folder: bool = True) -> None:
    """Warn if a run will probably not fit into memory, or if the vectors that it keeps for its clients take much of it.

    Args:
        sim: the run, before its start.
        budget: bytes of the clients' state in memory; None for no limit.
        has_folder: whether the run writes files, so that the warning has its need of disk space, too.

    Raises:
        ConfigError: if the vectors of the first round's clients alone need more memory than this machine has.
    """
    kept = _kept(sim, budget)
    needs = _needs(sim, kept)
    at_server, remedy = kept.clients * kept.at_server, needs[0].remedy
    lasting = at_server + kept.state(kept.clients)
    text = (
        f"clients={sim.clients}: {type(sim.strategy).__name__} keeps "
        f"{(kept.at_server + kept.initial + kept.later) / 1e6:,.2f} MB for a client with this model of "
        f"{sim.layout.size:,} parameters"
    )
    first_round = sim.cohort * kept.at_server + min(sim.cohort * kept.initial, kept.budget)
    if lasting > LARGE_MEMORY and first_round > total_memory():
        raise ConfigError(
            f"{text}, up to {lasting / 1e9:,.1f} GB in memory, and this machine has {total_memory() / 1e9:.1f} GB; "
            f"{remedy}"
        )
    total, largest = sum(each.bytes for each in needs), max(needs)
    peak, disk = total + PROGRAM_BYTES + _data_bytes(sim), _disk_bytes(sim, kept) if has_folder else 0
    on_disk = f" and {disk / 1e9:,.1f} GB on disk" if disk else ""
    text += f"; the run needs about {peak / 1e9:,.1f} GB in memory{on_disk}"
    if total > USABLE_SHARE * usable_memory():
        warning = (
            f"this run will probably not fit into memory: it needs about {peak / 1e9:,.1f} GB of "
            f"{usable_memory() / 1e9:,.1f} GB, {largest.bytes / 1e9:,.1f} GB for {largest.what}; {largest.remedy}"
        )
        if disk > LARGE_MEMORY:
            warning += f"; it also needs about {disk / 1e9:,.1f} GB on disk"
    elif lasting > LARGE_MEMORY and (budget is None or at_server > LARGE_MEMORY):
        warning = f"{text}; if memory is short, {remedy}"
    elif disk and kept.clients * (kept.initial + kept.later) > LARGE_MEMORY:  # the budget moves it to the disk
        warning = text
    else:
        return
    warn_once(warning)


def check_disk(sim: Simulation, budget: float | None, folder: Path | None) -> None:
    """Warn if large checkpoints may not fit into the run directory; other arguments as for :func:`check_memory`."""
    if folder is not None and (needed := _disk_bytes(sim, _kept(sim, budget))) > LARGE_MEMORY:
        with suppress(OSError):
            replaced = sum(each.stat().st_size for each in folder.glob("checkpoint/*"))
            if needed > (room := shutil.disk_usage(folder).free + replaced):
                warn_once(
                    f"out={shown(folder)}: checkpoints need about {needed / 1e9:,.1f} GB, and this disk has room for "
                    f"{room / 1e9:,.1f} GB; make room, or choose a folder on another disk"
                )


def _disk_bytes(sim: Simulation, kept: Kept) -> float:
    """Return the most disk space that the checkpoints and the reserve of a run will probably take."""
    if sim.strategy.no_checkpoint_reason is not None:
        return 0
    size, of_clients = _checkpoint_bytes(sim, kept), _of_clients(sim, kept._replace(budget=math.inf)).bytes
    beyond_budget = of_clients - _of_clients(sim, kept).bytes  # files that are newer than both checkpoints
    return CHECKPOINTS_ON_DISK * size + beyond_budget + min(2 * size, LARGEST_RESERVE)


def _checkpoint_bytes(sim: Simulation, kept: Kept) -> float:
    if sim.strategy.no_checkpoint_reason is not None:
        return 0
    of_clients = _of_clients(sim, kept._replace(budget=math.inf)).bytes
    updates = _updates(sim).bytes / _update_copies(sim)
    return of_clients + updates + _versions(sim).bytes + SERVER_VECTORS * _vector_bytes(sim)


def _data_bytes(sim: Simulation) -> int:
    """Return the bytes of a supervised problem's inputs, if these are in memory."""
    inputs = (getattr(sim.problem, name, None) for name in ("train_x", "test_x"))
    return sum(each.numel() * each.element_size() for each in inputs if isinstance(each, torch.Tensor))


def _needs(sim: Simulation, kept: Kept) -> list[Need]:
    """Return the parts of a run's memory, first the vectors of its clients."""
    return [_of_clients(sim, kept), _updates(sim), _versions(sim), _training(sim, kept)]


def _kept(sim: Simulation, budget: float | None) -> Kept:
    has_copy = isinstance(sim.strategy, Peers) and sim.channel.compression.active  # what the neighbours know of a peer
    at_server, initial, later = (sim.strategy.vectors_per_client(sim) + has_copy) * _vector_bytes(sim), 0, 0
    # A user's rule may draw from the global generators. If it fails, the first task reports the error.
    with seeded(0), suppress(Exception):
        initial = sum(each.nbytes for each in ClientStates(sim.strategy.jobs, sim.layout).initial.values())
        later = _later_state(sim)
    clients = max(sim.cohort, min(sim.clients, _most_updates(sim) or sim.clients))
    return Kept(clients, at_server, initial, later, math.inf if budget is None else budget)


def _vector_bytes(sim: Simulation) -> int:
    return sim.layout.size * sim.layout.dtype.itemsize


def _most_updates(sim: Simulation) -> int | None:
    """Return about how many updates the limits of a run allow; None if they only limit other things."""
    limits = sim.limits.updates, sim.limits.rounds and math.ceil(sim.limits.rounds * _round_size(sim)[0])
    return min((each for each in limits if each), default=None)


def _sampling(sim: Simulation) -> str | None:
    return getattr(sim.strategy, "sampling", None) if isinstance(sim.strategy, Synchronous) else None


def _round_size(sim: Simulation) -> tuple[float, float]:
    """Return the mean and the standard deviation of the number of updates in a round."""
    if _sampling(sim) != "online":
        return sim.cohort, 0.0
    shares = sim.online_share
    if shares is None:
        return sim.clients, 0.0
    return max(1.0, float(shares.sum())), math.sqrt(max(0.0, (shares * (1 - shares)).sum()))


def _in_flight(sim: Simulation) -> int:
    """Return how many clients train at the same time."""
    if _sampling(sim) == "online":
        return _waiting(sim)
    allowed = stated_allowance(sim.strategy, sim)
    return min(sim.clients, allowed.clients if allowed else getattr(sim.strategy, "concurrency", None) or sim.cohort)


def _waiting(sim: Simulation) -> int:
    """Return how many updates the server collects for one model."""
    strategy = sim.strategy
    if strategy.publishes_each_update:
        return 1
    if _sampling(sim) == "online":  # one of the larger rounds sets the peak
        mean, deviation = _round_size(sim)
        return min(strategy.updates_at_once(sim), max(math.ceil(mean + 2 * deviation), int(sim.online.sum())))
    return getattr(strategy, "buffer_size", None) or strategy.updates_at_once(sim)


def _of_clients(sim: Simulation, kept: Kept) -> Need:
    """Return the memory for the clients' state, and for the vectors that the strategy has for each client."""
    state, remedy = kept.state(_state_count(sim, kept)), "take a smaller model or fewer clients"
    if state > kept.clients * kept.at_server:
        gigabytes = min(1.0, state / 4e9)
        remedy = f"set checkpoint.client_gigabytes={gigabytes:.1g}, which moves the rest to the disk, or {remedy}"
    return Need(kept.clients * kept.at_server + state, "the vectors of clients", remedy)


def _state_count(sim: Simulation, kept: Kept) -> int:
    """Return how many states of clients a run will probably have at once."""
    # The old state of a client stays until the server has used the update, which it may also reject.
    updates, waiting = _most_updates(sim) or math.inf, _waiting(sim)
    count = max(kept.clients, min(kept.clients + waiting, updates))
    if _sampling(sim) and type(sim.selection) is Selection:  # some clients are drawn again
        size = _round_size(sim)[0]
        never_drawn = (1 - size / sim.clients) ** max(0, updates / size - 1)
        count = min(count, sim.clients * (1 - never_drawn) + waiting)
    return round(count)


def _later_state(sim: Simulation) -> int:
    """Return the bytes that the state of a client gains with its first task."""
    layout, rules, sharing = sim.layout, sim.strategy.jobs.values(), sim.problem.sharing
    vectors = int(any(rule.keep_model for rule in rules))
    vectors += any(rule.keeps_previous_model for rule in rules) + _optimizer_vectors(sim, kept=True)
    vectors += sim.channel.has_feedback and not isinstance(sim.strategy, Peers)
    private = 0 if sharing is None else len(sharing.private_positions)
    return (vectors * layout.size + private) * layout.dtype.itemsize


def _optimizer_vectors(sim: Simulation, kept: bool = False) -> int:
    """Return how many vectors the state of the optimizer has; with ``kept``, only if clients keep it."""
    counts, x = [0], torch.zeros(1, 2)
    for rule in sim.strategy.jobs.values():
        if rule.keep_optimizer and rule.momentum:
            counts.append(1)
        elif rule.keep_optimizer or not kept:
            with seeded(0), suppress(Exception):  # a user's optimizer may rely on the size of the model
                counts.append(sum(each.shape == x.shape for each in rule.optimizer.start(x).values()))
    return max(counts)


def _updates(sim: Simulation) -> Need:
    """Return the memory for updates that are trained and not yet used."""
    strategy, update = sim.strategy, _update_copies(sim) * _update_bytes(sim)
    count = 1 if sums_on_arrival(strategy, sim.selection, sim.layout) else _waiting(sim)
    setting = "strategy.buffer_size" if getattr(strategy, "buffer_size", None) else "cohort"
    if isinstance(strategy, Peers):  # their vectors_per_client() includes the updates
        return Need(0, "no updates", "")
    if isinstance(strategy.aggregator, RobustRule):
        what = f"{count:,} updates in {type(strategy.aggregator).__name__}"
        return Need(count * update, what, f"lower {setting}, or set aggregator=mean")
    if not large_bytes(sim.layout) and _in_flight(sim) > count:  # all tasks in flight are trained together
        count, setting = _in_flight(sim), _concurrency_setting(sim)
    return Need(count * update, f"{count:,} updates", f"lower {setting}")


def _update_copies(sim: Simulation) -> int:
    """Return how many times the size of an update the server needs while it aggregates."""
    is_robust = isinstance(sim.strategy.aggregator, RobustRule)
    return ROBUST_COPIES if is_robust else getattr(sim.strategy, "_update_copies", 1)


def _update_bytes(sim: Simulation) -> int:
    specs = sim.tasks.preparation.specs.values()
    return max((sum(math.prod(shape) * dtype.itemsize for shape, dtype in job.values()) for job in specs), default=0)


def _concurrency_setting(sim: Simulation) -> str:
    allowed = stated_allowance(sim.strategy, sim)
    return "cohort" if allowed is None else allowed.setting or "clients"


def _versions(sim: Simulation) -> Need:
    """Return the memory for the earlier models from which the untrained tasks of an asynchronous method start."""
    strategy, count = sim.strategy, 0
    if large_bytes(sim.layout) and strategy.has_server and not isinstance(strategy, Synchronous):
        # A version stays until the slowest of its m tasks ends.
        tasks, m = _in_flight(sim), max(1, _waiting(sim))
        slowest = _slowest_of(m, sim)
        count = math.ceil(min(tasks, tasks / m * slowest, (_most_updates(sim) or math.inf) / m))
    return Need(count * _vector_bytes(sim), f"{count:,} versions of the model", f"lower {_concurrency_setting(sim)}")


def _slowest_of(count: int, sim: Simulation) -> float:
    """Return the expected duration of the slowest of ``count`` tasks, as a multiple of the mean duration of a task."""
    # Some rules choose their steps while they train. If a user's rule fails, the first task reports the error.
    with seeded(0), suppress(Exception):
        seconds = np.sort(task_seconds(sim, sim.strategy.jobs["train"], with_counted_passes=False))
        # If all clients train all the time, the fast ones get more tasks.
        weights = 1 / seconds if _in_flight(sim) == sim.clients else np.ones_like(seconds)
        shares = weights / weights.sum()
        return float(np.diff(shares.cumsum() ** count, prepend=0) @ seconds / (shares @ seconds))
    return 1.0


def _training(sim: Simulation, kept: Kept) -> Need:
    """Return the memory for the server's vectors, and for those of the processes that train on this machine."""
    pool, vector, state = sim.pool, _vector_bytes(sim), kept.initial + kept.later
    has_local_workers = pool.trains_in_background and getattr(pool, "address", "") is None
    workers = (getattr(pool, "workers", None) or cores()) if has_local_workers else 1
    of_worker = (TRAINING_VECTORS + _optimizer_vectors(sim)) * vector + STATE_COPIES * state
    if large_bytes(sim.layout):
        ahead = min(BYTES_AT_ONCE // vector, _in_flight(sim))  # results that are not due yet
        of_worker += ahead * _update_bytes(sim) + GAP_BYTES
    has_best = bool(sim.evaluation.every and sim.evaluation.best.metric)
    total = (SERVER_VECTORS + has_best) * vector + workers * of_worker
    remedy = "lower pool.workers" if workers > 1 else "train fewer parameters, or take a smaller model"
    return Need(total, f"{round(total / max(vector, 1))} copies of the model", remedy)
