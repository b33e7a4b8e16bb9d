"""The device models of a run, and the durations of tasks that follow from them.

A task has three parts: the client downloads the model, trains, and uploads its update. The network model gives the
durations of the two transfers, and the compute model that of the training. The fault model decides whether the client
drops out, and the availability model when it is online. Begin to read at :meth:`System.durations`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np

import fedsim.devices.availability as models
from fedsim.core.errors import ConfigError, SimulationError, warn_once
from fedsim.core.randomness import Randomness
from fedsim.devices.availability import Always, Availability
from fedsim.devices.availability.base import ClassCounts
from fedsim.devices.availability.slotted import counts_rounds
from fedsim.devices.compute import Compute, LognormalCompute
from fedsim.devices.costs import Costs
from fedsim.devices.edge_servers import Edges
from fedsim.devices.faults import Faults
from fedsim.devices.network import ConstantNetwork, Network

MAXIMUM_ONE_BY_ONE = 24
"""Up to this number of tasks, durations are computed one by one with plain numbers, and for more tasks with arrays.

Asynchronous strategies dispatch one task at a time, for which plain numbers are much faster than arrays. With a value
of 0, the schedule of FedBuff in ``experiments/benchmarks`` runs at half of its speed.
"""

MANY_CHANGES_PER_STEP = 1e4
"""With more changes of availability during one local step, most of the real time of a run is spent on them."""

MAXIMUM_CHANGES_PER_STEP = 1e7
"""With more changes of availability during one local step, a run would not end for days."""

Durations = tuple[Any, Any, Any, Any]
"""Results of :meth:`System.durations`: download, training, upload and dropout. This is a plain tuple because one is
made for every task, and a named tuple takes several times as long to make."""


class System:
    """The device models of a run.

    Args:
        compute: duration of local training; default: lognormal over clients with mean 0.1 s per step.
        network: duration of transfers; default: 20 Mbit/s for downloads, 5 Mbit/s for uploads, and a latency of 0.05 s.
        availability: which clients are online; default: all clients, always.
        faults: which tasks are lost; default: none.
        costs: :class:`~fedsim.devices.costs.Energy` to count joules; default: they are not counted.
        edges: edge servers between the clients and the server; default: none, unless the strategy needs them.
    """

    # Defaults for subclasses whose own constructor does not set these two.
    costs: Costs = Costs()
    edges: Edges = Edges()

    def __init__(
        self,
        compute: Compute | None = None,
        network: Network | None = None,
        availability: Availability | None = None,
        faults: Faults | None = None,
        costs: Costs | None = None,
        edges: Edges | None = None,
    ) -> None:
        if compute is None:
            compute = LognormalCompute()
        if network is None:
            network = ConstantNetwork()
        if availability is None:
            availability = Always()
        if faults is None:
            faults = Faults()
        if costs is None:
            costs = Costs()
        if edges is None:
            edges = Edges()

        if not isinstance(costs, Costs):
            raise ConfigError(f"costs={costs!r}: must be an object such as fedsim.devices.Energy(train_watts=5)")
        if not isinstance(edges, Edges):
            raise ConfigError(f"edges={edges!r}: must be an object such as fedsim.devices.Edges(count=5)")
        _check_device_model("compute", compute, example=LognormalCompute)
        _check_device_model("network", network, example=ConstantNetwork)
        _check_device_model("availability", availability, example=Always)
        _check_device_model("faults", faults, example=Faults)

        self.compute = compute
        self.network = network
        self.availability = availability
        self.faults = faults
        self.costs = costs
        self.edges = edges

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect in this run, as :meth:`fedsim.Strategy.unused_settings` does."""
        found = {**self.compute.unused_settings(), **self.availability.unused_settings()}
        is_always_online = isinstance(self.availability, Always)
        faults = self.faults
        if not faults.dropout:
            found["faults.when"] = "with faults.dropout=0"
        if is_always_online:
            found["faults.on_offline"] = "with availability=always"
        if is_always_online and not faults.dropout and faults.on_error == "fail":
            found["faults.detect"] = "with availability=always faults.dropout=0 faults.on_error=fail"
        return found

    def prepare(self, clients: int, randomness: Randomness, class_counts: ClassCounts = lambda: None) -> None:
        """Draw everything that is fixed for each client, and set the availability model to time 0.

        Args:
            clients: number of clients.
            randomness: source of all random numbers.
            class_counts: a function that returns how many examples of each class each client has, ``[clients,
                classes]``, or None if there are no classes.
        """
        self.compute.use_class_counts(class_counts)
        self.availability.use_class_counts(class_counts)
        for model in (self.compute, self.network, self.availability, self.faults):
            # `move_devices` below leaves this attribute. If the model has served an earlier run, it must not reuse that
            # run's assignment of devices to clients.
            if hasattr(model, "__dict__"):
                vars(model).pop("_speeds_drawn_by", None)
            model.prepare(clients, randomness)
        if self.compute.slow_classes:  # give the slowest devices to the clients that have these classes
            from fedsim.devices.slow_classes import move_devices

            move_devices(self.compute, self.network, self.availability, class_counts, randomness)
        self.costs.prepare(self.compute, clients)
        self._check_pace()
        has_overridden_method = (
            self.network.redefines(Network, "down", "up")
            or self.compute.redefines(Compute, "durations")
            or self.faults.redefines(Faults, "dropouts")
        )
        self.maximum_one_by_one = MAXIMUM_ONE_BY_ONE
        if has_overridden_method:  # a user's method may fail for plain numbers, so it always gets arrays
            self.maximum_one_by_one = 0

    def _check_pace(self) -> None:
        """Warn if clients come online and go offline very often during one local step, or reject such a model.

        Each change is an event that the simulator must handle, so their number decides the real time of such a run.

        Raises:
            ConfigError: if there are more than ``MAXIMUM_CHANGES_PER_STEP``.
        """
        periods = _periods_of(self.availability)
        if not periods or counts_rounds(self.availability):
            return
        if "slot" in periods:
            name = "slot"
        else:  # a client changes twice in one online time plus one offline time, so the longer of them sets the pace
            name = max(periods, key=lambda each: periods[each])
        step = float(np.median(self.compute.seconds_per_step))
        changes = step / periods[name]
        message = (
            f"availability.{name}={periods[name]:g}: a local step of {step:.3g} s takes {changes:.0e} changes of "
            f"availability, each of which is simulated; set it to {step / 100:.1g} or more"
        )
        if changes > MAXIMUM_CHANGES_PER_STEP:
            raise ConfigError(message)
        if changes > MANY_CHANGES_PER_STEP:
            warn_once(message)

    def durations_of_many(self, tasks: Sequence[tuple[int, int, int, int, int]]) -> Iterable[Durations]:
        """Return :meth:`durations` of each task, computed with arrays.

        Args:
            tasks: the arguments of :meth:`durations` for each task.

        Raises:
            SimulationError: if a method of a user's model does not return whole numbers.
        """
        clients, nth, steps, down_bytes, up_bytes = (np.array(column) for column in zip(*tasks, strict=True))
        down, training, up, dropout = self.durations(clients, nth, steps, down_bytes, up_bytes)
        # A task may take the time of a fraction of a step. A user's model that multiplies whole nanoseconds by the
        # steps then returns floats through no fault of its own, so these are rounded and not rejected.
        if steps.dtype.kind == "f" and np.asarray(training).dtype.kind == "f":
            training = np.rint(training).astype(np.int64)
        _check_nanoseconds(down, self.network, "down")
        _check_nanoseconds(training, self.compute, "durations")
        _check_nanoseconds(up, self.network, "up")
        # A model may return one number for all tasks.
        columns = [np.broadcast_to(column, len(tasks)).tolist() for column in (down, training, up, dropout)]
        return zip(*columns, strict=True)

    def durations(self, client: Any, nth: Any, steps: Any, down_bytes: Any, up_bytes: Any) -> Durations:
        """Return how long the parts of a task take.

        All arguments are plain numbers for one task, or arrays for many tasks.

        Args:
            client: id of the client.
            nth: number of tasks that the client had before. Random durations and dropouts are drawn by ``client`` and
                ``nth``, so they do not depend on the tasks of other clients.
            steps: number of local steps.
            down_bytes: size of the download.
            up_bytes: size of the upload.

        Returns:
            The durations of download, local training and upload (ns), and the share of its local training after which
            the client drops out (infinity if it does not drop out).
        """
        return (
            self.network.down(client, down_bytes),
            self.compute.durations(client, steps, nth),
            self.network.up(client, up_bytes),
            self.faults.dropouts(client, nth),
        )


