"""Fixed graphs of peers from the generators of NetworkX, which is imported only when a graph is made."""

from __future__ import annotations

import math
import random
from abc import abstractmethod
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_int, check_number, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Draw
from fedsim.topology import MAXIMUM_DENSE, Adjacency, Topology, _graph

MAXIMUM_DRAWS = 100
"""So many graphs are drawn at most to find a connected one, as in ``networkx.connected_watts_strogatz_graph``."""


class GeneratedGraph(Topology):
    """Base class of connected graphs that are generated once for a run, and saved in its checkpoints.

    A graph that is not connected is drawn again, up to 100 times. Edges get Metropolis weights. An object that is not
    an attribute of a run's strategy, such as one within another topology, has the seed 0 unless it is given one.
    """

    package = "networkx"  # for the manifest: another version may draw other graphs
    seed: int | None = None
    _density: ClassVar[str] = "degree"
    """The setting that gives the graph more edges."""
    _peers = 0
    _edges: NDArray[np.int64]

    @abstractmethod
    def _generate(self, nx: Any, peers: int, generator: random.Random) -> Any:
        """Return a graph of the module ``nx`` with the nodes 0 to ``peers - 1``."""

    def prepare(self, peers: int, seed_of_run: int = 0) -> None:
        """Draw graphs until one is connected, and keep its edges."""
        import networkx as nx

        self.check(peers)
        generator = random.Random(seed_of_run if self.seed is None else self.seed)
        for _ in range(MAXIMUM_DRAWS):
            if nx.is_connected(graph := self._generate(nx, peers, generator)):
                self._peers, self._edges = peers, np.array(list(graph.edges), dtype=np.int64).reshape(-1, 2)
                return
        raise ConfigError(
            f"topology.{self._density}={getattr(self, self._density):g}: none of {MAXIMUM_DRAWS} random graphs with "
            f"clients={peers} was connected; give a larger value"
        )

    @override
    def adjacency(self, peers: int, draw: Draw) -> Adjacency:
        if peers != self._peers:  # it is not the topology of a run
            self.prepare(peers)
        return _graph(peers, *self._edges.T)


class ErdosRenyi(GeneratedGraph):
    """An Erdos-Renyi graph: each pair of peers has an edge with probability ``p``.

    It is NetworkX's ``erdos_renyi_graph``, and above 2,048 peers ``fast_gnp_random_graph``.

    Args:
        p: probability of an edge. Below ``ln(clients) / clients``, few graphs are connected.
        seed: seed of the graph; None for that of the run.
    """

    _density = "p"

    def __init__(self, p: float = 0.3, seed: int | None = None) -> None:
        self.p = check_number("p", p, minimum=1e-9, maximum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def _generate(self, nx: Any, peers: int, generator: random.Random) -> Any:
        if peers > MAXIMUM_DENSE:  # the usual generator visits all pairs
            return nx.fast_gnp_random_graph(peers, self.p, generator)
        return nx.erdos_renyi_graph(peers, self.p, generator)


class RandomRegular(GeneratedGraph):
    """A random graph in which all peers have the same number of neighbours.

    It is NetworkX's ``random_regular_graph``, or the complement of one if ``degree`` exceeds half of the peers.

    Args:
        degree: number of neighbours of each peer; it must be even if the number of peers is odd.
        seed: seed of the graph; None for that of the run.
    """

    def __init__(self, degree: int = 4, seed: int | None = None) -> None:
        self.degree = check_int("degree", degree, minimum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def check(self, peers: int) -> None:
        _check_below("degree", self.degree, peers)
        if self.degree * peers % 2:
            raise ConfigError(f"topology.degree={self.degree}: must be even, because clients={peers} is odd")

    @override
    def _generate(self, nx: Any, peers: int, generator: random.Random) -> Any:
        if 2 * self.degree > peers:  # NetworkX retries without a bound, and almost always fails on dense graphs
            return nx.complement(nx.random_regular_graph(peers - 1 - self.degree, peers, generator))
        return nx.random_regular_graph(self.degree, peers, generator)


class WattsStrogatz(GeneratedGraph):
    """A Watts-Strogatz small world: a ring lattice in which some edges are rewired to random peers.

    Args:
        degree: number of nearest neighbours on the ring before rewiring, an even number.
        p: probability that an edge is rewired.
        seed: seed of the graph; None for that of the run.
    """

    def __init__(self, degree: int = 4, p: float = 0.1, seed: int | None = None) -> None:
        self.degree = check_int("degree", degree, minimum=2)
        if self.degree % 2:  # NetworkX would round it down
            raise ConfigError(f"degree={degree}: must be even, because half of the neighbours are on each side")
        self.p = check_number("p", p, minimum=0, maximum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def check(self, peers: int) -> None:
        _check_below("degree", self.degree, peers)

    @override
    def _generate(self, nx: Any, peers: int, generator: random.Random) -> Any:
        return nx.watts_strogatz_graph(peers, self.degree, self.p, generator)


class BarabasiAlbert(GeneratedGraph):
    """A scale-free Barabasi-Albert graph: each new peer attaches to earlier ones, in proportion to their degrees.

    Args:
        m: number of edges of each new peer.
        seed: seed of the graph; None for that of the run.
    """

    def __init__(self, m: int = 2, seed: int | None = None) -> None:
        self.m = check_int("m", m, minimum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def check(self, peers: int) -> None:
        _check_below("m", self.m, peers)

    @override
    def _generate(self, nx: Any, peers: int, generator: random.Random) -> Any:
        return nx.barabasi_albert_graph(peers, self.m, generator)


class Torus(GeneratedGraph):
    """A grid with wrap-around that is as square as possible, such as 4 rows of 5 peers.

    Peers are numbered row by row, and their number must not be prime. With two rows, they have under four neighbours.
    """

    @override
    def check(self, peers: int) -> None:
        if _rows(peers) == 1:
            example = max(4, peers + 1)
            raise ConfigError(f"clients={peers}: a torus needs two or more equal rows; set clients={example}")

    @override
    def _generate(self, nx: Any, peers: int, generator: random.Random) -> Any:
        return nx.convert_node_labels_to_integers(nx.grid_2d_graph(_rows(peers), peers // _rows(peers), periodic=True))


def _rows(peers: int) -> int:
    return max(rows for rows in range(1, math.isqrt(peers) + 1) if peers % rows == 0)


def _check_below(name: str, value: int, peers: int) -> None:
    if value >= peers:
        raise ConfigError(f"topology.{name}={value}: must be below clients={peers}")
