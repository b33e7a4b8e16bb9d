"""Partitions: the rules that distribute training examples over the clients.

A problem calls :meth:`Partition.split` once, when a run is prepared. The partition gets a :class:`LabelTable` with the
labels of all ``n`` training examples and returns a :class:`Spread`, which contains the positions ``0 .. n - 1`` of each
client's examples. In some data, each example belongs to a writer, a role or a school, which is called its *natural
client*.

Most partitions compute ``holder [n]``, the client that gets each example. Most partitions by label do this in two
steps: they compute how many examples of each class every client gets, and then deal the examples in random order. The
functions for these steps are at the end of this module.
"""

from __future__ import annotations

import heapq
import inspect
import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import (
    ConfigError,
    check_choice,
    check_int,
    check_number,
    check_optional_int,
    check_optional_number,
    error_text,
    suggest,
)
from fedsim.core.randomness import Randomness

Indices = NDArray[np.int64]
Floats = NDArray[np.float64]


class LabelTable:
    """The label and the natural client of each training example: all that a partition can use.

    Args:
        labels: class of each example, int64 ``[n]`` in ``0 .. classes - 1``; if ``classes`` is None, any array of this
            length.
        classes: number of classes; None if the examples have no classes.
        ids: natural client of each example, int64 ``[n]``; None if the data have no natural clients.

    Raises:
        ConfigError: for labels outside the classes, and for a different number of ids than of labels.
    """

    feature: Callable[[int], Floats] | None = None
    """Returns the number at one position of each flattened example, ``[n]``; None if the examples are not known."""

    def __init__(self, labels: NDArray[Any], classes: int | None, ids: Indices | None = None) -> None:
        self._labels = labels if classes is None else np.asarray(labels, dtype=np.int64)
        self._classes = classes
        if classes is not None and self._labels.size and not 0 <= self._labels.min() <= self._labels.max() < classes:
            raise ConfigError(
                f"labels to split must lie in 0 to {classes - 1}, got {self._labels.min()} to {self._labels.max()}"
            )
        self.ids = None if ids is None else np.asarray(ids, dtype=np.int64)
        if self.ids is not None and self.ids.shape != (len(self),):
            raise ConfigError(f"ids to split by must be {len(self)}, one per label, got {len(self.ids)}")

    @property
    def has_classes(self) -> bool:
        """Whether each example belongs to a class."""
        return self._classes is not None

    @property
    def labels(self) -> Indices:
        """The class of each example, int64 ``[n]``.

        Raises:
            ConfigError: if the examples have no classes.
        """
        self._require_classes()
        return self._labels

    @property
    def classes(self) -> int:
        """The number of classes.

        Raises:
            ConfigError: if the examples have no classes.
        """
        return self._require_classes()

    def _require_classes(self) -> int:
        if self._classes is None:
            raise ConfigError(
                "partition: this one divides examples by their class, and these have none; take iid, size or natural, "
                "or sampled with partition.alpha=null"
            )
        return self._classes

    def __len__(self) -> int:
        return len(self._labels)


class Spread(ABC):
    """The result of a partition: which examples each client has. A spread is immutable, small, and can be pickled.

    Attributes:
        sizes: number of examples of each client, ``[clients]``.
    """

    sizes: Indices

    @abstractmethod
    def of(self, client: int) -> Indices:
        """Return the positions ``[sizes[client]]`` of one client's examples. The array must not be written to."""

    def each(self, clients: Indices) -> list[Indices]:
        """Return :meth:`of` each client in ``clients [k]``; subclasses may do this faster."""
        return [self.of(client) for client in clients.tolist()]


class DisjointSpread(Spread):
    """A spread in which each example belongs to at most one client.

    Attributes:
        order: positions of all examples that are used, sorted by client and then by position.
        starts: ``[clients + 1]``; the examples of client ``i`` are ``order[starts[i]:starts[i + 1]]``.

    Args:
        holder: the client that gets each example, ``[n]``; -1 for examples that are not used.
        clients: number of clients.
    """

    def __init__(self, holder: Indices, clients: int) -> None:
        is_used = holder >= 0
        unused = len(holder) - int(is_used.sum())
        self.sizes = np.bincount(holder[is_used], minlength=clients)
        self.starts = np.concatenate([[0], np.cumsum(self.sizes)])
        # Unused examples (-1) come first and are cut off. A stable sort keeps each client's positions ascending.
        self.order = np.argsort(holder, kind="stable")[unused:]

    @override
    def of(self, client: int) -> Indices:
        return self.order[self.starts[client] : self.starts[client + 1]]


