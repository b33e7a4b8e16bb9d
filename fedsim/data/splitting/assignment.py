"""Reads which client has which examples, in the forms in which projects store their partitions."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence, Set
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError, warn_once
from fedsim.data.preprocessing.arrays import as_array
from fedsim.data.preprocessing.labels import ClientNames, client_texts, number_clients
from fedsim.data.splitting.holding_out import Ties
from fedsim.data.summary import counted, listed, shown

Indices = NDArray[np.int64]


class Assignment(NamedTuple):
    """The examples that are used, and the client of each."""

    rows: Indices | None
    """Their positions in the user's data, ascending, once for each client that has one; None for all examples."""
    ids: Tensor | None
    names: ClientNames | None
    notes: tuple[str, ...] = ()

    def of(self, examples: Any) -> Any:
        """Return the ``rows`` of a tensor."""
        return examples if self.rows is None else examples[self.rows]

    @property
    def ties(self) -> Ties | None:
        """Keeps the copies of an example on one side of each split; None if there are no copies."""
        if self.rows is None or np.diff(self.rows).all():
            return None
        return Ties(self.rows, are_copies=True)


def assign_training(name: str, clients: Any, count: int, has_test: bool) -> Assignment:
    """Read the argument ``clients`` for ``count`` training examples."""
    where = f"{name}: clients"
    if clients is None:
        return Assignment(None, None, None)
    if (by_client := _as_mapping(clients, count)) is None:
        return Assignment(None, *number_clients(where, clients))
    rows, owners = _rows_and_owners(where, by_client, count)
    ids, names = number_clients(where, list(by_client))
    if empty := [key for key, indices in by_client.items() if not len(indices)]:
        warn_once(f"{where}: {listed(empty)} without training examples, left out; later clients move up in a run")
    used, notes = len(np.unique(rows)), []
    if used < count:
        notes.append(f"left out {counted(count - used, 'training example')} that no client has")
    if used < len(rows):
        if not has_test:
            raise ConfigError(f"{where}: the indices overlap, so a test set cannot be split off; give one")
        notes.append(f"{counted(len(rows) - used, 'training example')} repeated, because the clients' indices overlap")
    return Assignment(rows if notes else None, ids[owners], names, tuple(notes))


def has_indices(clients: Any, count: int) -> bool:
    """Return whether the argument ``clients`` lists the examples of each client."""
    return _as_mapping(clients, count) is not None


def assign_test(name: str, clients: Any, count: int) -> tuple[Assignment, NDArray[Any] | None]:
    """Read the argument ``test_clients`` for ``count`` test examples; also return ``Dataset.test_clients``."""
    where = f"{name}: test_clients"
    if clients is None:
        return Assignment(None, None, None), None
    if (by_client := _as_mapping(clients, count)) is None:
        if len(texts := client_texts(*number_clients(where, clients))) != count:
            raise ConfigError(f"{name}: there are {count} test examples, but {len(texts)} test_clients")
        return Assignment(None, None, None), texts
    rows, owners = _rows_and_owners(where, by_client, count)
    others = np.setdiff1d(np.arange(count), rows)  # they stay in the test set of the global model
    texts = client_texts(*number_clients(where, list(by_client)))[owners]
    rows, texts = np.concatenate([rows, others]), np.concatenate([texts, np.full(len(others), "", dtype=object)])
    order = np.argsort(rows, kind="stable")
    if len(rows) == count:
        return Assignment(None, None, None), texts[order]
    note = f"{counted(len(rows) - count, 'test example')} repeated, because the clients' indices overlap"
    return Assignment(rows[order], None, None, (note,)), texts[order]


def known_test_clients(ids: Any) -> Any:
    """Return the clients that the test examples of a file name; None if they cannot be read, as with gaps."""
    try:
        number_clients("", ids)
    except ConfigError:  # only personalized models need them, and these say that there are none
        return None
    return ids


def check_test_clients(name: str, test_clients: Any, has_clients: bool, has_test: bool) -> None:
    """Reject the argument ``test_clients`` without the arguments to which it refers."""
    if test_clients is not None and not (has_clients and has_test):
        missing = "test examples" if has_clients else "clients for the training examples"
        raise ConfigError(f"{name}: test_clients has no effect without {missing}; give both")


def _as_mapping(clients: Any, count: int) -> Mapping[Any, Any] | None:
    """Return the indices of each client; None if ``clients`` has one entry for each of ``count`` examples."""
    if isinstance(clients, (np.ndarray, Tensor)) and (clients.ndim != 1 or clients.dtype == object):
        clients = clients.tolist()  # np.save wraps a mapping, or lists of different lengths, in an array of objects
    if isinstance(clients, Mapping):
        return clients
    is_list = isinstance(clients, Sequence) and 0 < len(clients) != count
    return dict(enumerate(clients)) if is_list and all(map(_is_collection, clients)) else None


def _is_collection(value: Any) -> bool:
    is_number = getattr(value, "ndim", 1) == 0
    return isinstance(value, Collection) and not isinstance(value, (str, bytes, Mapping)) and not is_number


def _rows_and_owners(where: str, by_client: Mapping[Any, Any], count: int) -> tuple[Indices, Indices]:
    """Return all indices in ascending order, and for each the position of its client in the mapping."""
    parts = [_indices(f"{where}[{shown(key)}]", each, count) for key, each in by_client.items()]
    if not any(map(len, parts)):
        raise ConfigError(f"{where} has no indices; give the positions of each client's examples")
    rows, owners = np.concatenate(parts), np.repeat(np.arange(len(parts)), list(map(len, parts)))
    order = np.argsort(rows, kind="stable")
    return rows[order], owners[order]


def _indices(where: str, given: Any, count: int) -> Indices:
    """Check the indices of one client. They may be floats, which ``np.concatenate`` makes of an empty first array."""
    array = as_array(where, list(given) if isinstance(given, Set) else given) if _is_collection(given) else None
    if array is None or array.ndim != 1 or array.dtype.kind not in "fiu":
        raise ConfigError(f"{where} must be a list of indices, the positions of this client's examples")
    if len(wrong := array[~((array >= 0) & (array < count) & (array == np.floor(array)))]):
        raise ConfigError(f"{where} has the index {wrong[0]}; allowed: whole numbers from 0 to {count - 1}")
    return array.astype(np.int64)
