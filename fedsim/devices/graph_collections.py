"""Reads the formats of the public collections of graphs: Matrix Market's and KONECT's. Both number nodes from 1."""

from __future__ import annotations

import io
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

import networkx as nx
import numpy as np
from scipy.io import mmread

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.data.limits import check_fits
from fedsim.devices.graph_files import AS_EDGES, check_peers
from fedsim.devices.graphs import ROUNDING
from fedsim.topology import UNUSED_WEIGHTS

Rows = list[tuple[int, list[str]]]
"""The number and the cells of each line that has any."""

BYTES_PER_NODE = 500
"""Memory that a node takes in NetworkX."""

BANNER = re.compile(r"%+\s*MatrixMarket\s", re.I)
"""Network Repository writes one ``%`` in place of two."""

KONECT = re.compile(r"%\s*(sym|asym|bip)(\s+(\w*weighted|\w*signed|positive|dynamic)\b.*)?")
"""KONECT's first line: the kind of the graph, and that of its weights."""

SIZES = re.compile(r"%\s*\d+\s+(\d{1,12})\s+(\d{1,12})")
"""KONECT's second line, which is optional: the numbers of edges, of first nodes and of second nodes."""


def parse_collected(where: str, text: str) -> Any:
    """Return the graph or the matrix in a file whose comments name one of the formats; None for other text."""
    head = [each.strip(' \t",;') for each in text[:10_000].splitlines()]
    if any(map(BANNER.match, head)):
        return _of_matrix_market(where, next(filter(BANNER.match, head)), _rows(text))
    header, sizes = (next(filter(None, map(each.fullmatch, head)), None) for each in (KONECT, SIZES))
    if header is None:
        return None
    rows = _rows(text)
    if not (rows and rows[-1][1][0].isdecimal()):  # KONECT has no names
        return None
    return _of_konect(where, header[0], (int(sizes[1]), int(sizes[2])) if sizes else (0, 0), rows)


def _rows(text: str) -> Rows:
    """Return the rows without comments. Tabs and spaces may alternate within a line."""
    lines = (re.findall(r'[^\s,;"]+', re.sub("[%#].*", "", line)) for line in text.splitlines())
    return [(number, cells) for number, cells in enumerate(lines, 1) if cells]


def _of_matrix_market(where: str, banner: str, rows: Rows) -> Any:
    words = BANNER.sub("", banner, count=1).lower().split()
    if "coordinate" in words and not (rows and len(rows[0][1]) == 3):  # without its size line, it is a list of edges
        return None
    try:
        matrix = mmread(io.BytesIO(_standard_form(where, words, rows)))
    except ConfigError:
        raise
    except (ValueError, OverflowError, RuntimeError) as error:
        reason = re.sub(r"Line \d+: ", "", error_text(error).removeprefix("ValueError: "))  # it lacks the comments
        raise ConfigError(f"{where}: cannot be read as Matrix Market ({reason[:100]}); {AS_EDGES}") from None
    if "array" in words:
        return matrix
    height, width = matrix.shape
    matrix.eliminate_zeros()
    if (matrix.data != 1).any():
        if height == width and any(np.abs(matrix.sum(axis=axis) - 1).max() <= ROUNDING for axis in (0, 1)):
            return matrix  # a mixing matrix
        warn_once(f"topology.{where}: {UNUSED_WEIGHTS}")
    pairs = zip((matrix.row + 1).tolist(), (matrix.col + 1).tolist(), strict=True)
    if height != width:
        return _bipartite(where, pairs, height, width)
    return _graph_of(where, range(1, height + 1), pairs, is_directed="general" in words)


def _standard_form(where: str, words: list[str], rows: Rows) -> bytes:
    """Return a file for SciPy's strict reader, given the ``words`` of its banner. Published files are less strict."""
    if len(words) < 4 or not rows or len(rows[0][1]) < 2:
        raise ValueError("it must have a first line such as '%%MatrixMarket matrix coordinate real general', and sizes")
    (kind, form, field, symmetry), sizes, entries = words[:4], list(map(int, rows[0][1])), rows[1:]
    cells_per_entry = 1
    if form == "array":
        check_peers(where, max(sizes))
    else:
        check_fits(where, "its nodes", BYTES_PER_NODE * sum(sizes[:2]), "use a smaller graph")
        if sizes[-1] != len(entries):
            warn_once(f"topology.{where}: announces {sizes[-1]:,} entries, but has {len(entries):,}; is it complete?")
        sizes[2:], cells_per_entry = [len(entries)], 3
        if field in ("pattern", "complex") or all(len(cells) == 2 for _, cells in entries):
            field, cells_per_entry, entries = "pattern", 2, [(number, cells[:2]) for number, cells in entries]
    for number, cells in entries:  # SciPy ignores the rest of a line, such as the digits after a decimal comma
        if len(cells) != cells_per_entry:
            raise ValueError(f"row {number} has {len(cells)} numbers in place of {cells_per_entry}")
    banner = "%%MatrixMarket", kind, form, field.replace("integer", "real"), symmetry
    lines = [banner, map(str, sizes), *(cells for _, cells in entries)]
    return "".join(" ".join(each) + "\n" for each in lines).encode()


def _of_konect(where: str, header: str, sizes: tuple[int, int], rows: Rows) -> Any:
    words = re.findall(r"\w+", header)
    if not any(map(str.isdecimal, rows[0][1])):  # names of the columns
        rows = rows[1:]
    counts: Counter[tuple[int, int]] = Counter()
    for number, cells in rows:
        if not re.fullmatch(r"\d{1,18} \d{1,18}", " ".join(cells[:2])):
            raise ConfigError(f"{where}: row {number} must begin with the numbers of two peers, such as 1 2")
        one, other = int(cells[0]), int(cells[1])
        if words[0] == "sym":
            one, other = sorted((one, other))
        is_removed = "dynamic" in words and cells[2:3] == ["-1"]
        counts[one, other] += -1 if is_removed else 1
    if "dynamic" not in words and any(cells[2:3] not in ([], ["1"]) for _, cells in rows):
        warn_once(f"topology.{where}: {UNUSED_WEIGHTS}")
    ids, pairs = np.array(list(counts)), +counts
    start = min(int(ids.min()), 1)  # other programs copy the header, and count from 0
    if words[0] == "bip":
        first, second = np.maximum(ids.max(axis=0) + 1 - start, sizes).tolist()
        return _bipartite(where, pairs, first, second, start)
    nodes = np.unique(ids).tolist()
    if nodes[-1] < start + sizes[0]:  # otherwise the size is not given, or the numbers have gaps
        nodes = range(start, start + sizes[0])
    return _graph_of(where, nodes, pairs, is_directed=words[0] == "asym")


def _bipartite(where: str, pairs: Iterable[tuple[int, int]], first: int, second: int, start: int = 1) -> Any:
    """Return the graph between two kinds of nodes, each numbered from ``start``. The second kind follows the first."""
    nodes = range(start, start + first + second)
    return _graph_of(where, nodes, ((one, first + other) for one, other in pairs), is_directed=False)


def _graph_of(where: str, nodes: Sequence[int], pairs: Iterable[tuple[int, int]], is_directed: bool) -> Any:
    check_fits(where, "its nodes", BYTES_PER_NODE * len(nodes), "use a smaller graph")
    graph = nx.empty_graph(nodes, nx.DiGraph if is_directed else nx.Graph)
    graph.add_edges_from(pairs)
    return graph