class Partition(ABC):  # noqa: B024 - a subclass implements one of two methods
    """A rule that distributes examples over clients.

    Problems call :meth:`split`, which checks the arguments and the result. A subclass implements :meth:`holders`, or
    :meth:`spread` if clients can share examples.
    """

    def split(self, table: LabelTable, clients: int, randomness: Randomness) -> Spread:
        """Distribute the examples over the clients.

        Args:
            table: labels and natural clients of the training examples.
            clients: number of clients.
            randomness: source of the run's random numbers. Partitions call ``randomness("partition", number)`` with a
                different number for each draw. With the ids of clients as a further argument, each client has random
                numbers of its own, which do not depend on the number of clients.

        Raises:
            ConfigError: if the rule cannot distribute these examples, or if no client would hold an example.
        """
        spread = self.spread(table, check_int("clients", clients, minimum=1), randomness)
        if not isinstance(spread, Spread):
            raise ConfigError(
                f"partition: {type(self).__name__}.spread() must give a Spread, got a {type(spread).__name__}"
            )
        if not spread.sizes.any():
            raise ConfigError(
                f"partition: no client gets an example; there are {len(table)} training examples for clients={clients}"
            )
        return spread

    def spread(self, table: LabelTable, clients: int, randomness: Randomness) -> Spread:
        """Compute the result of :meth:`split`, by default from :meth:`holders`. ``clients`` is at least 1."""
        holder = np.asarray(self.holders(table, clients, randomness))
        is_valid = holder.shape == (len(table),) and holder.dtype.kind in "iu"
        if not is_valid or (len(holder) and not -1 <= holder.min() <= holder.max() < clients):
            raise ConfigError(
                f"partition: {type(self).__name__}.holders() must give for each of {len(table)} examples its client, "
                f"0 to {clients - 1}, or -1 for none"
            )
        return DisjointSpread(holder, clients)

    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        """Return the client of each example, ``[n]`` in ``0 .. clients - 1``, or -1 for examples that are not used.

        Arguments and errors are those of :meth:`split`.
        """
        raise ConfigError(f"partition: {type(self).__name__} must define holders() or spread()")


# ---- partitions by size, or by natural client --------------------------------------------------------


class Iid(Partition):
    """All clients get the same number of random examples; numbers differ by one if there is a remainder.

    Args:
        minimum: smallest number of examples per client; with 0, some clients may have no example.
    """

    def __init__(self, minimum: int = 0) -> None:
        self.minimum = check_int("minimum", minimum, minimum=0)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        _check_enough(len(table), clients, self.minimum)
        holder = np.empty(len(table), dtype=np.int64)
        holder[randomness("partition", 0).permutation(len(table))] = _even_blocks(len(table), clients)
        return holder


class Size(Partition):
    """Each client gets a given number of random examples. Other examples are not used.

    Args:
        sizes: number of examples of each client, a list with one number per client.
        fractions: each client's share of all examples, 0 to 1, instead of ``sizes``. The numbers of examples are
            rounded up or down so that their sum is right.
    """

    def __init__(self, sizes: Sequence[int] | None = None, fractions: Sequence[float] | None = None) -> None:
        if (sizes is None) == (fractions is None):
            raise ConfigError(
                "sizes: give one of two lists, sizes=[..] or fractions=[..], with a number for every client"
            )
        self.sizes = None if sizes is None else _checked_list("sizes", sizes, "whole numbers", check_int)
        self.fractions = None if fractions is None else _checked_list("fractions", fractions, "numbers", _fraction)
        if self.fractions is not None and not 0 < sum(self.fractions) <= 1 + 1e-9:
            raise ConfigError(f"fractions: must sum to a number > 0 and <= 1, they sum to {sum(self.fractions):g}")

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        sizes = self._sizes(len(table), clients)
        holder = np.full(len(table), -1, dtype=np.int64)
        order = randomness("partition", 0).permutation(len(table))
        holder[order[: sizes.sum()]] = np.repeat(np.arange(clients), sizes)
        return holder

    def _sizes(self, examples: int, clients: int) -> Indices:
        """Compute the number of examples of each client, of ``examples`` in total."""
        key, given = ("fractions", self.fractions) if self.sizes is None else ("sizes", self.sizes)
        assert given is not None  # the constructor requires one of the two
        if len(given) != clients:
            raise ConfigError(f"partition.{key}: {len(given)} numbers for clients={clients}")
        if key == "sizes":
            if sum(given) > examples:
                raise ConfigError(f"partition.sizes: sum to {sum(given)}, there are {examples} training examples")
            return np.array(given, dtype=np.int64)
        unused = max(0.0, 1 - sum(given))
        # A difference from 1 below 1e-9 is a rounding error of the sum, so all examples are used.
        return apportion(examples, np.array([*given, unused if unused > 1e-9 else 0.0]))[:-1]


