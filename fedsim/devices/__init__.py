"""The simulated devices of the clients: how fast they compute and send, when they are online, and which tasks are lost.

A :class:`System` has four models: ``compute`` for the duration of training, ``network`` for the duration of transfers,
``availability`` for the times at which clients are online, and :class:`Faults` for lost tasks. The models in ``traces``
replay measurements of real devices.

Settings are in seconds and in megabits (10^6 bits) per second. Message sizes are in bytes. All times that the models
return are in whole nanoseconds. Random numbers depend only on the seed, the client, and the number of its task or of
the time slot, so that all strategies have the same devices.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import (
    ConfigError,
    Overridable,
    SimulationError,
    check_choice,
    check_number,
    check_seconds,
    warn_once,
)
from fedsim.core.event_queue import to_ns
from fedsim.core.randomness import Ids, Randomness
from fedsim.devices.availability import Always, Availability, ClassCounts
from fedsim.devices.compute import Compute, LognormalCompute
from fedsim.devices.network import ConstantNetwork, Network

__all__ = ["Availability", "Compute", "Faults", "Network", "System"]


# ---- lost tasks ----------------------------------------------------------------------------------------

DROPOUT_TIMES = ("before", "during", "after")
"""When a client can drop out, relative to its local training."""


class Faults(Overridable):
    """What happens to the tasks of clients that drop out, go offline or raise an error.

    Args:
        dropout: probability that the client drops out, for each task independently.
        when: the client drops out ``before`` the local training, ``during`` it, ``after`` it and before the upload,
            or at ``any`` of the three with equal probability.
        on_offline: what happens to the task of a client that goes offline: ``finish``, ``lose`` or ``pause``;
            default: ``lose``, but ``finish`` with slotted availability models, which only state when a client can start
            a task.
        detect: seconds until the server notices a loss.
        on_error: what happens if a client's local code raises an error: ``fail`` ends the run, ``drop`` loses the task
            (outcome ``failed``).
    """

    def __init__(
        self,
        dropout: float = 0.0,
        when: str = "during",
        on_offline: str | None = None,
        detect: float = 0.0,
        on_error: str = "fail",
    ) -> None:
        self.dropout = check_number("dropout", dropout, minimum=0, maximum=1)
        self.when = check_choice("when", when, (*DROPOUT_TIMES, "any"))
        self.on_offline = (
            None if on_offline is None else check_choice("on_offline", on_offline, ("finish", "lose", "pause"))
        )
        self.detect = check_seconds("detect", detect, minimum=0)
        self.detect_ns = to_ns(self.detect)
        self.on_error = check_choice("on_error", on_error, ("fail", "drop"))

    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Set the source of random numbers."""
        self._randomness = randomness

    def dropouts(self, clients: Ids, nth: NDArray[np.int64]) -> float | NDArray[np.float64]:
        """Return which share of its local training each client completes before it drops out, ``[k]``.

        The share is 0 for a client that drops out before the training, in (0, 1) during the training, 1 after the
        training, and infinity for a client that does not drop out. If this is the same for all clients, the result may
        be a single number.

        Args:
            clients: ids of the clients, ``[k]``.
            nth: number of tasks that each client had before, ``[k]``.
        """
        if self.dropout == 0:
            return math.inf
        dropout_draw, when_draw, share = self._randomness("faults.dropout", clients, nth).uniform(3).T
        # The time of each dropout, as an index in DROPOUT_TIMES.
        when = np.minimum(3 * when_draw, 2).astype(np.int8) if self.when == "any" else DROPOUT_TIMES.index(self.when)
        return np.where(dropout_draw <= self.dropout, np.choose(when, [0.0, share, 1.0]), math.inf)


# ---- the system ----------------------------------------------------------------------------------------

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
    """

    def __init__(
        self,
        compute: Compute | None = None,
        network: Network | None = None,
        availability: Availability | None = None,
        faults: Faults | None = None,
    ) -> None:
        self.compute = LognormalCompute() if compute is None else compute
        self.network = ConstantNetwork() if network is None else network
        self.availability = Always() if availability is None else availability
        self.faults = Faults() if faults is None else faults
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
        always, faults = isinstance(self.availability, Always), self.faults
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
        self.availability.use_class_counts(class_counts)
        for model in (self.compute, self.network, self.availability, self.faults):
            model.prepare(clients, randomness)
        self._check_pace()
        overridden = (
            self.network.redefines(Network, "down", "up")
            or self.compute.redefines(Compute, "durations", "_jitter_factors")
            or self.faults.redefines(Faults, "dropouts")
        )
        self.maximum_one_by_one = 0 if overridden else MAXIMUM_ONE_BY_ONE  # methods of users may accept arrays only

    def _check_pace(self) -> None:
        """Warn of an availability that changes very often during one local step, or reject it: each change is an event.

        Raises:
            ConfigError: if there are more than ``MAXIMUM_CHANGES_PER_STEP``.
        """
        given = {name: getattr(self.availability, name, None) for name in ("slot", "online_time", "offline_time")}
        seconds = {name: value for name, value in given.items() if isinstance(value, (int, float)) and value > 0}
        if not seconds:
            return
        name = "slot" if "slot" in seconds else max(seconds, key=seconds.__getitem__)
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
        columns = self.durations(*np.array(tasks).T)
        methods = ((self.network, "down"), (self.compute, "durations"), (self.network, "up"))
        for (model, method), duration in zip(methods, columns[:3], strict=True):  # the last column has shares
            if np.asarray(duration).dtype.kind not in "iu":
                raise SimulationError(
                    f"{type(model).__name__}.{method}() must give whole nanoseconds (int64), got {duration}"
                )
        return zip(*(np.broadcast_to(each, len(tasks)).tolist() for each in columns), strict=True)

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
