"""A graph of peers that is read from a file."""

from __future__ import annotations

import csv
import hashlib
import re
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_bool, check_choice, check_path, suggest
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.randomness import Draw
from fedsim.core.spellings import in_order, warn_of_similar_names
from fedsim.devices.graphs import Graph, warn_of_parts
from fedsim.devices.names import ClientNames, plain_id, positions_of
from fedsim.topology import Adjacency, Topology, _graph, equal_shares

PEER_COLUMNS = (
    ("source", "target"), ("source", "destination"), ("src", "dst"), ("from", "to"), ("node1", "node2"),
    ("peer1", "peer2"), ("fromnodeid", "tonodeid"), ("sourceid", "targetid"), ("u", "v"), ("v1", "v2"),
)  # fmt: skip
"""Usual names of the two columns in a header, in lower case and without punctuation."""

BYTES_PER_CELL = 200
"""Memory that a cell takes while a file is read."""

ROW_NUMBERS = ("", "id", "index", "row", "rowid", "unnamed0", "edge", "edgeid")
"""Names of a first column that numbers the rows."""

TUPLE = re.compile(r"\(-?\d+(, ?-?\d+)+\)")
"""A node of NetworkX's grids and hypercubes, or an edge as Python prints it."""

QUOTED, SEPARATOR = '"[^"]*"', re.compile("[\t;,]")

CELL_ERROR = r"(N/A|REF!|VALUE!|DIV/0!|NUM!|NAME\?)"
"""What follows the ``#`` of an error in a spreadsheet. As a comment, it would hide an edge."""

PERCENT_LINE = re.compile(r"(?m)^[ \t]*%")

NUMBER = re.compile(r' ?\d+ *($|[\t;,"#])')
"""The rest of a cell after the ``#`` of a name such as ``Clinic #2``."""


