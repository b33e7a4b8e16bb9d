"""Chooses the noise for ``privacy.epsilon`` from the number of releases that a client can be part of."""

from __future__ import annotations

import copy
import dataclasses
import math
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import numpy as np

from fedsim.communication.privacy import Accountant
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import SHORTEST
from fedsim.devices.availability import Always
from fedsim.simulation import Stop
from fedsim.simulation.engine import Simulation
from fedsim.simulation.selection import Fastest, Selection
from fedsim.simulation.state.run_state import logger
from fedsim.strategy import Strategy, Synchronous


def choose_noise(accountant: Accountant, strategy: Strategy, stop: Stop, sim: Simulation | None = None) -> None:
    """If ``privacy.epsilon`` is set, put the smallest noise multiplier that keeps it into ``accountant.privacy``.

    Args:
        accountant: the run's accountant, with its neighbours and sampling rate.
        strategy: the strategy.
        stop: the limits of the run.
        sim: the run before its start; None on a node. If its draws of clients can be made beforehand, the noise suits
            the client that is drawn most often. Otherwise it suits a client that takes part in every round.

    Raises:
        ConfigError: if the participation of a client has no bound, or no noise gives so small an epsilon.
    """
    target = accountant.privacy.epsilon
    if target is None:
        return
    remedy = f"set privacy.noise_multiplier, and privacy.budget={target:g} in place of privacy.epsilon"
    if not isinstance(strategy, Synchronous):
        name = type(strategy).__name__
        raise ConfigError(f"privacy.epsilon={target:g}: {name} does not bound how often a client takes part; {remedy}")
    if stop.rounds is None:
        raise ConfigError(f"privacy.epsilon={target:g}: needs the length of the run; set rounds, or {remedy}")
    rounds = stop.rounds if sim is None else min(stop.rounds, _rounds_in_time(sim, strategy))
    releases: float = rounds
    if accountant.sampling_rate is None and sim is not None and _draws_are_known(sim, strategy):
        releases = _largest_cost(accountant, _draws(sim, strategy, rounds))
    elif accountant.privacy.correlation:
        releases = _largest_cost(accountant, ([0] for _ in range(rounds)))
    if rounds < stop.rounds:
        # A run can get further, by chance or with a larger limit, so the budget ends it in time. That happens when
        # any client's next update could exceed it, which the added release allows for.
        releases += 1
        accountant.privacy = dataclasses.replace(
            accountant.privacy, budget=min(target, accountant.privacy.budget or target)
        )
    noise_multiplier = accountant.noise_for(releases, target)
    accountant.privacy = dataclasses.replace(accountant.privacy, noise_multiplier=noise_multiplier)


def _rounds_in_time(sim: Simulation, strategy: Synchronous) -> int:
    """Return how many rounds fit into the time limit if each takes one local step of the fastest client."""
    if sim.limits.time_limit is None or sim.clock != "virtual":
        return sys.maxsize
    shortest = float(sim.expected_seconds(np.arange(sim.clients), 1).min())
    shortest = min(shortest, strategy.round.deadline or math.inf)
    return math.ceil(sim.limits.time_limit / max(shortest, SHORTEST))


def warn_of_spare_noise(sim: Simulation) -> None:
    """Warn if a run may end well below its ``privacy.epsilon``, because only a bound of the participation is known."""
    accountant, strategy, stop = sim.channel.accountant, sim.strategy, sim.limits
    if accountant is None or accountant.privacy.epsilon is None or not isinstance(strategy, Synchronous):
        return
    loses_updates = sim.system.faults.dropout or strategy.round.deadline or strategy.round.over_selection > 1
    if stop != Stop(rounds=stop.rounds):
        why = "the run may end before its last round"
    elif accountant.sampling_rate is None and (loses_updates or not _draws_are_known(sim, strategy)):
        why = "it is not known beforehand how often each client takes part"
    else:
        return
    target = accountant.privacy.epsilon
    logger.warning(
        "privacy.epsilon=%g: %s, so the noise suits the worst case and epsilon may stay lower; to use it up, set "
        "privacy.noise_multiplier, and privacy.budget=%g in place of privacy.epsilon", target, why, target,
    )  # fmt: skip


def _draws_are_known(sim: Simulation, strategy: Synchronous) -> bool:
    """Return whether every round draws from all clients, in a way that does not depend on earlier rounds."""
    round = strategy.round
    ends_early = round.deadline is not None or round.over_selection > 1
    return (
        type(sim.system.availability) is Always
        and not (ends_early and round.stragglers == "late")
        and type(sim.selection) in (Selection, Fastest)
        and not strategy.redefines(Synchronous, "schedule")
    )


def _draws(sim: Simulation, strategy: Synchronous, rounds: int) -> Iterator[Any]:
    """Yield the clients that the run will draw in each round. The draws follow from the seed."""
    sim, strategy = copy.copy(sim), copy.copy(strategy)  # drawing changes their counters
    strategy.aggregator = copy.copy(strategy.aggregator)
    for _ in range(rounds):
        yield strategy._draw_clients(sim)
        strategy.draws += 1


def _largest_cost(accountant: Accountant, releases: Iterable[Any]) -> float:
    """Return the largest cost of a client after releases with these clients, without changing the accountant."""
    accountant = copy.deepcopy(accountant)
    for clients in releases:
        accountant.count_release(clients)
    return float(accountant.costs.max())
