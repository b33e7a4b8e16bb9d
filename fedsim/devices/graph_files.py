"""Reads the files of graphs that are no lists of edges: GML, GraphML, JSON, matrices and lists of neighbours."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, NamedTuple

import networkx as nx
import numpy as np
import pandas as pd

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.spellings import warn_of_similar_names
from fedsim.data.limits import check_bytes
from fedsim.devices.names import plain_id
from fedsim.topology import MAXIMUM_DENSE

MOST_BYTES = 16 * 10**6
"""Limit for the formats that NetworkX parses, which takes long."""

AS_EDGES = "save it with a line such as 0,1 for each edge"

BEGINNINGS = {"GraphML": r"\A\s*<(\?xml|graphml|!)", "GML": r"(?m)^[ \t]*graph\s*\[", "JSON": r'\A\s*(\{\s*"|\[\s*\[)'}


def read_npy(where: str, path: Path) -> Any:
    """Return the matrix in a file of NumPy."""
    try:
        matrix = np.lib.format.open_memmap(path, mode="r")
    except (OSError, ValueError) as error:
        raise ConfigError(f"{where}: is no npy file of numbers ({error_text(error)}); {AS_EDGES}") from None
    check_peers(where, max(matrix.shape, default=0))
    return matrix


def check_document_size(where: str, path: Path) -> None:
    """Reject GML, GraphML or JSON before it is read, if its size shows that it is past the limit."""
    size = path.stat().st_size
    if size <= 4 * MOST_BYTES:  # the limit counts characters, each of which has at most four bytes
        return
    with path.open("rb") as file:
        beginning = file.read(10_000).replace(b"\0", b"").decode("ascii", "ignore")  # also right for UTF-16
    if _document_kind(beginning):
        check_bytes(where, size, MOST_BYTES, AS_EDGES)


def _document_kind(text: str) -> str | None:
    return next((name for name, pattern in BEGINNINGS.items() if re.search(pattern, text[:10_000])), None)


def parse_document(where: str, text: str, directed: bool) -> Any:
    """Return the graph or the matrix in GML, GraphML or JSON; None for other text."""
    kind = _document_kind(text)
    if kind is None:
        return None
    check_bytes(where, len(text), MOST_BYTES, AS_EDGES)
    try:
        if kind == "JSON":
            return _of_json(json.loads(text), directed)
        if kind == "GraphML":
            graph = nx.parse_graphml(text.strip())
        else:  # published files repeat edges without declaring a multigraph
            graph = nx.parse_gml(re.sub(BEGINNINGS[kind], "graph [ multigraph 1 ", text, count=1), label=None)
    except Exception as error:  # the parsers raise many types of errors
        raise ConfigError(f"{where}: cannot be read as {kind} ({error_text(error)[:100]!r}); {AS_EDGES}") from None
    labels = {node: str(each.get("label", each.get("name", node))) for node, each in graph.nodes(data=True)}
    return nx.relabel_nodes(graph, labels) if len(set(labels.values())) == len(graph) else graph


def _of_json(content: Any, directed: bool) -> Any:
    kind = nx.DiGraph if directed else nx.Graph
    if isinstance(content, list):
        return kind(content) if len(content) != 2 == len(content[0]) else content
    if "nodes" in content and "adjacency" in content:
        return nx.adjacency_graph(content, directed)
    if "nodes" in content:
        return nx.node_link_graph(content, directed, edges="links" if "links" in content else "edges")
    if not all(isinstance(each, list) and all(map(np.isscalar, each)) for each in content.values()):
        raise ValueError("it must have a list of neighbours for each peer")
    return nx.from_dict_of_lists({peer: list(map(str, others)) for peer, others in content.items()}, kind)


def as_matrix(where: str, rows: list[list[str]], is_declared: bool) -> Any:
    """Return the matrix in rows of cells, which may have names above and to the left; None if they may be edges."""
    named = _without_names(rows)
    rows, is_declared = named.rows, is_declared or named.is_matrix
    if _is_square(rows):
        check_peers(where, len(rows))
        matrix = np.array([list(map(_number, row)) for row in rows])
        if is_declared or _looks_like_matrix(matrix):
            return pd.DataFrame(matrix, columns=named.names)
    # Otherwise a damaged matrix would be taken for many edges between the peers 0 and 1.
    elif is_declared or (3 < len(rows) < 2 * len(rows[-2]) and all(map(_has_only_weights, rows[-4:-1]))):
        raise ConfigError(
            f"{where}: a matrix must have a number in each cell, as many rows as columns, and the same names for both, "
            "if any; for a list of edges, set topology.rows=edges"
        )
    return None


class _Named(NamedTuple):
    """Rows of cells without the names of the peers."""

    rows: list[list[str]]
    names: list[str] | None = None
    is_matrix: bool = False
    """True if the names show that the rows are no edges."""


def _without_names(rows: list[list[str]]) -> _Named:
    """Remove the names above the cells and to their left, or only above, if there are any."""
    left = [row[0] for row in rows[1 : len(rows[0]) + 1]]
    above = rows[0][-len(left) :]
    has_names = len(set(left)) == len(rows) - 1 and list(map(plain_id, above)) == list(map(plain_id, left))
    if has_names and not _is_square(rows):
        names = [row[0] for row in rows[1:]]
        return _Named([row[1:] for row in rows[1:]], names, is_matrix=len(names) > 3)
    if len(rows) == len(rows[0]) + 1 == len(set(rows[0])) + 1 > 3 and _is_square(rows[1:]):
        return _Named(rows[1:], rows[0])
    return _Named(rows, is_matrix=4 < len(rows) <= len(rows[-1]) and _has_names_in_other_order(rows))


def _has_names_in_other_order(rows: list[list[str]]) -> bool:
    """Return whether a column has names of the first row, as in a matrix whose columns and rows differ in order."""
    return any(
        len(set(column)) == len(column) and set(column) <= set(rows[0]) and np.isnan(_number(column[0]))
        for column in zip(*rows[1:], strict=False)
    )


def _looks_like_matrix(numbers: Any) -> bool:
    """Return whether a square of numbers holds weights, and not the peers of some edges."""
    is_weighted = (numbers == numbers.T).all() and not numbers.diagonal().any()
    may_be_edges = len(numbers) <= 2 and np.isin(numbers, (0, 1)).all()
    return bool(not may_be_edges and (np.abs(numbers).max() <= 1 or is_weighted))


def _has_only_weights(row: list[str]) -> bool:
    return len(row) > 3 and all(abs(_number(each)) <= 1 for each in row[1:])


def _is_square(rows: list[list[str]]) -> bool:
    return all(len(row) == len(rows) and not np.isnan(list(map(_number, row))).any() for row in rows)


def _number(cell: str) -> float:
    try:
        return float(cell.replace(",", "."))
    except ValueError:
        return {"true": 1.0, "false": 0.0}.get(cell.lower(), np.nan)


def check_peers(where: str, peers: int) -> None:
    """Reject a dense matrix that is too large."""
    if peers > MAXIMUM_DENSE:
        raise ConfigError(f"{where}: is a matrix of {peers:,} peers, the limit is {MAXIMUM_DENSE:,}; {AS_EDGES}")


def as_neighbours(where: str, rows: list[list[str]], is_declared: bool, directed: bool) -> Any:
    """Return the graph in rows of a peer and its neighbours; None if they may be edges with further columns."""
    if all(re.search(r":(\s|$)", row[0]) for row in rows):
        rows, is_declared = [[*row[0].rsplit(":", 1), *row[1:]] for row in rows], True
    if not is_declared and not _may_be_neighbours(rows):
        return None
    graph = nx.DiGraph()
    written = []
    for row in rows:
        names = [name for each in row if (name := each.strip(" []"))]
        nx.add_star(graph, map(plain_id, names))
        written += names
    if not is_declared and not _lists_all_peers(graph, len(rows)):
        return None
    warn_of_similar_names(f"topology.{where}", written)
    return graph if directed else graph.to_undirected()


def _may_be_neighbours(rows: list[list[str]]) -> bool:
    """Return whether each row begins with a peer of its own, and the rows are not all pairs."""
    if len({row[0] for row in rows} - {""}) < len(rows) or all(len(row) == 2 for row in rows):
        return False
    return all(len(set(row[1:])) == len(row[1:]) for row in rows)  # weights repeat, neighbours do not


def _lists_all_peers(graph: Any, rows: int) -> bool:
    """Return whether the directed graph that was read from some rows is that of a list of neighbours."""
    # Such a list has a row for each peer. It has each edge twice, or once, so that some peer stands alone.
    is_twice = all(graph.has_edge(other, one) for one, other in graph.edges)
    return len(graph) == rows and (is_twice or any(not others for others in graph.adj.values()))
