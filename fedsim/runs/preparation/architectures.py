"""Gives each client of a run one of several architectures, and the strategy a job for each."""

from __future__ import annotations

import copy

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.randomness import Randomness
from fedsim.devices import System
from fedsim.problems import Problem
from fedsim.problems.architectures import architectures_of, assign, each_model
from fedsim.problems.flops.counter import FlopCounter
from fedsim.problems.supervised import Supervised
from fedsim.simulation.checks.combination import Combination
from fedsim.simulation.checks.compatibility import check
from fedsim.simulation.tasks.submodels import job_of
from fedsim.strategy import Strategy


def assign_architectures(problem: Problem, system: System, strategy: Strategy, randomness: Randomness) -> None:
    """Do so for a prepared problem and prepared devices, if the problem has several architectures.

    Raises:
        ConfigError: if the strategy needs one model, or ``model.assign`` does not fit the clients.
    """
    if not architectures_of(problem):
        return
    assert isinstance(problem, Supervised)
    check(Combination(strategy, problem), "architectures")
    sizes, wanted = _sizes(problem), getattr(problem.model, "assign", "speed")
    if wanted == "speed":
        of_clients = _by_speed(problem.samples, system, sizes, randomness)
    elif len(wanted) > problem.clients:
        raise ConfigError(f"model.assign: {len(wanted)} numbers for {problem.clients} clients; give one per client")
    else:
        of_clients = np.resize(np.array(wanted, dtype=np.int64), problem.clients)
    assign(problem, of_clients, (sizes / sizes.max()).tolist())
    given, strategy.jobs = {job: rule for job, rule in strategy.jobs.items() if not rule._architecture}, {}
    for job, rule in given.items():
        for number in range(len(sizes)):
            own = strategy.jobs[job_of(job, number)] = copy.copy(rule)
            own._architecture = number


def _sizes(problem: Supervised) -> NDArray[np.float64]:
    """Return the FLOPs of a gradient of one example for each architecture."""
    try:
        flops = np.array([FlopCounter(own).count().of(1, 1) for own, _ in each_model(problem)])
    except Exception as error:  # user code may raise anything
        raise ConfigError(f"model.models: their FLOPs cannot be counted ({error_text(error)})") from error
    # A model without matrix products has no counted FLOPs.
    return flops if flops.all() else np.array([float(len(each.whole)) for each in architectures_of(problem)])


def _by_speed(
    samples: NDArray[np.int64], system: System, sizes: NDArray[np.float64], randomness: Randomness
) -> NDArray[np.int64]:
    """Return the architecture of each client: equal shares, and larger ones for faster processors, then faster links.

    The order must not depend on the method, as the duration of a task does. Ties are broken as in ``share_by_speed``.
    """
    ids, network = np.flatnonzero(samples), system.network
    link = 1 / network.down_bytes_per_second + 1 / network.up_bytes_per_second
    order = np.lexsort((randomness("strategy: shares", ids).uniform(), link[ids], system.compute.slowness()[ids]))
    largest_first = np.argsort(-sizes, kind="stable")
    of_clients = np.full(len(samples), largest_first[-1])
    of_clients[ids[order]] = largest_first[np.arange(len(ids)) * len(sizes) // len(ids)]
    return of_clients
