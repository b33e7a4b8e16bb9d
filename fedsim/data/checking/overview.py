"""Says what was read from a user's files."""

from __future__ import annotations

import numpy as np

from fedsim.data.batching.items import Items
from fedsim.data.dataset import Dataset
from fedsim.data.preprocessing.target_kinds import target_kind
from fedsim.data.summary import counted, listed


def overview(data: Dataset) -> tuple[str, ...]:
    """Return a line about examples, classes and clients, followed by the notes of the reader."""
    unit = {"table": "rows", "images": "images", "texts": "texts"}.get(data.encoding.inputs["kind"], "examples")
    parts = [f"{len(data.train_y):,} training and {len(data.test_y):,} test {unit}"]
    if len(data.shape) > 1 or (data.shape and unit == "examples"):
        parts[0] += f" of shape {list(data.shape)}"
    has_labels = data.classes or not isinstance(data.train_x, Items)
    if has_labels and (targets := target_kind(data.targets).describe(data.outputs, data.label_names)):
        parts.append(targets)
    if data.train_ids is not None:
        ids = np.unique(data.train_ids.numpy()).tolist()
        clients = ids if data.client_names is None else [data.client_names[each] for each in ids]
        parts.append(f"{counted(len(ids), 'client')} ({listed(clients)})")
    return (f"{data.name}: {', '.join(parts)}", *(f"  {each}" for each in data.notes))
