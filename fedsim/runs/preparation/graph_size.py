"""Rejects a graph that cannot fit into memory, before minutes are spent on making it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from fedsim.core.user_code.shortcuts import ending_override
from fedsim.data.limits import check_fits
from fedsim.devices.availability import Availability
from fedsim.devices.generated_graphs import BarabasiAlbert, ErdosRenyi, GeneratedGraph, RandomRegular, WattsStrogatz
from fedsim.strategy import Peers, Strategy
from fedsim.topology import Full, Pull, Random

NETWORKX_BYTES, MESSAGE_BYTES = 200, 200
"""Less than the memory of an edge in NetworkX, and of a message in a gossip step. They take about 275 and 340 bytes."""

_DEGREES: dict[type, Callable[[Any, int], float]] = {
    Full: lambda graph, peers: peers - 1,
    ErdosRenyi: lambda graph, peers: graph.p * (peers - 1),
    RandomRegular: lambda graph, peers: graph.degree,
    WattsStrogatz: lambda graph, peers: graph.degree,
    BarabasiAlbert: lambda graph, peers: 2 * graph.m * (1 - graph.m / peers),
    Random: lambda graph, peers: 0.6 * graph.degree,  # its cycles may share edges
    Pull: lambda graph, peers: graph.rate,
}
"""A lower bound of the mean number of neighbours in the graphs that can be dense. A subclass may have other edges."""


def check_graph_size(strategy: Strategy, peers: int, availability: Availability) -> None:
    """Raise a ConfigError if the strategy's graph, or one gossip step among the online peers, exceeds the memory."""
    graph: Any = getattr(strategy, "topology", None)
    if type(graph) not in _DEGREES:
        return
    graph.check(peers)
    edges = peers * _DEGREES[type(graph)](graph, peers) / 2
    size = edges * NETWORKX_BYTES if isinstance(graph, GeneratedGraph) else 0
    if isinstance(strategy, Peers) and not ending_override(strategy, ("schedule", "mix", "mix_again", "exchange")):
        online = 0 if availability.long_run_share is None else float(np.mean(availability.long_run_share))
        size = max(size, 2 * edges * online**2 * MESSAGE_BYTES)
    where, what = f"topology={type(graph).__name__} clients={peers}", f"about {edges:,.0f} edges"
    check_fits(where, what, size, "take fewer clients, or a sparse graph such as topology=exponential")
