"""Reads the records in the replies of a ``ClientApp``. As in Flower's strategies, their names do not matter."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from flwr.app import ArrayRecord, MetricRecord, RecordDict

from fedsim.flower.messages import MessageError

LARGEST_WEIGHT = 10**12


def read_model(reply: RecordDict, key: str) -> ArrayRecord:
    """Return the only array record of a reply, or among several the one named ``key``. Raises a MessageError."""
    records = reply.array_records
    if len(records) != 1 and key not in records:
        raise MessageError(f"it has {len(records)} ArrayRecords, expected one with the model")
    return records[key] if key in records else next(iter(records.values()))


def read_weight(reply: RecordDict, key: str) -> float:
    """Return the metric ``key`` of a reply, such as its number of examples. Raises a MessageError."""
    weight = next((record[key] for record in reply.metric_records.values() if key in record), None)
    if weight is None:
        raise MessageError(f"its metrics lack '{key}'; report it, or name another metric in weighted_by_key")
    if not isinstance(weight, int | float) or not 0 < weight <= LARGEST_WEIGHT:
        raise MessageError(f"it reports {key}={weight!s:.40}, allowed: a number above 0, up to {LARGEST_WEIGHT:g}")
    return weight


def metrics_only(reply: RecordDict) -> RecordDict:
    """Return a reply without its arrays."""
    return RecordDict({**reply.metric_records, **reply.config_records})


def mean_metrics(replies: Sequence[RecordDict], key: str) -> MetricRecord:
    """Return the mean of each metric over the replies that have it, weighted by the metric ``key``.

    Flower's own function raises an error if one node reports other metrics than the rest. Here a list whose length
    differs from that of most replies is left out.
    """
    found: dict[str, dict[tuple[int, ...], list[tuple[Any, float]]]] = {}
    for reply in replies:
        weight = read_weight(reply, key)
        for record in reply.metric_records.values():
            for name, value in record.items():
                if name != key:
                    found.setdefault(name, {}).setdefault(np.shape(value), []).append((value, weight))
    means = MetricRecord()
    for name, by_shape in found.items():
        values, weights = zip(*max(by_shape.values(), key=len), strict=True)
        with np.errstate(all="ignore"):
            means[name] = (np.array(weights) / sum(weights) @ np.array(values, dtype=np.float64)).tolist()
    return means
