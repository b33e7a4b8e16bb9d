"""Tasks in virtual time: their data, and their row in the table ``events``.

:class:`LiveTask` has the status of a task, its planned times, and the bytes sent for it. The statuses are described in
:mod:`fedsim.simulation.tasks.lifecycle`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client import Work
from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import LONGEST, NS
from fedsim.core.records.log import Row
from fedsim.devices import Network
from fedsim.devices.shared_link import Flow
from fedsim.devices.system import Durations
from fedsim.federation import Task
from fedsim.training import TaskInput, TaskResult

named_tuple = tuple.__new__
"""``named_tuple(Task, values)`` is ``Task(*values)`` in less than half of the time."""

_INT64 = np.dtype(np.int64)


class Status:
    """The statuses of a task. They are plain strings, because comparing members of an enumeration is slow."""

    DISPATCHED: Final = "dispatched"
    """The strategy has dispatched the task in this instant. It starts at the end of the instant."""
    RUNNING: Final = "running"
    """The task has started, and the server expects its update."""
    ARRIVED: Final = "arrived"
    """The update is at the server, and the strategy has neither used nor rejected it yet."""
    CLOSED: Final = "closed"
    """The task's outcome is recorded."""


# Python 3.11 looks up names of a module faster than attributes of a class.
DISPATCHED, RUNNING, ARRIVED, CLOSED = Status.DISPATCHED, Status.RUNNING, Status.ARRIVED, Status.CLOSED


class DispatchArguments(NamedTuple):
    """Arguments of :meth:`fedsim.Federation.dispatch` that are the same for all tasks of one call."""

    job: str
    """Name of the local rule that the clients compute; a strategy may have several."""
    tag: Any
    """A value that the strategy gives to the tasks, to recognise them later."""
    dispatched_at: int
    """Time of the call (ns)."""
    transfer: bool
    """False if nothing is sent in either direction."""
    send_start: bool
    """False if the clients have the start model already, so that only messages of the strategy are sent down."""
    deadline: int | None
    """Time at which the task is lost if its update has not arrived (ns); None for no deadline."""


