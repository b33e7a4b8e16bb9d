"""Partitions that give clients different mixtures of classes.

Most of them compute how many examples of each class every client gets, and then deal the examples in random order.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_choice, check_int, check_number, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.data.partitions.base import Floats, Indices, LabelTable, Partition, check_enough
from fedsim.data.partitions.counts import apportion, even_blocks, top_up


class Dirichlet(Partition):
    """Each class is divided among the clients in random proportions, drawn from a symmetric Dirichlet distribution.

    The proportions are drawn up to 100 times, until each client has ``minimum`` examples. If no draw achieves this (for
    small ``alpha`` or many clients), random examples are moved from the largest clients to the clients with too few.

    Source: Hsu, Qi and Brown 2019 (arXiv:1909.06335) in the per-class form of Yurochkin et al. 2019
    (arXiv:1905.12022), which flwr-datasets' ``DirichletPartitioner`` uses, too.

    Args:
        alpha: concentration of the Dirichlet distribution; small values give few classes per client, large values equal
            shares.
        minimum: smallest number of examples per client.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    attempts = 100
    """How often the proportions are drawn at most."""

    def __init__(self, alpha: float = 0.3, minimum: int = 1, seed: int | None = None) -> None:
        self.alpha = check_number("alpha", alpha, above=0, maximum=1e9)
        self.minimum = check_int("minimum", minimum, minimum=0)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, classes = table.labels, table.classes
        check_enough(len(labels), clients, self.minimum)
        class_sizes = np.bincount(labels, minlength=classes)
        for attempt in range(self.attempts):
            generator = randomness("partition", attempt).generator()
            counts = self._counts(class_sizes, clients, generator)
            if counts.sum(axis=0).min() >= self.minimum:
                break
        holder = _deal(labels, counts, generator.permutation(len(labels)))
        return top_up(holder, clients, self.minimum, generator.permutation(len(labels)))

    def _counts(self, class_sizes: Indices, clients: int, generator: np.random.Generator) -> Indices:
        """Draw how many examples of each class each client gets, ``[classes, clients]``."""
        counts = np.zeros((len(class_sizes), clients), dtype=np.int64)
        for label, size in enumerate(class_sizes):
            shares = generator.dirichlet(np.full(clients, self.alpha))
            cuts = np.minimum(np.floor(np.cumsum(shares) * size), size).astype(np.int64)
            cuts[-1] = size
            # The order of clients is random for each class, so that rounding does not always favour the same clients.
            counts[label, generator.permutation(clients)] = np.diff(cuts, prepend=0)
        return counts


