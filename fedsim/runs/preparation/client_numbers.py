"""Warns of settings by client if the clients of a run have other numbers than in the data."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.communication.attacks import Attack
from fedsim.core.errors import warn_once
from fedsim.data.encoding import IN_ORDER
from fedsim.devices import System
from fedsim.devices.availability import Bernoulli, Cyclic, Markov
from fedsim.devices.edges import EdgeFile
from fedsim.devices.graphs import Graph
from fedsim.devices.traces import _Matching
from fedsim.problems import Problem
from fedsim.problems.labelled import LabelledProblem, client_number
from fedsim.problems.models import Architectures
from fedsim.strategy import Strategy


def check_client_numbers(problem: Problem, system: System, strategy: Strategy, attack: Attack) -> None:
    """Warn of each list by client, and each list of ids, that does not reach the clients that the user may mean."""
    numbers = _other_numbers(problem)
    if not numbers or not isinstance(problem, LabelledProblem) or not problem.encoding or not (sites := problem.sites):
        return
    in_data = len(sites.names) - len(sites.held_out)
    keys = [*_ids(strategy, attack), *_lists(problem, system, strategy)]
    if in_data > problem.clients:
        cause = f"{problem.clients} of the {in_data} clients in the data are drawn for each seed"
        remedy = f"number them from 0 in the data, and let all take part (clients={in_data})"
    elif IN_ORDER in problem.encoding.inputs:  # entry i of a list goes to the i-th smallest number
        keys = list(_ids(strategy, attack))
        cause, remedy = f"the clients {numbers[0]} to {numbers[-1]} of the data get numbers from 0", "count from 0"
    else:
        cause, remedy = "the clients of the data get random numbers for each seed", "number them from 0 in your data"
    for key in keys:
        warn_once(f"{key}: goes by the clients' numbers in the run, but {cause}; to reach certain clients, {remedy}")


def check_file_numbers(problem: Problem) -> None:
    """Warn if the file ``own_models/3.safetensors`` may be taken for that of the data's client 3, and is not."""
    if (numbers := _other_numbers(problem)) and None not in numbers:
        warn_once(
            "checkpoint.own_models: files have the clients' numbers in the run, which differ from those in the data; "
            "see natural_client in clients.parquet"
        )


def _other_numbers(problem: Problem) -> list[int | None]:
    """Return each client's number in the data, None for a name; nothing if the run has the same numbers."""
    sites = problem.sites if isinstance(problem, LabelledProblem) and problem.encoding is not None else None
    if sites is None or sites.of_client is None:
        return []
    numbers = [client_number(sites.names[each]) for each in sites.of_client.tolist()]
    return [] if numbers == list(range(problem.clients)) else numbers


def _ids(strategy: Strategy, attack: Attack) -> Iterator[str]:
    """Yield the settings that name clients by their numbers."""
    if attack.clients:
        yield "attack.clients"
    if isinstance(topology := getattr(strategy, "topology", None), (EdgeFile, Graph)) and topology.is_numbered():
        yield "topology.path" if isinstance(topology, EdgeFile) else "topology"


def _lists(problem: Problem, system: System, strategy: Strategy) -> Iterator[str]:
    """Yield the settings that have an entry for each client."""
    yield from sorted(strategy.settings_listed_by_client())
    if isinstance(system.availability, Bernoulli) and isinstance(system.availability.p, list):
        yield "availability.p"
    if isinstance(system.availability, Cyclic | Markov):
        for name in ("online_time", "offline_time"):
            if isinstance(getattr(system.availability, name, None), list):
                yield f"availability.{name}"
    if not isinstance(system.edges.by, str):
        yield "edges.by"
    model = getattr(problem, "model", None)
    # A shorter list is a pattern that is repeated.
    if isinstance(model, Architectures) and model.assign != "speed" and len(model.assign) == problem.clients:
        yield "model.assign"
    for key, part in {
        "compute": system.compute,
        "network": system.network,
        "availability": system.availability,
    }.items():
        if isinstance(part, _Matching) and part.matches_by_position():
            yield f"{key}.match"