@dataclass(slots=True, eq=False)
class LiveTask:
    """A task whose outcome is not recorded yet.

    All times are nanoseconds of virtual time. They are planned when the task starts, at the time ``dispatched_at``::

        dispatched_at          trains_at          uploads_at          arrives_at
              |---- download ----|---- training ----|----- upload -----|

    If the client stops before its update arrives, ``stops_at`` is this time, and ``why_lost`` the reason. Pauses and a
    shared link move the times that are not reached yet.
    """

    id: int
    client: int
    arguments: DispatchArguments
    steps: int = -1
    """Number of local steps. Before the start, -1 means that the local rule sets the number."""
    start_model: Tensor | None = None
    """The model to start from, ``[d]``; None for the model that is current when the task starts. It is deleted after
    the start."""
    status: str = DISPATCHED
    version: int = 0
    """The model's version when the task started."""
    earlier_tasks: int = -1
    """Number of tasks that the client had started before this one."""
    gradients_per_step: int = 1
    """Number of gradients that a local step computes. It multiplies the duration of the training."""
    extra_gradients: int = 0
    """Number of gradients that the task takes time for in addition to those of its steps."""
    samples: int = 0
    """Number of training examples that the local steps process."""
    input: TaskInput | None = None
    """The data that a worker needs to train the task; None before the start and after the training."""
    result: TaskResult | None = None
    downloaded: Tensor | None = None
    """The model from which the task started, if attacks, privacy or compression change the update; otherwise None."""
    statistics: Tensor | None = None
    """Running statistics that the update contained; None for models without any. Before its arrival, those of the
    start model if ``delta`` is to have their change, and otherwise None."""
    group_size: int = 0
    """Number of tasks that were trained together, including this one."""
    down_bytes: int = 0
    """Size of the download."""
    up_bytes: int = 0
    """Size of the upload."""
    down_duration: int = 0
    """Duration of the download."""
    up_duration: int = 0
    """Duration of the upload."""
    waited: int = 0
    """Time for which the client's code sleeps, which only happens in Flower apps. It is part of the training."""
    trains_at: int = 0
    uploads_at: int = 0
    arrives_at: int = 0
    stops_at: int | None = None
    """When the client stops before its update arrives; None if the update will arrive. This time may be in the future,
    because a dropout is planned at the start of the task."""
    why_lost: str = ""
    """Why the client stops before its update arrives, as :meth:`fedsim.Strategy.on_lost` gets it."""
    paused_at: int | None = None
    """When the client went offline, if its task is paused; otherwise None."""
    end_event: int | None = None
    """Number of the queued event that ends the task: the update arrives, or the server notices that the task is
    lost."""
    deadline_event: int | None = None
    """Number of the queued event for the task's deadline."""
    idle: tuple[int, int, int] = (0, 0, 0)
    """Time for which the client pauses or waits, before ``trains_at``, ``uploads_at`` and ``arrives_at``."""
    flow: Flow | None = None
    """The present or next transfer, if it shares the server's link. ``ServerLink.update_plan`` moves the times."""
    carried_bytes: int = 0
    """Bytes of the download that the server's link has carried."""
    awaited: tuple[Any, ...] = ()
    """On a shared link, the ``Awaited`` messages that must arrive before the training starts."""
    at_server: bool = False
    """True if the update has arrived, and waits in the ``ServerQueue``."""
    upload_delay: int = 0
    """Time from ``uploads_at`` to the start of the upload, which only deployments have. It is part of ``idle``."""
    units: tuple[Tensor, ...] | None = None
    """The units of each hidden layer that a narrow task trains; None if the task trains the whole model."""
    work: float = 1.0
    """The FLOPs of the task's steps as a share of those of the run's model."""
    ready_at: int = 0
    """The end of the server's step, if the task waits for it. A pause before this time delays nothing."""
    timed_examples: float | None = None
    """If time follows from FLOPs: the number of examples whose gradients cost as much as the task."""
    round: int = 0
    """Number of rounds that were completed when the task started; only set in runs with attackers."""
    recorded: dict[str, float | None] | None = None
    """The values of ``fed.record`` by name; None if there are none."""
    further_gradients: float = 0
    """The passes that the rule has not declared, as a number of mini-batch gradients. They take time, too."""
    declared: tuple[Work, ...] | None = None
    """The work that the rule has declared for this task; only set if its passes are counted."""
    computation: float = 0.0
    """What the whole task computes, in gradients of one example with the run's model."""

    def view(self) -> Task:
        """Return the task in the form that strategies get."""
        call = self.arguments
        values = self.id, self.client, call.job, call.tag, self.version, self.steps, call.dispatched_at / NS
        return named_tuple(Task, values)

    def plan(self, now: int, durations: Durations) -> None:
        """Start the task now, and set its planned times. If the client will drop out, also set when it stops.

        Every task lasts at least one nanosecond, so that the clock advances.

        Args:
            now: the current time (ns).
            durations: results of :meth:`fedsim.devices.System.durations` for the task.

        Raises:
            SimulationError: if the task would last beyond the end of the clock.
        """
        download, training, upload, dropout = durations
        if self.waited:
            training += self.waited
        if not self.arguments.transfer:
            download = upload = 0
        self.status = RUNNING
        self.down_duration = download
        self.up_duration = upload
        self.trains_at = trains_at = now + download
        self.uploads_at = uploads_at = trains_at + training
        self.arrives_at = arrives_at = uploads_at + upload
        if arrives_at <= now:
            self.arrives_at = now + 1
        elif arrives_at >= LONGEST:
            raise SimulationError(
                f"a task would end at {arrives_at / NS:.6g} s, but virtual time ends at {LONGEST / NS:.4g} s (36 years)"
            )
        if dropout < math.inf:  # the share of the training after which the client drops out
            self.stops_at = max(trains_at + round(dropout * training), now + 1)
            self.why_lost = "dropped"

    def postpone(self, since: int, by: int) -> None:
        """Let the client be idle for ``by`` nanoseconds from ``since`` on, which moves all later times."""
        down, training, up = self.idle
        if since < self.trains_at:
            self.idle = down + by, training, up
        elif since < self.uploads_at:
            self.idle = down, training + by, up
        elif since < self.arrives_at:
            self.idle = down, training, up + by
        self._move(since, by)

    def move_training(self, to: int) -> None:
        """Let the training start at another time, which moves all later times."""
        self._move(self.trains_at - 1, to - self.trains_at)

    def _move(self, since: int, by: int) -> None:
        for name in ("trains_at", "uploads_at", "arrives_at", "stops_at"):
            planned = getattr(self, name)
            if planned is not None and planned > since:
                setattr(self, name, planned + by)

    def active_until(self, now: int) -> int:
        """Return the last time up to ``now`` at which the client worked on the task; -1 if it has not started."""
        if self.status == DISPATCHED:
            return -1
        if self.stops_at is not None:
            now = min(now, self.stops_at)
        return now if self.paused_at is None else min(now, self.paused_at)

    def worked(self, now: int) -> tuple[int, int, int]:
        """Return how long the client has downloaded, trained and uploaded until ``now`` (ns), without pauses."""
        last = self.active_until(now)
        if last < 0 or self.trains_at >= 2 * LONGEST:  # a deployment measures the times when the update arrives
            return 0, 0, 0
        down, training, up = self.idle
        return (
            max(0, min(last, self.trains_at) - self.arguments.dispatched_at - down),
            max(0, min(last, self.uploads_at) - self.trains_at - training),
            max(0, min(last, self.arrives_at) - self.uploads_at - up) if self.arguments.transfer else 0,
        )

    def computed(self, now: int) -> float:
        """Return :meth:`Plans.computed` of this task alone."""
        remaining = self.uploads_at - self.active_until(now)
        if remaining <= 0:
            return self.computation
        return self.computation * max(0.0, 1 - remaining / self.training_duration)

    @property
    def training_duration(self) -> int:
        """The planned duration of the training without pauses (ns); at least 1."""
        return max(1, self.uploads_at - self.trains_at - self.idle[1])

    def transferred(self, now: int, network: Network) -> tuple[int, int]:
        """Return :meth:`Plans.transferred` of this task alone; arrays are slow for one task."""
        last = self.active_until(now)
        if last < self.trains_at:
            return _arrived(network, self.down_bytes, self.down_duration, self.trains_at - last), 0
        if last >= self.arrives_at:
            return self.down_bytes, self.up_bytes
        if last > self.uploads_at:
            return self.down_bytes, _arrived(network, self.up_bytes, self.up_duration, self.arrives_at - last)
        return self.down_bytes, 0

    def row(self, now: int, outcome: str, transferred: tuple[int, int], applied_version: int | None = None) -> Row:
        """Return the row in ``events`` of a task that is closed now, with the columns ``EVENT_COLUMNS``.

        Times that the task has not reached are None.

        Args:
            now: the current time (ns).
            outcome: outcome of the task.
            transferred: bytes sent down and up.
            applied_version: version of the model that the update was applied to; None if it was not applied.
        """
        arguments, last = self.arguments, now if self.status == ARRIVED else self.active_until(now)
        computed = self.uploads_at / NS if self.uploads_at <= last else None
        upload = None if computed is None else (self.uploads_at + self.upload_delay) / NS
        down, training, up = self.worked(now)
        return (
            self.id,
            self.client,
            arguments.job,
            "" if arguments.tag is None else str(arguments.tag),
            arguments.dispatched_at / NS,
            self.trains_at / NS if self.trains_at <= last else None,
            computed,
            # A client that stops exactly when its training ends has not started the upload.
            upload if self.stops_at is None or self.uploads_at < last else None,
            self.arrives_at / NS if self.arrives_at <= last and self.stops_at is None else None,
            self.version,
            applied_version,
            None if applied_version is None else applied_version - self.version,
            self.steps if self.steps > 0 else 0,
            self.samples,
            transferred[0],
            transferred[1],
            self.group_size,
            outcome,
            down / NS,
            training / NS,
            up / NS,
        )


