"""Lazy examples that reach a user's step as a ``DataLoader`` would collate them."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, default_collate
from typing_extensions import override

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.randomness import seeded
from fedsim.data.batching.batches import Inputs, moved
from fedsim.data.batching.examples import Collate, Examples
from fedsim.data.batching.scanning import lazy_fields
from fedsim.data.batching.user_sets import indexable_parts
from fedsim.data.preprocessing.labels import one_per_example
from fedsim.data.splitting.assignment import check_test_clients


class Items(Examples):
    """Examples whose whole batch is the only input. Their targets are the labels for the partition, or else zeros."""

    @override
    def joined(self, items: list[Any]) -> tuple[Inputs, Any]:
        try:
            batch = (self.collate or default_collate)(items)
        except Exception as error:  # user code may raise anything
            reason = error_text(error).partition("\n")[0]
            text = f"its items cannot be collated ({type(error).__name__}: {reason}); give a suitable collate"
            if len(items) > 1:
                text += ", or if they differ in size, set problem.eval_batch_size=1 (for training, local.batch_size=1)"
            raise ConfigError(text) from error
        return Inputs((batch,)), torch.zeros(len(items))

    @override
    def _read(self, rows: Tensor, seed: int) -> tuple[Any, Tensor]:
        positions = self.rows[rows.cpu().numpy()]
        with seeded(seed), self.naming_errors():
            inputs, zeros = self.joined(self.items(positions))
        batch = inputs, zeros if self.labels is None else self.labels[positions]
        return batch if self.device.type == "cpu" else moved(batch, self.device)

    @override
    def some_rows(self, count: int = 1) -> Tensor:
        return super().some_rows(count)  # items of different lengths may only be meant for batches of one


def item_fields(
    name: str, train: Any, test: Any, collate: Collate | None, labels: Any, clients: Any, test_clients: Any,
    fingerprint: str | None,
) -> dict[str, Any]:  # fmt: skip
    """Return the arguments of the data set of :meth:`fedsim.Dataset.from_items`."""
    if isinstance(train, DataLoader) or isinstance(test, DataLoader):
        raise ConfigError(f"{name}: is a DataLoader; give its dataset, and its collate_fn as collate")
    sources = indexable_parts(name, train, test)
    check_test_clients(name, test_clients, clients is not None, len(sources) > 1)
    key, kind = clients if isinstance(clients, str) else None, "numbers" if labels is None else "classes"
    first = Items(None, np.arange(0), collate=collate, targets=kind, client=key, name=name)
    parts: list[Examples] = [replace(first, source=each, rows=np.arange(len(each))) for each in sources]
    known = np.zeros(len(parts[0])) if labels is None else one_per_example(f"{name}: labels", labels)
    unused = [np.resize(known, len(each)) for each in parts[1:]]  # a test set is not partitioned
    return lazy_fields(parts, [known, *unused], clients, fingerprint, test_clients)