class EdgeFile(Topology):
    """The graph in a file: a list of edges or of neighbours, an adjacency or mixing matrix, GML, GraphML or JSON.

    Files of KONECT and Matrix Market are told by their first comment. Nodes become clients as in
    :class:`~fedsim.devices.graphs.Graph`. In a bipartite graph from KONECT or a rectangular Matrix Market file, the
    nodes of the second kind are numbered after those of the first. In a file that is marked as ``symmetric`` or
    ``% sym``, each edge leads both ways, even with ``directed``.

    A list of edges has a line with two numbers or names for each edge, separated by a comma, semicolon, tab or
    space. They are in the columns that a header calls ``source`` and ``target``, or ``from`` and ``to``, and otherwise
    in the first two besides row numbers. Comments begin with ``#``, except in quotes and
    in a cell such as ``Clinic #2``. A line that begins with ``%`` is a comment, too.

    Args:
        path: the file.
        rows: what the rows of a text file are: ``edges``, ``neighbours`` (a peer, then its neighbours) or ``matrix``;
            None takes them as edges, unless they clearly have one of the other forms.
        directed: edges lead only from the first peer to the second, or from a matrix's column to its row; for methods
            such as push-sum.
    """

    _client_names: tuple[str, ...] | None = None
    _loaded_graph: Graph | None = None
    """The content of a file that is no list of edges."""
    _has_directed_edges = False

    def __init__(self, path: str | None = None, rows: str | None = None, directed: bool = False) -> None:
        if path is None:
            raise ConfigError("path=null: give a file with a line such as 0,1 for each edge")
        self.path = str(check_path("path", path))
        if rows is not None:
            check_choice("rows", rows, ("edges", "neighbours", "matrix"))
        self._has_directed_edges = check_bool("directed", directed)
        where = f"path={self.path}"
        text = _read_text(where, Path(self.path))
        graph, self._rows = _read(where, Path(self.path), text, rows, directed)
        if graph is None:
            self.sha256 = hashlib.sha256(repr([row[1:] for row in self._rows]).encode()).hexdigest()
        else:
            self._loaded_graph = Graph(graph, f"topology.path={self.path}", directed)
            self.sha256 = self._loaded_graph.sha256
        self._edges: dict[int, NDArray[np.int64]] = {}
        """Results of :meth:`_edges_of`, which each gossip step needs."""

    def use_client_names(self, names: ClientNames) -> None:
        """Let the file name peers as the data do."""
        self._client_names, self._edges = names(), {}
        if self._loaded_graph:
            self._loaded_graph.use_client_names(names)

    def is_numbered(self) -> bool:
        """Return whether the file gives peers by their numbers in the run, and not by their names in the data."""
        if self._loaded_graph:
            return self._loaded_graph.is_numbered()
        return self._client_names is None or max(positions_of(self._cells(), self._client_names)) < 0

    def _cells(self) -> list[str]:
        return [cell for row in self._rows for cell in row[1:]]

    @override
    def check(self, peers: int) -> None:
        (self._loaded_graph or self)._edges_of(peers)

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        if self._loaded_graph:
            return self._loaded_graph.adjacency(peers, draw)
        return _graph(peers, *self._edges_of(peers).T)

    @override
    def mixing_matrix(self, peers: int, draw: Draw, round: int = 0) -> Tensor:
        if self._loaded_graph and self._loaded_graph._weights is not None:
            return self._loaded_graph.mixing_matrix(peers, draw, round)
        if self._has_directed_edges:
            return equal_shares(peers, *(self._loaded_graph or self)._edges_of(peers).T)
        return super().mixing_matrix(peers, draw, round)

    def _node_names_for(self, peers: int) -> tuple[str, ...]:
        """Return what the file calls each peer, if it does not use the names in the data."""
        cells = list(map(plain_id, self._cells()))
        first, nodes = cells[:2], set(cells[2:])
        are_numbers = any(map(str.isdecimal, nodes or first))
        may_be_header = nodes.isdisjoint(first) and not any(map(str.isdecimal, first))
        is_edge = not may_be_header or (len({*nodes, *first}) == peers and not (are_numbers or _peer_columns(first)))
        return in_order({*nodes, *first} if is_edge or not nodes else nodes)

    def _peer_names_for(self, peers: int) -> tuple[str, ...]:
        """Return the nodes that become the clients from 0."""
        where, nodes = f"topology.path={self.path}", self._node_names_for(peers)
        numbers, from_zero = tuple(filter(str.isdecimal, nodes)), tuple(map(str, range(peers)))
        if 0 < len(numbers) < len(nodes):  # the others, such as #N/A, are rejected with their row
            return numbers
        if nodes == from_zero[: len(nodes)]:  # a further peer is rejected, because it lacks a neighbour
            return from_zero
        if len(nodes) != peers:
            header = "" if plain_id(self._rows[0][1]) in nodes else " below its header"
            raise ConfigError(f"{where}: has {len(nodes)} peers{header}, but clients={peers}; set clients={len(nodes)}")
        return nodes

    def _edges_of(self, peers: int) -> NDArray[np.int64]:
        """Return the two peers of each edge, ``[edges, 2]``."""
        from fedsim.data.summary import shown

        if peers in self._edges:
            return self._edges[peers]
        where, rows, names = f"topology.path={self.path}", self._rows, self._client_names
        if is_numbered := self.is_numbered():
            names = self._peer_names_for(peers)
        assert names is not None
        edges = np.array(positions_of(self._cells(), names)).reshape(-1, 2)
        if len(rows) > 1 and edges[0].max() < 0 and not any(each.isdigit() for each in rows[0][1:]):  # a header
            rows, edges = rows[1:], edges[1:]
        if edges.min() < 0:
            row, column = np.argwhere(edges < 0)[0]
            cell = shown(rows[row][column + 1])
            hint = "give all peers whole numbers from 0, or all names" if is_numbered else suggest(cell, names)
            raise ConfigError(f"{where}: row {rows[row][0]} has '{cell}', which is no peer; {hint}")
        is_linked = np.isin(np.arange(peers), edges[edges[:, 0] != edges[:, 1]])
        if peers > 1 and not is_linked.all():
            fewer = f", or set clients={edges.max() + 1}" if is_numbered and is_linked[: edges.max() + 1].all() else ""
            raise ConfigError(f"{where}: peer {shown(names[is_linked.argmin()])} has no neighbour; add an edge{fewer}")
        warn_of_parts(where, peers, edges, self._has_directed_edges)
        self._edges[peers] = edges
        return edges