def _checked_list(key: str, values: Any, allowed: str, check: Callable[[str, Any], Any]) -> tuple[Any, ...]:
    if isinstance(values, str) or not isinstance(values, Sequence) or not values:
        raise ConfigError(f"{key}={values}: must be a list of {allowed}")
    return tuple(check(f"{key}[{place}]", value) for place, value in enumerate(values))


def _fraction(key: str, value: float) -> float:
    return check_number(key, value, minimum=0, maximum=1)


class Natural(Partition):
    """Each client holds the examples of one natural client, such as a writer, a role or a person.

    If the data have more natural clients than ``clients``, some are selected at random, and the examples of the others
    are not used. Client ``i`` holds the same examples for all values of ``clients``.

    Args:
        minimum: smallest number of examples that a natural client must have to take part.
    """

    def __init__(self, minimum: int = 1) -> None:
        self.minimum = check_int("minimum", minimum, minimum=1)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        if table.ids is None:
            raise ConfigError("partition=natural: these data have no natural clients; take another partition")
        ids, id_of_example, sizes = np.unique(table.ids, return_inverse=True, return_counts=True)
        eligible = np.flatnonzero(sizes >= self.minimum)
        if clients > len(eligible):
            raise ConfigError(
                f"clients={clients}: partition=natural has {len(eligible)} with minimum={self.minimum} training "
                "examples (examples for problem.validation do not count)"
            )
        selected = eligible[randomness("partition", 0).permutation(len(eligible))[:clients]]
        client_of_id = np.full(len(ids), -1, dtype=np.int64)
        client_of_id[selected] = np.arange(clients)
        holder: Indices = client_of_id[id_of_example]
        return holder


# ---- partitions by label -----------------------------------------------------------------------------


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
    """

    attempts = 100
    """How often the proportions are drawn at most."""

    def __init__(self, alpha: float = 0.3, minimum: int = 1) -> None:
        self.alpha = check_number("alpha", alpha, above=0, maximum=1e9)
        self.minimum = check_int("minimum", minimum, minimum=0)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, classes = table.labels, table.classes
        _check_enough(len(labels), clients, self.minimum)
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
    """

    def __init__(self, shards_per_client: int = 2) -> None:
        self.shards_per_client = check_int("shards_per_client", shards_per_client, minimum=1)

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
        holder[by_label] = client_of_shard[_even_blocks(len(labels), shards)]
        return holder


ASSIGNMENTS = ("random", "deterministic", "first-deterministic")


class Pathological(Partition):
    """All clients have the same number of classes. Each class is divided equally among its clients.

    A class without clients is not used.

    Source: Li, Diao, Chen and He 2022 (arXiv:2102.02079), ``#C = k``, with the assignment ``first-deterministic``.

    Args:
        classes_per_client: number of classes of each client.
        assignment: how client ``i`` gets its classes. ``random``: at random; ``deterministic``: ``i, i + 1, ..`` modulo
            the number of classes; ``first-deterministic``: ``i`` modulo the number of classes, and the others at
            random. Client ``i`` has the same classes for all values of ``clients``.
    """

    def __init__(self, classes_per_client: int = 2, assignment: str = "random") -> None:
        self.classes_per_client = check_int("classes_per_client", classes_per_client, minimum=1)
        self.assignment = check_choice("assignment", assignment, ASSIGNMENTS)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, sizes = _without_empty_classes(table)
        _check_classes("classes_per_client", self.classes_per_client, len(sizes))
        weights = np.zeros((clients, len(sizes)))
        weights[np.arange(clients)[:, None], self._classes(clients, len(sizes), randomness)] = 1
        generator = randomness("partition", 1).generator()
        counts = _divide_classes(sizes, weights, generator, minimum=1)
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
    """

    attempts = 1000
    """How often the classes of all clients are drawn at most."""

    def __init__(self, minimum_classes: int | None = None, maximum_classes: int | None = None) -> None:
        self.minimum_classes = check_optional_int("minimum_classes", minimum_classes, minimum=1)
        self.maximum_classes = check_optional_int("maximum_classes", maximum_classes, minimum=1)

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
    """

    def __init__(self, alpha1: float = 8.0, alpha2: float = 0.5, minimum: int = 1) -> None:
        self.alpha1 = check_number("alpha1", alpha1, minimum=1e-9, maximum=1e9)
        self.alpha2 = check_number("alpha2", alpha2, minimum=1e-9, maximum=1e9)
        self.minimum = check_int("minimum", minimum, minimum=0)

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        labels, sizes = _without_empty_classes(table)
        _check_enough(len(labels), clients, self.minimum)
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


