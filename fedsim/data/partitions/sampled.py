"""A partition for very many clients, whose examples are drawn when they are needed."""

from __future__ import annotations

import copy
from collections.abc import Sequence

import numpy as np
from typing_extensions import override

from fedsim.core.checks import check_int, check_optional_int, check_optional_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import Floats, Indices, LabelTable, Partition, Spread


class Sampled(Partition):
    """Each client holds a random sample of the data, drawn with replacement. Any number of clients is possible.

    Client ``i`` has class shares ``q_i ~ Dirichlet(alpha, .., alpha)`` over the classes that have examples. For each of
    its examples, a class is drawn from ``q_i``, and then an example of this class. Clients may share an example, a
    client may hold an example twice, and some examples may not be used. The sample of a client depends only on the
    run's seed and the client's number, and is drawn again whenever it is needed.

    Source: Hsu, Qi and Brown 2019 (arXiv:1909.06335); with ``K`` equally frequent classes, their concentration is ``K``
    times ``alpha``.

    Args:
        samples: number of examples of each client.
        alpha: concentration of the Dirichlet distribution, 1e-9 to 1e9; small values give few classes per client, large
            values equally many examples of each class. With None, all clients have the class frequencies of the data.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(self, samples: int = 20, alpha: float | None = 0.3, seed: int | None = None) -> None:
        self.samples = check_int("samples", samples, minimum=1, maximum=10**6)
        self.alpha = check_optional_number("alpha", alpha, minimum=1e-9, maximum=1e9)
        self.seed = check_optional_int("seed", seed)

    @override
    def spread(self, table: LabelTable, clients: int, randomness: Randomness) -> SampledSpread:
        if not len(table):
            raise ConfigError(f"partition.samples={self.samples}: there are no training examples to draw from")
        # With alpha=None, examples without classes are treated as one class. With a number, table.labels rejects them.
        one_class = self.alpha is None and not table.has_classes
        labels = np.zeros(len(table), dtype=np.int64) if one_class else table.labels
        return SampledSpread(labels, clients, self.samples, self.alpha, randomness)


class SampledSpread(Spread):
    """The spread of :class:`Sampled`. It draws a client's examples on every call, and stores nothing per client.

    Args:
        labels: class of each example, ``[n]``.
        clients: number of clients.
        samples: number of examples of each client.
        alpha: concentration of the clients' class shares; None for the class frequencies of the data.
        randomness: source of the run's random numbers; ``randomness("partition", client)`` gives a client's examples.
    """

    def __init__(
        self, labels: Indices, clients: int, samples: int, alpha: float | None, randomness: Randomness
    ) -> None:
        self.sizes = np.full(clients, samples, dtype=np.int64)
        self.samples, self.alpha, self.randomness = samples, alpha, randomness
        sizes = np.bincount(labels)
        self.class_sizes = sizes[sizes > 0]
        """Number of examples of each class, without empty classes."""
        self.class_starts = np.cumsum(self.class_sizes) - self.class_sizes
        self.by_class = np.argsort(labels, kind="stable")

    @override
    def of(self, client: int) -> Indices:
        positions: Indices = self.draw(np.array([client]))[0]
        return positions

    @override
    def each(self, clients: Indices) -> list[Indices]:
        return list(self.draw(clients))

    def draw(self, clients: Indices) -> Indices:
        """Draw the examples ``[k, samples]`` of ``clients [k]``. This is faster than one call per client."""
        classes = len(self.class_sizes)
        # The first 2 * classes random numbers give the class shares. Then come two numbers for each example: one for
        # its class, one for its position within the class.
        uniform = self.randomness("partition", clients).uniform(2 * (classes + self.samples))
        for_shares, for_class = uniform[:, : 2 * classes], uniform[:, 2 * classes :: 2]
        for_position = uniform[:, 2 * classes + 1 :: 2]
        return self._examples(self._shares(for_shares), for_class, for_position)

    def _examples(self, shares: Floats, for_class: Floats, for_position: Floats) -> Indices:
        """Return examples ``[k, n]``, given class shares ``[k, classes]`` and two arrays of uniform numbers."""
        # Draw the class of each example: add up the shares of the client's classes, one after another, until the sum
        # exceeds a random threshold. Class `label` is the one with which this happens.
        cumulative = np.cumsum(shares, axis=1)
        threshold = for_class * cumulative[:, -1:]
        label = (cumulative[:, None, :] <= threshold[:, :, None]).sum(axis=2)
        # Random numbers are below 1, but a product with one can be rounded up to the other factor. Then the threshold
        # equals the sum of all shares, or the position equals the size of the class: take the last one instead.
        label = np.minimum(label, len(self.class_sizes) - 1)
        size = self.class_sizes[label]
        position_in_class = np.minimum((for_position * size).astype(np.int64), size - 1)
        positions: Indices = self.by_class[self.class_starts[label] + position_in_class]
        return positions

    def _shares(self, uniform: Floats) -> Floats:
        """Compute class shares ``[k, classes]`` from uniform numbers ``[k, 2 * classes]``. Their sum may be any number.

        The formula is that of :func:`log_dirichlet`. But that function draws from one generator, and here each client
        has random numbers of its own. So the inverse distribution function converts these to Gamma variates.
        """
        if self.alpha is None:
            return np.broadcast_to(self.class_sizes.astype(np.float64), (len(uniform), len(self.class_sizes)))
        from scipy.special import gammaincinv  # imported here because it takes half a second

        classes = len(self.class_sizes)
        logs = np.log(gammaincinv(self.alpha + 1, uniform[:, :classes])) + np.log(uniform[:, classes:]) / self.alpha
        shares: Floats = np.exp(logs - logs.max(axis=1, keepdims=True))
        return shares


class DividedSampledSpread(SampledSpread):
    """A :class:`SampledSpread` whose clients draw each part of their examples from a pool of its own.

    Args:
        whole: the spread, from which clients keep their class shares.
        pools: for each part, the number of examples of each class in its pool, ``[classes]``.
        counts: for each part, the number of examples that a client draws. They follow each other in this order.
    """

    def __init__(self, whole: SampledSpread, pools: Sequence[Indices], counts: Sequence[int]) -> None:
        vars(self).update(vars(whole))
        in_class = whole.randomness("sampled pools", np.arange(len(whole.class_sizes))).permutations(whole.class_sizes)
        shuffled = whole.by_class[np.repeat(whole.class_starts, whole.class_sizes) + in_class]
        self._pools, starts, first = [], whole.class_starts, 0
        for sizes, count in zip(pools, counts, strict=True):
            pool, has_class = copy.copy(whole), sizes > 0
            pool.by_class, pool.class_starts, pool.class_sizes = shuffled, starts[has_class], sizes[has_class]
            if count:
                self._pools.append((pool, has_class, slice(first, first + count)))
            starts, first = starts + sizes, first + count

    @override
    def _examples(self, shares: Floats, for_class: Floats, for_position: Floats) -> Indices:
        return np.hstack(
            [pool._examples(shares[:, has], for_class[:, at], for_position[:, at]) for pool, has, at in self._pools]
        )
