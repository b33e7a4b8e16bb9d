"""Checks the settings by client if the clients of a run have other numbers than in the data."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.communication.attacks import Attack
from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.preprocessing.encoding import IN_ORDER
from fedsim.data.summary import listed
from fedsim.devices import System
from fedsim.devices.availability import Bernoulli, Cyclic, Markov
from fedsim.devices.edges import EdgeFile
from fedsim.devices.graphs import Graph
from fedsim.devices.traces import _Matching
from fedsim.problems import Problem
from fedsim.problems.labelled import LabelledProblem, client_number, data_facts
from fedsim.problems.models import Architectures
from fedsim.strategy import Strategy


def check_client_numbers(problem: Problem, system: System, strategy: Strategy, attack: Attack) -> None:
    """Reject lists by client that reach other sites with each seed, and warn of ids that are not those of the data."""
    if not isinstance(problem, LabelledProblem) or not problem.encoding or IN_ORDER not in problem.encoding.inputs:
        return
    assert problem.sites is not None
    in_data = len(problem.sites.names) - len(problem.sites.held_out)
    if in_data > problem.clients and getattr(problem.partition, "seed", None) is None:
        if keys := list(_lists(problem, system, strategy, attack)):
            raise ConfigError(
                f"{keys[0]}: goes by the clients' numbers, but {problem.clients} of the {in_data} clients in the data "
                f"are drawn for each seed; let all take part (clients={in_data}), or fix the draw by partition.seed=0"
            )
    elif (numbers := _other_numbers(problem)) and None not in numbers:
        for key in _ids(strategy, attack):
            warn_once(
                f"{key}: goes by the clients' numbers in the run, but the clients {listed(numbers)} of the data get "
                "numbers from 0; to reach certain clients, count from 0"
            )


def check_file_numbers(problem: Problem) -> None:
    """Warn if the file ``own_models/3.safetensors`` may be taken for that of the data's client 3, and is not."""
    if (numbers := _other_numbers(problem)) and None not in numbers:
        warn_once(
            "checkpoint.own_models: files have the clients' numbers in the run, which differ from those in the data; "
            "see natural_client in clients.parquet"
        )


def keeps_drawn_numbers(problem: Problem) -> bool:
    """Return whether a resumed run has named clients with random numbers, which a new run would sort."""
    if not isinstance(problem, LabelledProblem) or data_facts(problem).sorts_names:
        return False
    return None in _other_numbers(problem)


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


def _lists(problem: Problem, system: System, strategy: Strategy, attack: Attack) -> Iterator[str]:
    """Yield the settings that have an entry for each client, or list some."""
    if attack.clients:
        yield "attack.clients"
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