def _check_device_model(name: str, model: object, example: type) -> None:
    """Raise a ConfigError if the argument ``name`` is a class, or an object that is no device model."""
    if isinstance(model, type) or not hasattr(model, "prepare"):
        raise ConfigError(f"{name}={model!r}: must be an object such as {example.__module__}.{example.__name__}()")


def _check_nanoseconds(durations: Any, model: object, method: str) -> None:
    """Raise a SimulationError unless the result of a device model's method consists of integers."""
    if np.asarray(durations).dtype.kind not in "iu":
        raise SimulationError(f"{type(model).__name__}.{method}() must give whole nanoseconds (int64), got {durations}")


def _periods_of(model: Availability) -> dict[str, float]:
    """Return the settings of an availability model that say how long a client stays online or offline, by name."""
    periods: dict[str, float] = {}
    for name in ("slot", "online_time", "offline_time"):
        value = getattr(model, name, None)
        if isinstance(value, list) and isinstance(model, models.Cyclic | models.Markov):
            # Each client has its own times. Take those of the client that changes most often.
            shortest_cycle = np.add(model.online_time, model.offline_time).argmin()
            value = value[shortest_cycle]
        if isinstance(value, (int, float)) and value > 0:
            periods[name] = value
    if "availability.offline_time" in model.unused_settings():
        periods.pop("offline_time", None)
    return periods