# ---- a partition that draws each client's examples when they are needed --------------------------------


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
    """

    def __init__(self, samples: int = 20, alpha: float | None = 0.3) -> None:
        self.samples = check_int("samples", samples, minimum=1, maximum=10**6)
        self.alpha = check_optional_number("alpha", alpha, minimum=1e-9, maximum=1e9)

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
        # Draw the class of each example: add up the shares of the client's classes, one after another, until the sum
        # exceeds a random threshold. Class `label` is the one with which this happens.
        cumulative = np.cumsum(self._shares(for_shares), axis=1)
        threshold = for_class * cumulative[:, -1:]
        label = (cumulative[:, None, :] <= threshold[:, :, None]).sum(axis=2)
        # Random numbers are below 1, but a product with one can be rounded up to the other factor. Then the threshold
        # equals the sum of all shares, or the position equals the size of the class: take the last one instead.
        label = np.minimum(label, classes - 1)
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


# ---- partitions of flwr-datasets ----------------------------------------------------------------------

NO_TELEMETRY = {"FLWR_TELEMETRY_ENABLED": "0", "HF_HUB_DISABLE_TELEMETRY": "1"}
"""Environment variables that turn off the telemetry of flwr-datasets and of Hugging Face, if set before the import."""


class FlwrDatasets(Partition):
    """Any partitioner of flwr-datasets that uses labels or natural clients, such as ``LinearPartitioner``.

    The partitioner gets a data set with one row per example, in random order. Its columns are ``label`` if the examples
    have classes, and ``client`` if they have natural clients. Nothing is downloaded or written.

    Args:
        partitioner: name of a class in ``flwr_datasets.partitioner``, or the dotted name of any other class.
        settings: arguments of the class. By default, ``num_partitions`` is the number of clients, ``partition_by`` is
            ``label``, and ``seed`` is derived from the run's seed.
    """

    package = "flwr-datasets"
    """The package that contains the partitioners; runs record its version."""

    def __init__(self, partitioner: str = "IidPartitioner", settings: Mapping[str, Any] | None = None) -> None:
        if settings is not None and not isinstance(settings, Mapping):
            raise ConfigError(f"settings={settings}: must be names and values, {{alpha: 0.5}}, or null")
        self.partitioner = str(partitioner)
        self.settings = dict(settings or {})

    @override
    def holders(self, table: LabelTable, clients: int, randomness: Randomness) -> Indices:
        os.environ.update(NO_TELEMETRY)
        try:
            datasets = import_module("datasets")
            flwr_partitioners = import_module("flwr_datasets.partitioner")
        except ImportError as error:
            raise ConfigError(
                f"partition=flwr: needs flwr-datasets: pip install flwr-datasets ({error_text(error)})"
            ) from None
        partitioner_class = self._class(flwr_partitioners)
        arguments = self._arguments(partitioner_class, clients, randomness("partition", 1).torch_seed())
        order = randomness("partition", 0).permutation(len(table))
        columns = {"position": order}
        if table.has_classes:
            columns["label"] = table.labels[order]
        if table.ids is not None:
            columns["client"] = table.ids[order]
        try:
            partitioner = partitioner_class(**arguments)
            partitioner.dataset = datasets.Dataset.from_dict(columns)
            loaded = (partitioner.load_partition(part) for part in range(partitioner.num_partitions))
            positions = [np.asarray(part[:]["position"], dtype=np.int64) for part in loaded]
        except Exception as error:  # another package's code may raise anything
            raise ConfigError(f"partition.partitioner={self.partitioner}: {error_text(error)}") from error
        return self._holder(positions, clients, len(table))

    def _class(self, flwr_partitioners: Any) -> Any:
        """Find the class ``partitioner``, in ``flwr_partitioners`` if the name has no dot."""
        module_name, _, name = self.partitioner.rpartition(".")
        try:
            module = import_module(module_name) if module_name else flwr_partitioners
        except ImportError as error:
            raise ConfigError(f"partition.partitioner={self.partitioner}: {error_text(error)}") from None
        if not inspect.isclass(getattr(module, name, None)):
            names = [each for each in vars(module) if each.endswith("Partitioner")]
            raise ConfigError(f"partition.partitioner={self.partitioner}: unknown name, {suggest(name, names)}")
        return getattr(module, name)

    def _arguments(self, partitioner_class: Any, clients: int, seed: int) -> dict[str, Any]:
        """Return the arguments for the partitioner's constructor: the settings, and defaults for other arguments."""
        allowed = inspect.signature(partitioner_class).parameters
        for key in self.settings:
            if key not in allowed:
                raise ConfigError(
                    f"partition.settings.{key}={self.settings[key]}: unknown key, {suggest(key, allowed)}"
                )
        defaults = {"num_partitions": clients, "partition_by": "label", "seed": seed}
        arguments = {key: value for key, value in defaults.items() if key in allowed} | self.settings
        if "distribution_array" in arguments:  # the one argument that must be an array
            arguments["distribution_array"] = np.asarray(arguments["distribution_array"])
        return arguments

    def _holder(self, positions: list[Indices], clients: int, examples: int) -> Indices:
        """Convert the positions of each client's examples to the client of each example, ``[n]``, or -1."""
        where = f"partition.partitioner={self.partitioner}"
        if len(positions) != clients:
            raise ConfigError(f"{where}: makes {len(positions)} parts for clients={clients}")
        holder = np.full(examples, -1, dtype=np.int64)
        for client, part in enumerate(positions):
            if (holder[part] >= 0).any():
                raise ConfigError(f"{where}: gives an example to two clients")
            holder[part] = client
        return holder


