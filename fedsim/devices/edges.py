"""A graph of peers that is read from a file."""

from __future__ import annotations

import csv
import hashlib
import re
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_path, suggest
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.randomness import Draw
from fedsim.devices.names import ClientNames, positions_of
from fedsim.topology import Adjacency, Topology, _graph

__all__ = ["EdgeFile"]


class EdgeFile(Topology):
    """The graph in a text file, which has a line with two neighbours for each edge. Edges hold in both directions.

    Peers are given by their numbers from 0, or by their names in the data, and separated by a comma, semicolon, tab or
    space. The file may have a header, and comments after ``#``.

    Args:
        path: the file.
    """

    _client_names: tuple[str, ...] | None = None

    def __init__(self, path: str | None = None) -> None:
        if path is None:
            raise ConfigError("path=null: give a file with a line such as 0,1 for each edge")
        self.path = str(check_path("path", path))
        self._rows = _read_rows(f"path={self.path}", Path(self.path))
        self.sha256 = hashlib.sha256(repr([row[1:] for row in self._rows]).encode()).hexdigest()
        self._edges: dict[int, NDArray[np.int64]] = {}
        """Results of :meth:`_edges_of`, which each gossip step needs."""

    def use_client_names(self, names: ClientNames) -> None:
        """Let the file name peers as the data do."""
        self._client_names, self._edges = names(), {}

    @override
    def check(self, peers: int) -> None:
        self._edges_of(peers)

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        return _graph(peers, *self._edges_of(peers).T)

    def _edges_of(self, peers: int) -> NDArray[np.int64]:
        """Return the two peers of each edge, ``[edges, 2]``."""
        from scipy.sparse import coo_array, csgraph

        from fedsim.data.summary import shown

        if peers in self._edges:
            return self._edges[peers]
        where, rows, names = f"topology.path={self.path}", self._rows, self._client_names
        cells = [cell for row in rows for cell in row[1:]]
        if is_numbered := names is None or max(positions_of(cells, names)) < 0:
            names = tuple(map(str, range(peers)))
        assert names is not None
        edges = np.array(positions_of(cells, names)).reshape(-1, 2)
        if len(rows) > 1 and edges[0].max() < 0 and not any(each.isdigit() for each in rows[0][1:]):  # a header
            rows, edges = rows[1:], edges[1:]
        if edges.min() < 0:
            row, column = np.argwhere(edges < 0)[0]
            cell = shown(rows[row][column + 1])
            hint = f"with clients={peers}, peers are 0 to {peers - 1}" if is_numbered else suggest(cell, names)
            raise ConfigError(
                f"{where}: row {rows[row][0]} has '{cell}' in column {column + 1}, which is no peer; {hint}"
            )
        is_linked = np.isin(np.arange(peers), edges[edges[:, 0] != edges[:, 1]])
        if peers > 1 and not is_linked.all():
            fewer = f", or set clients={edges.max() + 1}" if is_linked[: edges.max() + 1].all() else ""
            raise ConfigError(f"{where}: peer {shown(names[is_linked.argmin()])} has no neighbour; add an edge{fewer}")
        graph = coo_array((np.ones(len(edges)), (edges[:, 0], edges[:, 1])), shape=(peers, peers))
        if (parts := csgraph.connected_components(graph, directed=False)[0]) > 1:
            warn_once(f"{where}: the graph has {parts} parts without an edge between them, so peers never agree")
        self._edges[peers] = edges
        return edges


def _read_rows(where: str, path: Path) -> list[tuple[int, str, str]]:
    """Return the number and the first two cells of each line with an edge or a header."""
    from fedsim.data.tables.charsets import read_utf8

    if not path.is_file():
        raise ConfigError(f"{where}: there is no such file")
    rows = []
    try:
        lines = [
            re.sub(r"(^|\s)#.*|\s\{.*\}\s*$", "", each)
            for each in read_utf8(where, path, None)[0].decode().splitlines()
        ]
        separator = next((each for each in "\t;," if any(each in line for line in lines)), " ")
        for number, line in enumerate(lines, 1):
            cells = [each.strip() for each in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])]
            if not any(cells) or line.startswith("sep="):
                continue
            if len(cells) < 2 or not all(cells[:2]):
                raise ConfigError(f"{where}: row {number} must have two peers in columns 1 and 2, such as 0,1")
            if any(cells[2:]):
                warn_once(
                    f"{where}: only the first two columns are used; weights follow from the numbers of neighbours"
                )
            rows.append((number, cells[0], cells[1]))
    except ConfigError:
        raise
    except (OSError, EOFError, ValueError, csv.Error) as error:
        raise ConfigError(f"{where}: cannot be read ({error_text(error)})") from None
    if not rows:
        raise ConfigError(f"{where}: has no edge; write a line such as 0,1 for each")
    return rows
