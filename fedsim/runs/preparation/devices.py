"""Gives graphs and device models the names that clients have in the data, or in the other files of the run."""

from __future__ import annotations

import functools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.core.spellings import check_named_sites, in_order
from fedsim.data.partitions import PartitionFile
from fedsim.data.summary import listed, shown
from fedsim.devices import System
from fedsim.devices.edges import EdgeFile
from fedsim.devices.graphs import Graph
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
    def is_sample(self) -> bool:
        """Whether clients draw random rows, unless the table names them."""
        return self.is_table and self.part._rule is None

    @property
    def written(self) -> Sequence[str]:
        """The names as they are spelled in the file."""
        if isinstance(self.part, EdgeFile) and self.part._loaded_graph is None:
            return self.part._cells()
        return self.names


def name_clients(problem: Problem, system: System, strategy: Strategy, clients: int, is_new: bool = True) -> None:
    """Pass the names of the clients to the parts whose files use them. A resumed run keeps its random devices."""

    @functools.cache
    def names() -> tuple[str, ...] | None:
        found = problem.client_table().get("natural_client")
        return None if found is None else tuple(map(str, found.tolist()))

    models, topology = (system.compute, system.network, system.availability), getattr(strategy, "topology", None)
    tables = [each for each in models if isinstance(each, _Matching)]
    stated = {each.sha256: each.match for each in tables if each.match is not None}
    for table in tables:
        table._match_of_table = stated.get(table.sha256)
    for part in (*models, topology):
        if use := getattr(part, "use_client_names", None):
            use(names)
    files = list(_files(getattr(problem, "partition", None), topology, system, clients))
    if files and (in_data := names()) is not None:
        sites = getattr(getattr(problem, "sites", None), "names", in_data)  # also those that this seed has not drawn
        for file in files:
            check_named_sites(file.where, file.written, sites)
            if file.is_sample and not _refers_to(file, in_data, sites):
                if is_new:
                    _check_sample(file, sites)
                    _check_sample(file, sites[: len(sites) - len(_held_out(problem))])
                file.part.use_client_names(lambda: None)
        return
    ordered: list[_File] = []
    for file in sorted(files, key=lambda each: each.is_sample):
        if order := _match(file, ordered, clients):
            ordered.append(file._replace(names=order))
        elif file.is_sample and ordered and is_new:
            _check_sample(file, ordered[0].names)


def _held_out(problem: Problem) -> tuple[str, ...]:
    return getattr(getattr(problem, "sites", None), "held_out", ())


def _check_sample(table: _File, sites: Sequence[str]) -> None:
    """Reject a table of random devices that has one named device for each named site. It is probably no sample."""
    if not 1 < len(sites) == len(table.names) == len(set(table.names)):
        return
    if any(all(plain_id(each).isdecimal() for each in names) for names in (sites, table.names)):
        return
    match = f"{table.where.partition('.')[0]}.match"
    raise ConfigError(
        f"{table.where}: has a device for each of {len(sites)} sites, but its names ({listed(table.names, 3)}) are not "
        f"theirs ({listed(sites, 3)}); write the sites' names in the column device, or set {match}=position to give "
        f"row i to client i, or {match}=false for random rows"
    )


def _files(partition: Any, topology: Any, system: System, clients: int) -> Iterator[_File]:
    """Yield the files that may have an entry for each client. The first with a set of names decides their order."""
    if isinstance(partition, PartitionFile):
        yield _File(f"partition.path={partition.path}", partition, partition._client_names_in_file())
    graph = topology._loaded_graph if isinstance(topology, EdgeFile) else topology
    if isinstance(graph, Graph):
        yield _File(graph._where, topology, in_order(graph._nodes))
    elif isinstance(topology, EdgeFile):
        yield _File(f"topology.path={topology.path}", topology, topology._node_names_for(clients))
    for group in "compute", "network", "availability":
        if isinstance(model := getattr(system, group), _Matching) and model._rule in (None, True, "name"):
            yield _File(f"{group}.path={model.path}", model, tuple(load_trace(model.path).names or ()))


def _match(file: _File, earlier: Sequence[_File], clients: int) -> tuple[str, ...]:
    """Give a part the names of an earlier file if it uses them, too. Return what it calls each client, if anything."""
    for other in earlier:
        if not file.is_table and len(file.names) != clients:
            raise ConfigError(
                f"{file.where}: has {len(file.names)} peers, but {other.where} has {clients} clients"
                f"{_lacking(file, other)}; give both files the same clients"
            )
        check_named_sites(file.where, file.written, other.names)
        if _refers_to(file, other.names, other.names):  # the part rejects a name that it lacks
            file.part.use_client_names(functools.partial(tuple, other.names))
            return other.names
    order, numbers = file.names[:clients], tuple(map(str, range(clients)))
    if file.is_table and _refers_to(file, numbers, ()):
        order = numbers
    elif earlier and file.is_table and file.part._rule == "name":
        file.part.use_client_names(lambda: earlier[0].names)  # so that its error has the name that it lacks
    if file.is_sample or len(set(order)) < clients:
        return ()
    return order


def _refers_to(file: _File, clients: Sequence[str], sites: Sequence[str]) -> bool:
    """Return whether a file has the names of all ``clients``, or a name of ``sites`` that is no number."""
    words = [each for each in sites if not plain_id(each).isdecimal()]
    return -1 not in positions_of(clients, file.names) or max(positions_of(words, file.names), default=-1) >= 0


def _lacking(file: _File, other: _File) -> str:
    found = positions_of(other.names, file.names)
    return f" (the name '{shown(other.names[found.index(-1)])}' is not in both)" if -1 in found else ""
