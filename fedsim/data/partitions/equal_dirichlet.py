"""Label skew without quantity skew."""

from __future__ import annotations

import numpy as np
from typing_extensions import override

from fedsim.core.checks import check_number, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import Floats, Indices, LabelTable, Partition, fewer_clients
from fedsim.data.partitions.by_label import _deal, _without_empty_classes, log_dirichlet
from fedsim.data.partitions.counts import even_blocks


class EqualDirichlet(Partition):
    """All clients get equally many examples, with class shares from a Dirichlet distribution. Each is used once.

    Clients take turns in random order until they are full. In its turn, a client draws a class by its shares of the
    classes that have examples left. Sizes differ by one if there is a remainder.

    With few clients, the examples of a class run out, so each client has several classes even if ``alpha`` is tiny.

    Source: Acar et al. 2021 (FedDyn, arXiv:2111.04263).

    Args:
        alpha: concentration of each client's class shares, 1e-9 to 1e9; small values give few classes per client.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(self, alpha: float = 0.3, seed: int | None = None) -> None:
        self.alpha = check_number("alpha", alpha, minimum=1e-9, maximum=1e9)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, class_sizes = _without_empty_classes(table)
        if (count := len(labels)) < clients:
            raise ConfigError(f"clients={clients}: there are {count} training examples; {fewer_clients(count)}")
        return _fill_clients(labels, class_sizes, np.bincount(even_blocks(count, clients)), self.alpha, randomness)


def _fill_clients(
    labels: Indices, class_sizes: Indices, sizes: Indices, alpha: float, randomness: Randomness
) -> Indices:
    """Return the client of each example, given the ``sizes`` of the clients."""
    clients, generator = len(sizes), randomness("partition", 0).generator()
    shares = log_dirichlet(np.full((clients, len(class_sizes)), alpha), generator)
    turns = _turns(sizes, generator)
    drawn = _drawn_labels(turns, shares, class_sizes, generator)
    counts = np.bincount(drawn * clients + turns, minlength=shares.size).reshape(-1, clients)
    return _deal(labels, counts, generator.permutation(len(labels)))


def _turns(sizes: Indices, generator: np.random.Generator) -> Indices:
    """``[sum of sizes]``: the client of each turn, uniform among those that are not full.

    Each client draws at the instants of a Poisson process of its own, all of one rate, until it is full.
    """
    instants = np.concatenate([[0.0], np.cumsum(generator.standard_exponential(int(sizes.sum())))])
    own_start = np.repeat(instants[np.cumsum(sizes) - sizes], sizes)
    turns: Indices = np.repeat(np.arange(len(sizes)), sizes)[np.argsort(instants[1:] - own_start, kind="stable")]
    return turns


def _drawn_labels(turns: Indices, shares: Floats, class_sizes: Indices, generator: np.random.Generator) -> Indices:
    """``[turns]``: the class drawn at each turn, none more often than it has examples.

    All turns draw at once as if nothing ran out. Then, for one class after the other, in the order in which they run
    out, the turns that came too late draw again of the classes still open: what drawing turn by turn would do.

    Args:
        turns: the client of each turn.
        shares: ``[clients, classes]``, logarithms of their class shares.
        class_sizes: ``[classes]``.
        generator: where the draws come from.
    """
    open_classes = np.arange(len(class_sizes))
    drawn = _draw(turns, shares, open_classes, generator)
    while True:
        late = {}
        for label in np.flatnonzero(np.bincount(drawn, minlength=len(class_sizes)) > class_sizes):
            late[label] = np.flatnonzero(drawn == label)[class_sizes[label] :]
        if not late:
            return drawn
        first = min(late, key=lambda label: int(late[label][0]))
        open_classes = open_classes[open_classes != first]
        drawn[late[first]] = _draw(turns[late[first]], shares, open_classes, generator)


def _draw(turns: Indices, shares: Floats, open_classes: Indices, generator: np.random.Generator) -> Indices:
    """``[turns]``: a class of ``open_classes`` for each turn, by the client's shares of these."""
    logs = shares[:, open_classes]
    upto = np.cumsum(np.exp(logs - logs.max(axis=1, keepdims=True)), axis=1)
    where = generator.random(len(turns)) * upto[turns, -1]
    place = np.zeros(len(turns), dtype=np.int64)
    for edge in upto[:, :-1].T:  # a comparison per class takes a third of the time of one for all
        place += edge[turns] <= where
    drawn: Indices = open_classes[place]
    return drawn