def _arrived(network: Network, nbytes: int, duration: int, remaining: int) -> int:
    """Return the bytes that have arrived of a transfer that needs ``remaining`` of its ``duration`` (ns) to end."""
    return int(network.arrived_bytes(*np.array([[nbytes], [duration - remaining], [duration]])).item())


class Plans:
    """The plans of open tasks in arrays. Listing all tasks for each evaluation would be slow."""

    def __init__(self, tasks: Iterable[LiveTask] = ()) -> None:
        self.changed = {task.id: task for task in tasks}
        """The tasks that have started, stopped or paused since the arrays were last read."""
        self._table = np.zeros((9, 0), dtype=np.int64)
        self._computation = np.zeros(0)
        self._column_of: dict[int, int] = {}
        self._free: list[int] = []

    def remove(self, task: LiveTask) -> None:
        """Leave out a task that is closed."""
        self.changed.pop(task.id, None)
        if task.id in self._column_of:
            self._free.append(self._column_of.pop(task.id))

    def _update(self) -> None:
        new = [task for task in self.changed if task not in self._column_of]
        if (missing := len(new) - len(self._free)) > 0:
            self._free += reversed(range(self._table.shape[1], self._table.shape[1] + missing))
            self._table = np.pad(self._table, ((0, 0), (0, missing)))
            self._computation = np.pad(self._computation, (0, missing))
        self._column_of.update({task: self._free.pop() for task in new})
        self._table[:, self._free] = self._computation[self._free] = 0
        while self.changed:
            _, task = self.changed.popitem()
            self._table[:, self._column_of[task.id]] = (
                task.down_bytes, task.down_duration, task.trains_at, task.up_bytes, task.up_duration, task.uploads_at,
                task.arrives_at, task.active_until(LONGEST), task.training_duration,
            )  # fmt: skip
            self._computation[self._column_of[task.id]] = task.computation

    def computed(self, now: int) -> float:
        """Return the computation of all tasks until ``now``. It is spread evenly over the time of their training."""
        self._update()
        uploads_at, _, end, duration = self._table[5:]
        remaining = uploads_at - np.minimum(end, now)
        shares = np.clip(1 - remaining / np.maximum(duration, 1), 0, 1)
        return math.fsum((shares * self._computation).tolist())  # the order of the columns differs after a resume

    def transferred(self, now: int, network: Network) -> NDArray[np.int64]:
        """Return the bytes that have arrived until ``now``, down and up, ``[k, 2]``; a row for each task, or zeros."""
        self._update()
        down_bytes, down_duration, trains_at, up_bytes, up_duration, uploads_at, arrives_at, end, _ = self._table
        last = np.minimum(end, now)
        # Elapsed times are computed from the planned end of a transfer, because a pause moves the end, not the start.
        down = network.arrived_bytes(down_bytes, down_duration - (trains_at - last), down_duration)
        up = network.arrived_bytes(up_bytes, up_duration - (arrives_at - last), up_duration)
        up = np.where(last >= arrives_at, up_bytes, np.where(last > uploads_at, up, 0))
        return np.stack([np.where(last < trains_at, down, down_bytes), up]).T


def whole_numbers(name: str, values: Any) -> NDArray[np.int64]:
    """Convert client ids or other numbers, one or several, to an int64 array. Whole floats such as 3.0 are allowed.

    Raises:
        ValueError: for fractions and for boolean values; the message begins with ``name``.
    """
    numbers = np.asarray(values)
    if numbers.dtype == _INT64:
        return numbers
    if numbers.dtype == np.bool_:
        raise ValueError(f"{name}: must be whole numbers, got booleans; np.flatnonzero(mask) converts a mask to ids")
    whole = numbers.astype(np.int64)
    if (whole != numbers).any():
        fraction = numbers[whole != numbers][0] if numbers.ndim else numbers
        raise ValueError(f"{name}: must be whole numbers, got {fraction}")
    return whole
