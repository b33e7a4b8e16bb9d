"""Joins one data set for each client to a single one, with the indices of each client in it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import pairwise
from typing import Any

from torch.utils.data import ConcatDataset, Dataset, StackDataset

from fedsim.core.errors import ConfigError
from fedsim.data.batching.examples import is_indexable
from fedsim.data.preprocessing.arrays import as_array
from fedsim.data.summary import shown

FOR_CLIENTS = "with one data set for each client, call fedsim.Dataset.from_clients"


class ClientSets(ConcatDataset[Any]):
    """The data sets of all clients, one after another."""


def has_data_sets(value: Any) -> bool:
    """Return whether ``value`` is a list, a tuple or a mapping of torch's data sets."""
    items = list(value.values()) if isinstance(value, Mapping) else value
    return isinstance(items, (list, tuple)) and len(items) > 0 and all(isinstance(each, Dataset) for each in items)


@contextmanager
def suggesting_clients(data: Any) -> Iterator[None]:
    """Context whose errors name ``from_clients`` if ``data`` may be a list with the pairs of each client."""
    try:
        yield
    except ConfigError as error:
        first = data[0] if isinstance(data, list) and data else None
        if isinstance(first, list) and first and isinstance(first[-1], (tuple, Mapping)):
            raise ConfigError(f"{error}; {FOR_CLIENTS}") from error.__cause__
        raise


def joined(where: str, parts: Any) -> tuple[ClientSets, dict[Any, range]]:
    """Return the examples of a list or mapping of data sets, and the indices of each client."""
    by_client = dict(enumerate(parts)) if isinstance(parts, (list, tuple)) else parts
    if not isinstance(by_client, Mapping) or not by_client:
        raise ConfigError(f"{where} must be a list or a mapping with one data set for each client")
    whole = ClientSets([_as_examples(f"{where}[{shown(key)}]", each) for key, each in by_client.items()])
    if not len(whole):
        raise ConfigError(f"{where} has no examples")
    ranges = (range(*each) for each in pairwise([0, *whole.cumulative_sizes]))
    return whole, dict(zip(by_client, ranges, strict=True))


def joined_items(where: str, items: Any, clients: Any) -> tuple[Any, Any]:
    """As :func:`joined` if ``items`` has a data set for each client; otherwise return both arguments."""
    if isinstance(items, Mapping) and "train" not in items:
        if clients is not None:
            raise ConfigError(f"{where} is a mapping of clients, so other clients have no effect; leave them out")
        return joined(where, {key: _unconverted(each) for key, each in items.items()})
    is_list = clients is None and isinstance(items, list) and items
    if is_list and all(isinstance(each, Dataset) or hasattr(each, "column_names") for each in items):  # Hugging Face
        return joined(where, items)
    return items, clients


def _unconverted(part: Any) -> Any:
    """Return an array, or a pair of them, as a data set of their rows."""
    if _is_pair(part) and len(part[0]) == len(part[1]):
        return StackDataset(*part)
    return ConcatDataset([part]) if getattr(part, "ndim", 0) else part


def joined_test(where: str, test: Any) -> tuple[Any, dict[Any, range] | None]:
    """As :func:`joined`, but ``test`` may also be one test set, which belongs to no client."""
    first = test[0] if isinstance(test, list) and test else None
    has_examples = isinstance(first, tuple) and not _is_pair(first)  # a single label has no dimension
    is_shared = has_examples or _is_pair(test) or not isinstance(test, (list, tuple, Mapping))
    return (_as_examples(where, test), None) if is_shared else joined(where, test)


def _is_pair(value: Any) -> bool:
    """Whether ``value`` is a tuple of arrays ``(x, y)``."""
    return isinstance(value, tuple) and len(value) == 2 and all(getattr(each, "ndim", 0) for each in value)


def _as_examples(where: str, part: Any) -> Any:
    """Return a data set or a tuple of arrays ``(x, y)`` as an object with an example at each position."""
    if _is_pair(part):
        if len(part[0]) != len(part[1]):
            raise ConfigError(f"{where} has {len(part[0])} examples, but {len(part[1])} labels")
        return list(zip(*(as_array(where, each) for each in part), strict=True))
    if not is_indexable(part) or isinstance(part, tuple) or hasattr(part, "ndim"):
        hint = "; give its dataset" if hasattr(part, "dataset") else ""  # a DataLoader
        raise ConfigError(f"{where} is a {type(part).__name__}, must be a data set or a tuple of arrays (x, y){hint}")
    return part
