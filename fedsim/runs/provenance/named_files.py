"""Hashes the files that the settings of a run name, such as a partition, a graph or a trace.

An identity has their hashes under ``traces``, and their paths under the same keys in ``files``. The hashes of
the data and of the initial model are entries of their own.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.core.settings.config_hash import values_sha256
from fedsim.data.hashing import content_sha256
from fedsim.data.partitions import Partition, PartitionFile
from fedsim.devices import Availability, Compute, Network
from fedsim.problems.uses.server_examples import server_source
from fedsim.runs.settings import find_setting
from fedsim.topology import Topology

READERS = {
    "partition": Partition, "topology": Topology, "compute": Compute, "network": Network, "availability": Availability,
}  # fmt: skip
"""The parts whose setting ``path`` is an input, also in a user's class. Other paths may be outputs."""


def file_entries(config: Mapping[str, Any], parts: Iterable[Any]) -> dict[str, dict[str, str]]:
    """Return the entries ``traces`` and ``files`` of an identity."""
    found = [each for part in parts for each in _files_of(config, part)]
    paths = {key: path for key, _, path in found} | {"initial": config.get("initial")}
    return {
        "traces": {key: sha256 for key, sha256, _ in found},
        "files": {key: str(path) for key, path in paths.items() if isinstance(path, str | Path)},
    }


def _files_of(config: Mapping[str, Any], part: Any) -> Iterator[tuple[str, str, Any]]:
    """Yield the key, the hash and the path, if it is known, of each file of a part."""
    group = next((name for name, base in READERS.items() if isinstance(part, base)), None)
    path = group and find_setting(config, f"{group}.path")
    if group and not isinstance(path, str):  # of a `Path` that a user's class gets, the settings have only the type
        path = getattr(part, "path", None)
    if isinstance(getattr(part, "sha256", None), str):
        yield type(part).__name__, part.sha256, path or getattr(part, "teacher", None)
    elif isinstance(path, str | Path) and os.path.isfile(file := os.path.expanduser(path)):
        yield f"{group}.path", file_sha256(Path(file)), path
    if isinstance(part, PartitionFile):  # its sha256 lacks the names
        yield "partition.names", content_sha256(part._client_names_in_file()), path
    if isinstance(source := server_source(part), str):
        yield "problem.server_examples", _path_sha256(Path(source)), source


def file_sha256(path: Path) -> str:
    """Return the hash of a file's bytes."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _path_sha256(path: Path) -> str:
    """Return the hash of a file, or of all files in a folder."""
    files = [path] if path.is_file() else sorted(each for each in path.rglob("*") if each.is_file())
    return values_sha256({str(each.relative_to(path)): file_sha256(each) for each in files})
