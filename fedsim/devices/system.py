"""The device models of a run together, and the durations of tasks."""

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
"""Results of :meth:`System.durations`."""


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

    costs: Costs = Costs()  # for subclasses with a constructor of their own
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
        self.compute = LognormalCompute() if compute is None else compute
        self.network = ConstantNetwork() if network is None else network
        self.availability = Always() if availability is None else availability
        self.faults = Faults() if faults is None else faults
        self.costs = Costs() if costs is None else costs
        if not isinstance(self.costs, Costs):
            raise ConfigError(f"costs={costs!r}: must be an object such as fedsim.devices.Energy(train_watts=5)")
        self.edges = Edges() if edges is None else edges
        if not isinstance(self.edges, Edges):
            raise ConfigError(f"edges={edges!r}: must be an object such as fedsim.devices.Edges(count=5)")
        examples = {"compute": LognormalCompute, "network": ConstantNetwork, "availability": Always, "faults": Faults}
        for name, example in examples.items():
            model = getattr(self, name)
            if isinstance(model, type) or not hasattr(model, "prepare"):
                raise ConfigError(
                    f"{name}={model!r}: must be an object such as {example.__module__}.{example.__name__}()"
                )

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect in this run, as :meth:`fedsim.Strategy.unused_settings` does."""
        found = {**self.compute.unused_settings(), **self.availability.unused_settings()}
        always = isinstance(self.availability, Always)
        faults = self.faults
        if not faults.dropout:
            found["faults.when"] = "with faults.dropout=0"
        if always:
            found["faults.on_offline"] = "with availability=always"
        if always and not faults.dropout and faults.on_error == "fail":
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
            getattr(model, "__dict__", {}).pop("_speeds_drawn_by", None)  # of an earlier run
            model.prepare(clients, randomness)
        if self.compute.slow_classes:
            from fedsim.devices.slow_classes import move_devices

            move_devices(self.compute, self.network, self.availability, class_counts, randomness)
        self.costs.prepare(self.compute, clients)
        self._check_pace()
        overridden = (
            self.network.redefines(Network, "down", "up")
            or self.compute.redefines(Compute, "durations")
            or self.faults.redefines(Faults, "dropouts")
        )
        self.maximum_one_by_one = MAXIMUM_ONE_BY_ONE
        if overridden:  # methods of users may accept arrays only
            self.maximum_one_by_one = 0

    def _check_pace(self) -> None:
        """Warn of an availability that changes very often during one local step, or reject it: each change is an event.

        Raises:
            ConfigError: if there are more than ``MAXIMUM_CHANGES_PER_STEP``.
        """
        model = self.availability
        seconds: dict[str, float] = {}
        for name in ("slot", "online_time", "offline_time"):
            value = getattr(model, name, None)
            if isinstance(value, list) and isinstance(model, models.Cyclic | models.Markov):
                value = value[np.add(model.online_time, model.offline_time).argmin()]  # of the fastest client
            if isinstance(value, (int, float)) and value > 0:
                seconds[name] = value
        if "availability.offline_time" in model.unused_settings():
            seconds.pop("offline_time", None)
        if not seconds or counts_rounds(model):
            return
        longest = max(seconds, key=lambda name: seconds[name])
        name = "slot" if "slot" in seconds else longest
        step = float(np.median(self.compute.seconds_per_step))
        changes = step / seconds[name]
        line = (
            f"availability.{name}={seconds[name]:g}: a local step of {step:.3g} s takes {changes:.0e} changes of "
            f"availability, each of which is simulated; set it to {step / 100:.1g} or more"
        )
        if changes > MAXIMUM_CHANGES_PER_STEP:
            raise ConfigError(line)
        if changes > MANY_CHANGES_PER_STEP:
            warn_once(line)

    def durations_of_many(self, tasks: Sequence[tuple[int, int, int, int, int]]) -> Iterable[Durations]:
        """Return :meth:`durations` of each task, computed with arrays.

        Args:
            tasks: the arguments of :meth:`durations` for each task.

        Raises:
            SimulationError: if a method of a user's model does not return whole numbers.
        """
        arguments = [np.array(column) for column in zip(*tasks, strict=True)]
        down, training, *others = self.durations(*arguments)
        if arguments[2].dtype.kind == "f" and np.asarray(training).dtype.kind == "f":
            training = np.rint(training).astype(np.int64)  # a model that is right for whole steps has got fractions
        columns = down, training, *others
        methods = ((self.network, "down"), (self.compute, "durations"), (self.network, "up"))
        for (model, method), duration in zip(methods, columns[:3], strict=True):  # the last column has shares
            if np.asarray(duration).dtype.kind not in "iu":
                raise SimulationError(
                    f"{type(model).__name__}.{method}() must give whole nanoseconds (int64), got {duration}"
                )
        lists = [np.broadcast_to(column, len(tasks)).tolist() for column in columns]
        return zip(*lists, strict=True)

    def durations(self, client: Any, nth: Any, steps: Any, down_bytes: Any, up_bytes: Any) -> Durations:
        """Return how long the parts of a task take.

        All arguments are plain numbers for one task, or arrays for many tasks.

        Args:
            client: id of the client.
            nth: number of tasks that the client had before.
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