# ---- rounding shares to whole numbers of examples, and dealing the examples ---------------------------


def _check_enough(examples: int, clients: int, minimum: int) -> None:
    """Reject a ``minimum`` number of examples per client if there are too few ``examples``."""
    if examples < clients * minimum:
        raise ConfigError(
            f"partition.minimum={minimum}: clients={clients} need {clients * minimum} training examples, "
            f"there are {examples}"
        )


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


def _even_blocks(items: int, blocks: int) -> Indices:
    """Divide ``items`` into consecutive blocks of equal size (or one more), and return the block of each item."""
    return np.arange(items, dtype=np.int64) * blocks // max(items, 1)


def top_up(holder: Indices, clients: int, minimum: int, order: Indices) -> Indices:
    """Move examples from the largest clients to clients with fewer than ``minimum``. Changes and returns ``holder``.

    Args:
        holder: the client that gets each example, ``[n]``.
        clients: number of clients.
        minimum: smallest number of examples per client.
        order: positions of all examples, ``[n]``. The examples of a client are moved in this order.
    """
    sizes = np.bincount(holder, minlength=clients)
    missing = np.maximum(minimum - sizes, 0)
    if not missing.any():
        return holder
    by_client = order[np.argsort(holder[order], kind="stable")]
    # For each client, the index in `by_client` of the next example to move.
    next_index = np.cumsum(sizes) - sizes
    receivers = np.repeat(np.arange(clients), missing)
    for receiver, giver in zip(receivers, _take_from_largest(sizes, len(receivers)), strict=True):
        holder[by_client[next_index[giver]]] = receiver
        next_index[giver] += 1
    return holder


def apportion(total: int, weights: Floats, minimum: int = 0) -> Indices:
    """Divide ``total`` into whole numbers ``[k]`` in proportion to ``weights [k]``, by largest remainder.

    All shares are rounded down, except for those with the largest fractions, which are rounded up so that the sum is
    ``total``. If fractions are equal, the first shares are rounded up. Shares below ``minimum`` are then raised to
    ``minimum``. Each unit for this is taken from the share that is largest at that moment.

    Args:
        total: sum of the shares, at least ``minimum`` times ``k``.
        weights: proportions, not negative, with a positive sum.
        minimum: smallest share that is allowed.
    """
    exact = weights / weights.sum() * total
    shares: Indices = np.floor(exact).astype(np.int64)
    remaining = total - int(shares.sum())
    shares[np.argsort(shares - exact, kind="stable")[:remaining]] += 1
    missing = int(np.maximum(minimum - shares, 0).sum())
    if missing:
        shares = np.maximum(shares, minimum)
        for index in _take_from_largest(shares, missing):
            shares[index] -= 1
    return shares


def _take_from_largest(sizes: Indices, units: int) -> Iterator[int]:
    """Take single units from ``sizes``, each from the size that is largest then, and yield the index of this size."""
    largest_first = [(-int(size), index) for index, size in enumerate(sizes)]
    heapq.heapify(largest_first)
    for _ in range(units):
        negative_size, index = largest_first[0]
        heapq.heapreplace(largest_first, (negative_size + 1, index))
        yield index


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
            raise ConfigError(
                f"clients={len(weights)}: {len(class_clients)} of them would hold the same class, which has only "
                f"{size} training examples; take fewer clients or fewer classes per client"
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
