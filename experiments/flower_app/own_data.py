"""Loads a node's own data. Change this file to load yours; the data never leave the node, only updates do."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core.errors import ConfigError
from fedsim.data import Dataset

CLASSES = 10


def load(node_config: Mapping[str, Any]) -> Dataset:
    """Return the examples of this node.

    Args:
        node_config: settings of the supernode, from ``--node-config 'partition-id=0 data="/srv/examples"'``.
    """
    path = Path(str(node_config.get("data", "data"))) / f"{node_config['partition-id']}.npz"
    if not path.is_file():
        raise ConfigError(f"data={path}: this node has no such file")
    with np.load(path, allow_pickle=False) as file:  # loading a pickle could run code
        x, y = file["x"], file["y"]
    return Dataset(x, y, x[:1], y[:1], CLASSES, name=str(path))  # nodes do not use the test examples
