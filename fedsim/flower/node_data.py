"""Reads the table, image folder or arrays of one node, with the columns, scaling and classes of the server's data."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.configuration.constructors import build
from fedsim.core.errors import ConfigError
from fedsim.data.dataset import Dataset
from fedsim.data.encoding import Encoding
from fedsim.runs.preparation.example_files import read_examples


def read_node_data(path: str, configured: Mapping[str, Any], encoding: Encoding) -> Dataset:
    """Return the examples at a path of this machine; other arguments and errors as in :func:`read_examples`."""
    file = Path(path).expanduser()
    if not file.exists():
        raise ConfigError(f"data={path}: this node has no such file or folder")
    return read_examples(file, configured, encoding, build)