def _read(
    where: str, path: Path, text: str | None, kind: str | None, directed: bool
) -> tuple[Any, list[tuple[int, str, str]]]:
    """Return the argument for a :class:`Graph`, or else None and the rows of a list of edges."""
    from fedsim.data.limits import check_fits
    from fedsim.devices import graph_collections, graph_files  # late, because NetworkX and pandas take a second

    graph = graph_files.read_npy(where, path) if text is None else graph_files.parse_document(where, text, directed)
    if text is None or graph is not None:
        if kind:
            warn_once(f"topology.rows={kind}: has no effect, because {path} is no text file of rows")
        return graph, []
    check_fits(where, "its cells", BYTES_PER_CELL * sum(map(text.count, "\n\t;, ")), "use a smaller graph")
    if (graph := graph_collections.parse_collected(where, text)) is not None:
        if kind:
            warn_once(f"topology.rows={kind}: has no effect, because the first comment of {path} names its format")
        return graph, []
    return _read_rows(where, text, kind, directed)


def _read_rows(where: str, text: str, kind: str | None, directed: bool) -> tuple[Any, list[tuple[int, str, str]]]:
    """As :func:`_read`, for a text whose rows are neighbours, a matrix or edges, which are tried in this order."""
    from fedsim.data.tables.reading.layout import extent
    from fedsim.devices import graph_files

    lines, count = _cells_of(where, _without_percent_comments(text.splitlines())), None
    begins_with_one_cell = len(lines) > 1 and extent(lines[0][1]) == 1
    if begins_with_one_cell and kind != "neighbours" and re.fullmatch(r"[1-9]\d{0,8}", lines[0][1][0]):
        count = int(lines.pop(0)[1][0])
    graph: Any = None
    if cells := [each[: extent(each)] for _, each in lines]:
        if kind in (None, "neighbours"):
            graph = graph_files.as_neighbours(where, cells, kind is not None, directed)
        if graph is None and kind in (None, "matrix"):
            graph = graph_files.as_matrix(where, cells, kind is not None)
    rows = _edge_rows(where, lines, directed) if graph is None else []
    names = [name for row in rows for name in row[1:]]
    warn_of_similar_names(f"topology.{where}", names)
    if count and count != (found := len(set(names) or graph)):
        raise ConfigError(f"{where}: begins with {count} as the number of peers, but has {found}; correct that line")
    return graph, rows


def _edge_rows(where: str, lines: list[tuple[int, list[str]]], directed: bool) -> list[tuple[int, str, str]]:
    """Return the number and the two peers of each line with an edge. The first line may be a header."""
    skipped, columns = _find_columns([cells for _, cells in lines]) if lines else (0, (0, 1))
    if not directed:
        columns = min(columns), max(columns)
    if columns != (0, 1):  # a header has named them
        lines = lines[1:]
    rows = []
    for number, cells in lines:
        one, other = (_whole(cells[at]) if at < len(cells) else "" for at in columns)
        if not (one and other):
            raise ConfigError(f"{where}: row {number} must have two peers in {_named(columns)}, such as 0,1")
        if any(cell for at, cell in enumerate(cells) if at >= skipped and at not in columns):
            warn_once(
                f"{where}: only {_named(columns)} are used; weights follow from the numbers of neighbours. "
                "If the rows are no edges, set topology.rows=neighbours or matrix. "
                "If names have spaces, separate the peers by commas"
            )
        rows.append((number, one, other))
    if not rows:
        raise ConfigError(f"{where}: has no edge; write a line such as 0,1 for each")
    return rows


def _named(columns: tuple[int, int]) -> str:
    return f"columns {columns[0] + 1} and {columns[1] + 1}"


def _find_columns(lines: list[list[str]]) -> tuple[int, tuple[int, int]]:
    """Return how many columns only number the rows, and the two columns of the peers, given all cells."""
    header = _plain_header(lines[0])
    pair = _peer_columns(header)
    if pair is not None and len(lines[-1]) == len(header) + 1 and _counts_rows(lines[1:]):
        header.insert(0, "")  # R's write.table gives its column of row numbers no name
    skipped = int(len(header) > 2 and header[0] in ROW_NUMBERS)
    one, other = (skipped, skipped + 1) if pair is None else map(header.index, pair)
    return skipped, (one, other)


def _plain_header(cells: list[str]) -> list[str]:
    return [re.sub(r"[\W_]", "", each).casefold() for each in cells]


def _peer_columns(header: list[str]) -> tuple[str, str] | None:
    return next((each for each in PEER_COLUMNS if set(each) <= set(header)), None)


def _counts_rows(rows: list[list[str]]) -> bool:
    return all(cells[0] == str(number) for number, cells in enumerate(rows, 1))


