"""Converts messages for a ``NumPyClient`` or ``Client``, which Flower's older interface puts behind ``client_fn``.

Such a client gets the model as a list, in records with fixed names. Its replies are converted to those of
``@app.train()`` and ``@app.evaluate()``, so that other modules read one form.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any

from flwr.app import ArrayRecord, ConfigRecord, MetricRecord, RecordDict

from fedsim.flower.dropin.settings import PROX_KEY
from fedsim.flower.messages import MessageError

PREFIXES = {"train": "fit", "evaluate": "evaluate", "get_parameters": "getparameters"}
"""How the names of the records begin, by the kind of message."""

OWN_METRICS = "client-metrics"
"""The record of a converted reply with the metrics as the client has returned them, texts included."""


def misses_older_records(reason: str) -> bool:
    """Return whether the reason of an error reply shows that the client needs the older form."""
    return "fitins.parameters" in reason or "evaluateins.parameters" in reason


def to_older(kind: str, content: RecordDict) -> tuple[RecordDict, list[str]]:
    """Return a message with one configuration and at most one model in the older form, and the names of its arrays."""
    (config,) = content.config_records.values()
    if PROX_KEY in config:  # the older FedProx has another key
        config = ConfigRecord({**config, "proximal_mu": config[PROX_KEY]})
    older, names = RecordDict({f"{PREFIXES[kind]}ins.config": config}), []
    for model in content.array_records.values():
        names = list(model)
        older[f"{PREFIXES[kind]}ins.parameters"] = ArrayRecord({str(i): model[name] for i, name in enumerate(names)})
    return older, names


def from_older(kind: str, content: RecordDict, names: Sequence[str]) -> RecordDict:
    """Return a reply in the standard form. Its arrays get the ``names`` in their order, further ones their positions.

    Raises:
        MessageError: if the client reports a failure.
    """
    prefix = f"{PREFIXES[kind]}res."
    status = content.config_records.get(f"{prefix}status")
    if status is None:  # a mod has made the reply
        return content
    if status.get("code") != 0:
        raise MessageError(f"its client reports: {status.get('message')!s:.200}")
    own = content.config_records.get(f"{prefix}metrics", ConfigRecord())
    numbers: dict[str, Any] = {name: x for name, x in own.items() if isinstance(x, float) or type(x) is int}
    for name, key in (("loss", "loss"), ("num_examples", "num-examples")):
        if name in (record := content.metric_records.get(prefix + name, MetricRecord())):
            numbers[key] = record[name]
    reply = RecordDict({"metrics": MetricRecord(numbers), OWN_METRICS: own})
    if (model := content.array_records.get(f"{prefix}parameters")) is not None:
        arrays = [each for each in model.values() if each.data]  # an empty list travels as an array without data
        keys = itertools.chain(names, map(str, itertools.count(len(names))))
        reply["arrays"] = ArrayRecord(dict(zip(keys, arrays, strict=False)))
    return reply
