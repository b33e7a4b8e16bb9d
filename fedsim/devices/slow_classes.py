"""The setting ``compute.slow_classes``: gives the slowest devices to the clients that hold certain classes."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.randomness import Ids, Randomness
from fedsim.devices.availability.base import Availability, ClassCounts
from fedsim.devices.compute import Compute
from fedsim.devices.flop_compute import FlopCompute
from fedsim.devices.network import Network


def move_devices(
    compute: Compute, network: Network, availability: Availability, class_counts: ClassCounts, randomness: Randomness
) -> None:
    """Exchange the devices of prepared models between the clients.

    A device is the processor, the bandwidths, and the row in each table. Other availability models and faults are
    drawn for each client, or follow from its data, so they stay.

    Raises:
        ConfigError: if tables assign the devices, all devices are equally fast, or the data lack the classes.
    """
    classes = compute.slow_classes or []
    where = f"compute.slow_classes={classes}"
    models: dict[str, Any] = {"compute": compute, "network": network, "availability": availability}
    # Only compute models and those that read tables can take the draw of another client.
    movable = {group: model for group, model in models.items() if hasattr(model, "_speeds_drawn_by")}
    for group, model in movable.items():
        if hasattr(model, "assigns_rows") and model.assigns_rows():
            raise ConfigError(f"{where}: the table has assigned the devices; leave it out, or set {group}.match=false")
    slowness = np.array(compute.slowness())
    if slowness.min() == slowness.max():
        raise ConfigError(f"{where}: all devices are equally fast; take a compute model such as lognormal")
    drawn_by = _assignment(_shares(where, classes, class_counts()), slowness)
    seconds = compute.seconds_per_step[drawn_by]
    for model in movable.values():  # a second draw also moves what a model derives from it, such as watts
        model._speeds_drawn_by = drawn_by
        model.prepare(len(slowness), randomness)
    if not np.array_equal(compute.slowness(), slowness[drawn_by]):  # its speeds follow from the clients' numbers
        _set_speeds(compute, seconds, slowness[drawn_by])
    if "network" not in movable:
        network.down_bytes_per_second = network.down_bytes_per_second[drawn_by]
        network.up_bytes_per_second = network.up_bytes_per_second[drawn_by]


def _shares(where: str, classes: list[int], counts: NDArray[np.int64] | None) -> NDArray[np.float64]:
    """Return the share of ``classes`` among the examples of each client, ``[clients]``."""
    if counts is None:
        raise ConfigError(f"{where}: needs a problem whose examples have classes, such as problem=classification")
    if max(classes) >= counts.shape[1]:
        raise ConfigError(f"{where}: the data have the classes 0 to {counts.shape[1] - 1}; choose among these")
    shares: NDArray[np.float64] = counts[:, sorted(set(classes))].sum(axis=1) / np.maximum(counts.sum(axis=1), 1)
    if shares.min() == shares.max():
        warn_once(f"{where}: has no effect, all clients have the same share of these classes")
    return shares


def _assignment(shares: NDArray[np.float64], slowness: NDArray[np.float64]) -> Ids:
    """Return whose drawn device each client gets, ``[clients]``. Clients with equal shares keep their drawn order."""
    drawn_by = np.empty(len(shares), dtype=np.int64)
    drawn_by[np.lexsort((slowness, shares))] = np.argsort(slowness, kind="stable")
    return drawn_by


def _set_speeds(compute: Compute, seconds: NDArray[np.float64], slowness: NDArray[np.float64]) -> None:
    compute.seconds_per_step = seconds
    if isinstance(compute, FlopCompute) and compute.counts_flops:
        compute._speeds = 1 / slowness