def _read_text(where: str, path: Path) -> str | None:
    """Return the text of a file; None for an npy file."""
    from fedsim.data.tables.reading.charsets import read_utf8
    from fedsim.devices.graph_files import check_document_size

    if not path.is_file():
        raise ConfigError(f"{where}: there is no such file")
    if path.suffix.lower() == ".npy":
        return None
    try:
        check_document_size(where, path)
        content = read_utf8(where, path, None)[0]
    except ConfigError:
        raise
    except (OSError, EOFError, ValueError) as error:
        raise ConfigError(f"{where}: cannot be read ({error_text(error)})") from None
    return content.decode()


def _cells_of(where: str, lines: list[str]) -> list[tuple[int, list[str]]]:
    """Return the number and the cells of each line that is not empty or a comment."""
    lines = _without_comments(lines)
    unquoted, filled = lines, [each.strip() for each in lines if each.strip()]
    if all(map(TUPLE.fullmatch, filled)):  # each tuple is an edge
        lines = [each.strip().strip("()") for each in lines]
    elif all(map(TUPLE.match, filled)):  # each tuple is a peer, so its commas separate no cells
        unquoted = [TUPLE.sub("", each) for each in lines]
        lines = [TUPLE.sub(r'"\g<0>"', each) for each in lines]
    outside = "".join(re.sub(QUOTED, "", line) for line in unquoted)
    separator = next((each for each in "\t;," if each in outside), " ")
    try:
        rows = [
            (number, next(csv.reader([line], delimiter=separator, skipinitialspace=True), []))
            for number, line in enumerate(lines, 1)
            if not line.startswith("sep=")
        ]
    except csv.Error as error:
        raise ConfigError(f"{where}: cannot be read ({error_text(error)})") from None
    return [(number, [each.strip() for each in cells]) for number, cells in rows if "".join(cells).strip()]


def _without_percent_comments(lines: list[str]) -> list[str]:
    """Blank the lines that begin with ``%``, except for a header, and an edge of a name such as ``%C3%85land``."""
    last = next((each for each in reversed(lines) if each.strip() and each.lstrip()[0] not in "%#"), "")
    separator = next((each for each in "\t;," if each in last), None)
    last_cells = last.split(separator)

    def is_comment(line: str) -> bool:
        if not PERCENT_LINE.match(line):
            return False
        cells = line.split(separator)
        if not re.match(r"\s*%\w", line) or len(cells) != len(last_cells):
            return True
        return not any(map(str.isalpha, _whole(last_cells[0]))) and _peer_columns(_plain_header(cells)) is None

    return ["" if is_comment(each) else each for each in lines]


def _without_comments(lines: list[str]) -> list[str]:
    """Remove comments, and the attributes of edges that NetworkX writes."""
    cut = [re.sub(rf"({QUOTED})|(^|\s)#(?!{CELL_ERROR}).*|\s\{{.*\}}\s*$", r"\1", each) for each in lines]
    peers = {cell.strip(' "') for each in cut for cell in SEPARATOR.split(each)[:-1]}
    peers |= {SEPARATOR.split(each)[-1].strip(' "') for each in set(cut).intersection(lines)}

    def with_names(line: str, kept: str) -> str:
        if not line[len(kept) :].startswith((" #", "\xa0#")):
            return kept
        for sign in re.compile(r"\s#").finditer(line, len(kept)):
            cell, rest = SEPARATOR.split(line[: sign.start() + 1])[-1].strip(), line[sign.end() :]
            is_name = any(map(str.isalpha, _whole(cell))) and not cell.endswith('"')
            # "Clinic #2" and "Ward #B" are names. "Oslo # far" has a comment, and so has "Oslo #far" if Oslo is a peer.
            if not (is_name and (NUMBER.match(rest) or (rest[:1].isalnum() and cell not in peers))):
                return line[: sign.start()]
        return line

    whole = [re.sub(r"\s\{.*\}\s*$", "", each) for each in map(with_names, lines, cut)]
    # Where spaces separate the cells, a name has none.
    return whole if any(map(SEPARATOR.search, cut)) or all(map(SEPARATOR.search, filter(str.strip, whole))) else cut


def _whole(cell: str) -> str:
    """Return ``12`` for ``1.200e+01``, which ``np.savetxt`` writes."""
    return f"{float(cell):.15g}" if re.fullmatch(r"\d\.\d+e\+\d\d", cell) else cell
