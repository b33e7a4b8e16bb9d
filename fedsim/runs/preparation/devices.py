"""Gives graphs and device models the names that clients have in the data, or in the other files of the run."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.partitions import PartitionFile
from fedsim.data.summary import listed, shown
from fedsim.devices import System
from fedsim.devices.edges import EdgeFile
from fedsim.devices.graphs import Graph, in_order
from fedsim.devices.names import plain_id, positions_of
from fedsim.devices.trace_files import load_trace
from fedsim.devices.traces import _Matching
from fedsim.problems import Problem
from fedsim.strategy import Strategy


class _File(NamedTuple):
    """A partition, a graph or a table, with its names in the order in which they become clients by position."""

    where: str
    part: Any
    names: tuple[str, ...]

    @property
    def is_table(self) -> bool:
        return isinstance(self.part, _Matching)

    @property
    def needs_names(self) -> bool:
        return self.is_table and self.part.match == "name"


def name_clients(problem: Problem, system: System, strategy: Strategy, clients: int) -> None:
    """Pass the names of the clients to the parts whose files may use them."""

    @functools.cache
    def names() -> tuple[str, ...] | None:
        found = problem.client_table().get("natural_client")
        return None if found is None else tuple(map(str, found.tolist()))

    models, topology = (system.compute, system.network, system.availability), getattr(strategy, "topology", None)
    for part in (*models, topology):
        if use := getattr(part, "use_client_names", None):
            use(names)
    files = list(_files(getattr(problem, "partition", None), topology, system, clients))
    if len(files) > 1 and names() is None:
        ordered: list[_File] = []
        for file in files:
            if order := _match(file, ordered, clients):
                ordered.append(file._replace(names=order))
    matches = {(each.sha256, each.match) for each in models if hasattr(each, "match") and hasattr(each, "sha256")}
    if any(match and (sha256, False) in matches for sha256, match in matches):
        warn_once(
            "match: is set for only some of compute, network and availability that read the same table, so a client "
            "gets values of different devices; set it for all of them"
        )


def _files(partition: Any, topology: Any, system: System, clients: int) -> Iterator[_File]:
    """Yield the files that have an entry for each client. The first with a set of names decides their order."""
    if isinstance(partition, PartitionFile):
        yield _File(f"partition.path={partition.path}", partition, partition._client_names_in_file())
    graph = topology._loaded_graph if isinstance(topology, EdgeFile) else topology
    if isinstance(graph, Graph):
        yield _File(graph._where, topology, in_order(graph._nodes))
    elif isinstance(topology, EdgeFile):
        yield _File(f"topology.path={topology.path}", topology, topology._node_names_for(clients))
    for group in "compute", "network", "availability":
        if isinstance(model := getattr(system, group), _Matching) and model.match in (True, "name"):
            yield _File(f"{group}.path={model.path}", model, tuple(load_trace(model.path).names or ()))


def _match(file: _File, earlier: Sequence[_File], clients: int) -> tuple[str, ...]:
    """Give a part the names of an earlier file if it has them, too. Return what it calls each client, if anything."""
    if (other := _with_same_names(file, earlier, clients)) is not None:
        file.part.use_client_names(functools.partial(tuple, other.names))
        return other.names
    order = tuple(map(str, range(clients))) if file.needs_names else file.names[:clients]
    if earlier:
        first = next((each for each in earlier if not _are_numbers(each.names)), earlier[0])
        _match_by_position(file, first, order, clients)
    return order if len(order) == clients and _are_unique(file.names) else ()


def _with_same_names(file: _File, earlier: Sequence[_File], clients: int) -> _File | None:
    """Return the first of the earlier files whose names a file has, too."""
    for other in earlier:
        # A table may have further rows. If it numbers them, it has any small numbers only by chance.
        may_have_more = file.is_table and _are_unique(file.names) and not _are_numbers(other.names)
        if _has_all(file.names, other.names) and (len(file.names) == clients or file.needs_names or may_have_more):
            return other
    return None


def _match_by_position(file: _File, first: _File, order: tuple[str, ...], clients: int) -> None:
    """Reject or warn of a file that lacks the names of ``first``, and calls the clients as in ``order``."""
    if not file.is_table and len(file.names) != clients:
        raise ConfigError(
            f"{file.where}: has {len(file.names)} peers, but {first.where} has {clients} clients"
            f"{_lacking(file, first)}; give both files the same clients"
        )
    if file.needs_names and not _has_all(file.names, order):
        file.part.use_client_names(lambda: first.names)  # so that its error has the name that it lacks
    elif not (_are_numbers(first.names) and _are_numbers(order)):
        warn_once(
            f"{file.where}: is matched to {first.where} by position{_lacking(file, first)}, so the clients "
            f"{listed(first.names, 3)} get {listed(order, 3) or 'the rows in their order'}; to match by name, give "
            "both files the same names"
        )


def _has_all(names: Sequence[str], wanted: Sequence[str]) -> bool:
    return len(set(positions_of(wanted, names)) - {-1}) == len(wanted)


def _are_unique(names: Sequence[str]) -> bool:
    return len(set(names)) == len(names)


def _are_numbers(names: Sequence[str]) -> bool:
    return all(plain_id(each).isdecimal() for each in names)


def _lacking(file: _File, other: _File) -> str:
    found = positions_of(other.names, file.names)
    return f" (the name '{shown(other.names[found.index(-1)])}' is not in both)" if -1 in found else ""
