"""A partition that is read from a file."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
from typing_extensions import override

from fedsim.core.checks import check_optional_int, check_path
from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Randomness
from fedsim.data.hashing import content_sha256
from fedsim.data.partitions.base import DisjointSpread, Indices, LabelTable, Partition, Spread


class PartitionFile(Partition):
    """Each client gets the examples that a file lists for it, by their positions in the training set, from 0.

    The examples for ``problem.validation`` are taken away from their clients. Numbered clients are in the order of
    their numbers, and others in the order of the file. A graph or a table of devices can use their names.

    A text file has a line such as ``0: 2 4 6`` for each client, or a table with the columns ``client`` and ``index``.
    The other formats may have a list or an array for each client in place of a mapping. The mapping may be nested
    beside other keys. Of several mappings, the one named ``train`` is read.

    Args:
        path: a mapping from client to indices, as JSON, text, npz, npy or a pickle of plain data.
        seed: fixes the held-out examples for all seeds of the run; None for the run's seed.
    """

    _names_as_json = "[]"
    """The names of the clients as JSON. A list would change the hash of the data of a user's problem."""

    def __init__(self, path: str | None = None, seed: int | None = None) -> None:
        from fedsim.data.partitions.index_files import read_indices

        if path is None:
            raise ConfigError('path=null: give a file with the indices of each client, such as {"0": [2, 5], "1": [0]}')
        self.path = str(check_path("path", path))
        parts = read_indices(f"path={self.path}", Path(self.path))
        self._parts, self._names_as_json = list(parts.values()), json.dumps(list(parts))
        self.sha256 = content_sha256(self._parts)
        self.seed = check_optional_int("seed", seed)

    def _client_names_in_file(self) -> tuple[str, ...]:
        return tuple(json.loads(self._names_as_json))

    @override
    def spread(self, table: LabelTable, clients: int, randomness: Randomness) -> Spread:
        where, listed = f"partition.path={self.path}", np.concatenate(self._parts)
        rows, count = table._origin_of_rows or (np.arange(len(table)), len(table))
        if listed.max() >= count:
            raise ConfigError(
                f"{where}: has the indices {listed.min()} to {listed.max()}, but the training examples are 0 to "
                f"{count - 1}; choose the data that the file was made for, with their own test set, and count from 0"
            )
        if clients != len(self._parts):
            raise ConfigError(f"clients={clients}: {where} has {len(self._parts)}; set clients={len(self._parts)}")
        if (used := len(np.unique(listed))) < count:
            warn_once(f"{where}: gives {count - used:,} of the {count:,} training examples to no client")
        if used < len(listed):
            warn_once(f"{where}: {len(listed) - used:,} indices are repeated, so clients may share examples")
            position = np.full(count, -1)
            position[rows] = np.arange(len(rows))
            return OverlappingSpread([position[part][position[part] >= 0] for part in self._parts])
        holder = np.full(count, -1)
        holder[listed] = np.repeat(np.arange(clients), list(map(len, self._parts)))
        return DisjointSpread(holder[rows], clients)


class OverlappingSpread(Spread):
    """A spread in which an example may occur several times, given the positions of each client's examples."""

    def __init__(self, parts: list[Indices]) -> None:
        self._parts, self.sizes = parts, np.array(list(map(len, parts)))

    @override
    def of(self, client: int) -> Indices:
        return self._parts[client]
