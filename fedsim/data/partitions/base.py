"""The interface of partitions, and their input and result."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_int
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import argument_defaults, is_fedsim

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

    numbers: Mapping[int, int] | None = None
    """The user's number of each of ``ids``, or the rank of its name; None if the clients have neither."""

    _origin_of_rows: tuple[Indices, int] | None = None
    """The position of each example in the whole training set, and the size of that set; None if the table has all."""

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
                "or sampled with partition.alpha=null; Dataset.from_items takes classes as labels="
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


class Partition(Recorded, ABC):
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
        spread = self.spread(table, check_int("clients", clients, minimum=1), randomness_of(self, randomness))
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


def randomness_of(partition: Partition, of_run: Randomness) -> Randomness:
    """Return the random numbers that decide which examples each client has."""
    # Only the included partitions have this setting. A user's own may have a `seed` for its own draws.
    included = [each for each in type(partition).__mro__ if is_fedsim(each.__module__)]
    is_setting = "seed" in argument_defaults(included[0])
    seed = getattr(partition, "seed", None)
    return Randomness(seed) if is_setting and seed is not None else of_run


def check_enough(examples: int, clients: int, minimum: int) -> None:
    """Reject a ``minimum`` number of examples per client if there are too few ``examples``."""
    if examples < clients * minimum:
        raise ConfigError(
            f"partition.minimum={minimum}: clients={clients} need {clients * minimum} training examples, "
            f"there are {examples}; {fewer_clients(examples // minimum)}"
        )


def fewer_clients(most: int) -> str:
    """Return the remedy for data that are enough for ``most`` clients only."""
    return f"take clients={most} or fewer" if most else "lower partition.minimum"
