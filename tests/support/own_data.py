"""Data as users have them, and loaders as they write them."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd

import fedsim
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Embedded, Iid


def examples(node_config):
    """The examples that the configured partition gives this node, as if they were its own."""
    client, clients = node_config["partition-id"], node_config["num-partitions"]
    problem = fedsim.Classification(Embedded(), partition=Iid(), validation=0.02)
    problem.prepare(clients, Randomness(0))
    rows = problem.part_rows(np.array([client]), "training")
    return Dataset(problem.train_x[rows], problem.train_y[rows], problem.test_x[:1], problem.test_y[:1], 10)


def problem(node_config):
    """A problem in which one client holds everything."""
    return fedsim.LeastSquares(samples_low=5, samples_high=9)


def nothing(node_config):
    """No data at all."""
    return


class HuggingFace:
    """What Hugging Face's ``datasets.Dataset`` is to fedsim."""

    def __init__(self, names: list[str] | None = None, **columns: Any) -> None:
        self.columns, self.column_names = columns, list(columns)
        self.features = {"label": SimpleNamespace(names=names)}

    def __len__(self) -> int:
        return len(self.columns["label"])

    def __getitem__(self, key: int | str) -> Any:
        return self.columns[key] if isinstance(key, str) else {name: each[key] for name, each in self.columns.items()}

    def to_pandas(self) -> pd.DataFrame:
        return pd.DataFrame(self.columns)


def leaf(folder: Path, users: dict[str, tuple[list[Any], list[Any]]]) -> str:
    """The same users for training and for testing."""
    held = {
        "users": list(users),
        "num_samples": [len(y) for _, y in users.values()],
        "user_data": {user: {"x": x, "y": y} for user, (x, y) in users.items()},
    }
    for part in ("train", "test"):
        (folder / part).mkdir(parents=True)
        (folder / part / "all_data_niid_0.json").write_text(json.dumps(held))
    return str(folder)