class Shard(Partition):
    """Examples are sorted by class and cut into equal shards. Each client gets the same number of random shards.

    The sizes of shards differ by at most one. Source: McMahan et al. 2017 (arXiv:1602.05629), section 3.

    Args:
        shards_per_client: number of shards of each client; few shards mean few classes per client.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(self, shards_per_client: int = 2, seed: int | None = None) -> None:
        self.shards_per_client = check_int("shards_per_client", shards_per_client, minimum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels = table.labels
        shards = clients * self.shards_per_client
        if len(labels) < shards:
            raise ConfigError(
                f"partition.shards_per_client={self.shards_per_client}: clients={clients} need {shards} training "
                f"examples, one per shard, there are {len(labels)}"
            )
        shuffled = randomness("partition", 0).permutation(len(labels))
        by_label = shuffled[np.argsort(labels[shuffled], kind="stable")]
        # A permutation of 0 .. shards - 1, divided by the number per client, contains each client equally often.
        client_of_shard = randomness("partition", 1).permutation(shards) // self.shards_per_client
        holder = np.empty(len(labels), dtype=np.int64)
        holder[by_label] = client_of_shard[even_blocks(len(labels), shards)]
        return holder


ASSIGNMENTS = ("random", "deterministic", "first-deterministic")


class Pathological(Partition):
    """All clients have the same number of classes. Each class is divided among its clients, by default equally.

    A class without clients is not used.

    Source: Li, Diao, Chen and He 2022 (arXiv:2102.02079), ``#C = k``, with the assignment ``first-deterministic``. The
    "power law" of Flower's FedProx baseline is ``assignment=deterministic sigma=2 minimum=5``.

    Args:
        classes_per_client: number of classes of each client.
        assignment: how client ``i`` gets its classes. ``random``: at random; ``deterministic``: ``i, i + 1, ..`` modulo
            the number of classes; ``first-deterministic``: ``i`` modulo the number of classes, and the others at
            random. Client ``i`` has the same classes for all values of ``clients``.
        sigma: how unequal the parts of a class are, 0 to 10. Beyond ``minimum``, they are in proportion to log-normal
            numbers whose logarithm has this standard deviation.
        minimum: smallest number of examples that a client has of each of its classes.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(
        self,
        classes_per_client: int = 2,
        assignment: str = "random",
        sigma: float = 0.0,
        minimum: int = 1,
        seed: int | None = None,
    ) -> None:
        self.classes_per_client = check_int("classes_per_client", classes_per_client, minimum=1)
        self.assignment = check_choice("assignment", assignment, ASSIGNMENTS)
        self.sigma = check_number("sigma", sigma, minimum=0, maximum=10)
        self.minimum = check_int("minimum", minimum, minimum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, sizes = _without_empty_classes(table)
        _check_classes("classes_per_client", self.classes_per_client, len(sizes))
        weights = np.zeros((clients, len(sizes)))
        weights[np.arange(clients)[:, None], self._classes(clients, len(sizes), randomness)] = 1
        if self.sigma:
            parts = weights * randomness("partition", 2).generator().lognormal(0, self.sigma, weights.shape)
            spare = np.maximum(sizes - self.minimum * weights.sum(axis=0), 0)
            totals = np.maximum(parts.sum(axis=0), np.finfo(float).tiny)  # 0 for a class without clients
            weights = self.minimum * weights + parts / totals * spare
        generator = randomness("partition", 1).generator()
        counts = _divide_classes(sizes, weights, generator, self.minimum)
        return _deal(labels, counts, generator.permutation(len(labels)))

    def _classes(self, clients: int, classes: int, randomness: Randomness) -> Indices:
        """Assign classes to the clients, ``[clients, classes_per_client]``."""
        ids = np.arange(clients)
        if self.assignment == "deterministic":
            consecutive: Indices = (ids[:, None] + np.arange(self.classes_per_client)) % classes
            return consecutive
        # Each client gets the classes with its smallest random numbers. A class with the number 0 is always among them.
        random_numbers = randomness("partition", 0, ids).words(classes)
        if self.assignment == "first-deterministic":
            random_numbers[ids, ids % classes] = 0
        return np.argsort(random_numbers, axis=1)[:, : self.classes_per_client]


APPFL_MINIMUM_CLASSES = {1: 10, 2: 7, 3: 6, 4: 5, 5: 5, 6: 4, 7: 4}

APPFL_MAXIMUM_CLASSES = {1: 10, 2: 8, 3: 8, 4: 7, 5: 6, 6: 6, 7: 5}
"""APPFL's smallest and largest number of classes per client, by the number of clients, for data with ten classes. For
more than 7 clients, the numbers are 3 and 5."""


class AppflClass(Partition):
    """Each client has a random number of classes. Each class is divided in about equal parts among its clients.

    A client has ``c ~ U{minimum_classes .. maximum_classes}`` random classes. The draw is repeated until each class has
    a client. A class is divided in proportion to ``|N(10, 3)|``, with at least one example for each of its clients.

    Source: the class partition of FedCompass (Li et al. 2024, arXiv:2309.14675), with the bounds of APPFL's
    ``class_noniid_partition``.

    Args:
        minimum_classes: smallest number of classes of a client; None for APPFL's value for this number of clients.
        maximum_classes: largest number of classes of a client; None for APPFL's value for this number of clients.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    attempts = 1000
    """How often the classes of all clients are drawn at most."""

    def __init__(
        self, minimum_classes: int | None = None, maximum_classes: int | None = None, seed: int | None = None
    ) -> None:
        self.minimum_classes = check_optional_int("minimum_classes", minimum_classes, minimum=1)
        self.maximum_classes = check_optional_int("maximum_classes", maximum_classes, minimum=1)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, sizes = _without_empty_classes(table)
        has_class = self._draw_classes(clients, len(sizes), randomness)
        generator = randomness("partition", self.attempts).generator()  # attempts are numbered 0 .. attempts - 1
        weights = np.where(has_class, np.abs(generator.normal(10, 3, has_class.shape)), 0.0)
        counts = _divide_classes(sizes, weights, generator, minimum=1)
        return _deal(labels, counts, generator.permutation(len(labels)))

    def bounds(self, clients: int, classes: int) -> tuple[int, int]:
        """Return the smallest and the largest number of classes of a client.

        Args:
            clients: number of clients.
            classes: number of classes that have examples.

        Raises:
            ConfigError: if the data have fewer classes, or ``minimum_classes`` is above ``maximum_classes``.
        """
        minimum, maximum = self.minimum_classes, self.maximum_classes
        # APPFL's values are for ten classes, so they are limited by the number of classes and by the other setting.
        if minimum is None:
            minimum = min(APPFL_MINIMUM_CLASSES.get(clients, 3), maximum or classes, classes)
        if maximum is None:
            maximum = min(max(APPFL_MAXIMUM_CLASSES.get(clients, 5), minimum), classes)
        _check_classes("minimum_classes", minimum, classes)
        _check_classes("maximum_classes", maximum, classes)
        if minimum > maximum:
            raise ConfigError(f"partition.minimum_classes={minimum}: must not be above maximum_classes={maximum}")
        return minimum, maximum

    def _draw_classes(self, clients: int, classes: int, randomness: Randomness) -> NDArray[np.bool_]:
        """Draw which classes each client has, bool ``[clients, classes]``. Each class has at least one client."""
        minimum, maximum = self.bounds(clients, classes)
        attempts = self.attempts if clients * maximum >= classes else 0  # with fewer, no draw can succeed
        for attempt in range(attempts):
            uniform = randomness("partition", attempt, np.arange(clients)).uniform(classes + 1)
            class_counts = minimum + np.floor(uniform[:, 0] * (maximum + 1 - minimum)).astype(np.int64)
            # The rank of each class in the client's random order of classes.
            rank = np.argsort(np.argsort(uniform[:, 1:], axis=1), axis=1)
            has_class: NDArray[np.bool_] = rank < class_counts[:, None]
            if has_class.any(axis=0).all():
                return has_class
        raise ConfigError(
            f"partition.maximum_classes={maximum}: clients={clients} cannot hold all {classes} classes; raise clients "
            "or maximum_classes"
        )


class DualDirichlet(Partition):
    """Clients differ in size and in their classes. Both are drawn from Dirichlet distributions.

    The sizes are ``p ~ Dir(alpha1 / clients, ..)``, and the class shares of client ``i`` are ``q_i ~ Dir(alpha2 *
    frequencies of the classes)``. Client ``i`` gets the share ``p_i q_ij / sum_k p_k q_kj`` of class ``j``. Then
    examples are moved from the largest clients to clients with fewer than ``minimum``.

    Source: the dual Dirichlet partition of FedCompass (Li et al. 2024, arXiv:2309.14675). APPFL's
    ``dirichlet_noniid_partition`` differs in two points: it rounds shares down and gives the rest to the last client,
    and clients may have no example.

    Args:
        alpha1: how equal the clients' sizes are, 1e-9 to 1e9: small values give a few large clients. It is the sum of
            the Dirichlet parameters over all clients.
        alpha2: sum of the Dirichlet parameters of the class shares over all classes, 1e-9 to 1e9; 0.5 means 0.05 for
            each of ten equally frequent classes.
        minimum: smallest number of examples per client.
        seed: fixes the partition and the held-out examples for all seeds of the run; None for the run's seed.
    """

    def __init__(self, alpha1: float = 8.0, alpha2: float = 0.5, minimum: int = 1, seed: int | None = None) -> None:
        self.alpha1 = check_number("alpha1", alpha1, minimum=1e-9, maximum=1e9)
        self.alpha2 = check_number("alpha2", alpha2, minimum=1e-9, maximum=1e9)
        self.minimum = check_int("minimum", minimum, minimum=0)
        self.seed = check_optional_int("seed", seed)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, sizes = _without_empty_classes(table)
        check_enough(len(labels), clients, self.minimum)
        generator = randomness("partition", 0).generator()
        log_p = log_dirichlet(np.full(clients, self.alpha1 / clients), generator)
        log_q = log_dirichlet(np.tile(self.alpha2 * sizes / len(labels), (clients, 1)), generator)
        # The share of client i in class j is proportional to p_i q_ij. The largest weight of each class is scaled to 1,
        # because all of them may be too small for floats.
        log_weights = log_p[:, None] + log_q
        counts = _divide_classes(sizes, np.exp(log_weights - log_weights.max(axis=0)), generator)
        holder = _deal(labels, counts, generator.permutation(len(labels)))
        return top_up(holder, clients, self.minimum, generator.permutation(len(labels)))


def log_dirichlet(concentration: Floats, generator: np.random.Generator) -> Floats:
    """Draw shares from a Dirichlet distribution, and return their logarithms, which are exact for tiny shares, too.

    If ``G ~ Gamma(a + 1)`` and ``E`` is exponential, ``log G - E / a`` is the logarithm of a ``Gamma(a)`` variate
    (Marsaglia and Tsang 2000, section 6). Gamma variates divided by their sum have a Dirichlet distribution.

    Args:
        concentration: parameters of the distribution, ``[..., k]``. The result has the same shape.
        generator: source of random numbers.
    """
    logs = np.log(generator.standard_gamma(concentration + 1))
    logs -= generator.standard_exponential(concentration.shape) / concentration
    normalised: Floats = logs - np.logaddexp.reduce(logs, axis=-1, keepdims=True)
    return normalised


def _check_classes(key: str, wanted: int, classes: int) -> None:
    """Reject a setting ``key`` that is larger than the number of ``classes`` in the data."""
    if wanted > classes:
        raise ConfigError(f"partition.{key}={wanted}: the training examples have {classes} classes")


def _without_empty_classes(table: LabelTable) -> tuple[Indices, Indices]:
    """Number the classes that have examples. Return the new labels ``[n]`` and the number of examples of each class.

    Raises:
        ConfigError: if there are no examples.
    """
    if not len(table):
        raise ConfigError("partition: there are no training examples to spread")
    sizes = np.bincount(table.labels, minlength=table.classes)
    new_label = np.cumsum(sizes > 0) - 1
    return new_label[table.labels], sizes[sizes > 0]


def _divide_classes(class_sizes: Indices, weights: Floats, generator: np.random.Generator, minimum: int = 0) -> Indices:
    """Compute how many examples of each class each client gets, ``[classes, clients]``, in proportion to ``weights``.

    Args:
        class_sizes: number of examples of each class, ``[classes]``.
        weights: ``[clients, classes]``; a client with weight 0 gets no example of the class.
        generator: source of a random order of clients for each class, so that rounding does not always favour the same
            clients.
        minimum: smallest number of examples of a class for a client with a positive weight.

    Raises:
        ConfigError: if a class has too few examples to give ``minimum`` to each of its clients.
    """
    counts = np.zeros(weights.T.shape, dtype=np.int64)
    for label, size in enumerate(class_sizes):
        class_clients = generator.permutation(np.flatnonzero(weights[:, label]))
        if size < minimum * len(class_clients):
            lower = f", or lower partition.minimum={minimum}" if minimum > 1 else ""
            raise ConfigError(
                f"clients={len(weights)}: {len(class_clients)} of them would hold the same class, which has only "
                f"{size} training examples; take fewer clients or fewer classes per client{lower}"
            )
        if len(class_clients):
            counts[label, class_clients] = apportion(int(size), weights[class_clients, label], minimum)
    return counts


def _deal(labels: Indices, counts: Indices, shuffled: Indices) -> Indices:
    """Deal the examples to the clients, and return the client of each example, ``[n]``, or -1 if it is not used.

    Args:
        labels: class of each example, ``[n]`` in ``0 .. classes - 1``.
        counts: how many examples of each class each client gets, ``[classes, clients]``.
        shuffled: positions of all examples, ``[n]``. The examples of a class are dealt in this order.
    """
    classes, clients = counts.shape
    unused = np.bincount(labels, minlength=classes) - counts.sum(axis=1)
    by_class = shuffled[np.argsort(labels[shuffled], kind="stable")]
    holder = np.empty(len(labels), dtype=np.int64)
    # The unused examples of each class are dealt to one more receiver, -1.
    receivers = np.tile(np.append(np.arange(clients), -1), classes)
    holder[by_class] = np.repeat(receivers, np.column_stack([counts, unused]).reshape(-1))
    return holder
