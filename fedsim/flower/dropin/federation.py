"""What a strategy in a Flower app sees of its clients.

A ``ClientApp`` says nothing about itself before it has trained:

- A client that has not replied yet counts with the mean number of examples and the mean speed of the others.
- If the strategy reads speeds or numbers of examples in its ``start``, all nodes first train the initial model once.
  These models are not used.
- If the strategy does not read the number of clients in its ``start``, this number grows when further nodes connect.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn, cast

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, RecordDict
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.event_queue import Phase
from fedsim.core.process.products import TORCH
from fedsim.core.randomness import Randomness
from fedsim.devices import Faults, System
from fedsim.federation import Gossip
from fedsim.flower.dropin.arrays import ArrayModel
from fedsim.flower.dropin.mailboxes import Mailboxes, Request
from fedsim.flower.dropin.places import Places
from fedsim.flower.dropin.settings import DropInSettings
from fedsim.flower.dropin.work import WorkTimes
from fedsim.flower.server.measured_devices import ConnectedClients, MeasuredSpeeds, UnknownNetwork
from fedsim.flower.server.sample_changes import report_samples
from fedsim.pool import Pool
from fedsim.pool.base import no_result
from fedsim.problems import Problem
from fedsim.runs.preparation.prepare import Setup, connect
from fedsim.runs.storage.serialization import CheckpointError
from fedsim.simulation import Stop
from fedsim.simulation.engine import Simulation
from fedsim.simulation.picking import Candidates
from fedsim.strategy import Strategy
from fedsim.training import TaskInput, TaskResult


class AppFederation(Simulation):
    """The clients of a run on a ``ClientApp``. ``AppRun`` adds the event loop, and explains the arguments."""

    problem: ArrayModel
    samples_may_change = True
    _before: NDArray[np.int64] | None = None
    """The numbers of examples that the strategy has last got, if nodes have reported others since."""
    _has_changed = False
    """Whether these reports have done more than replace estimates that the strategy's ``start`` has not read."""
    _has_measured = False
    _origin: int
    """The host's time at the start of the run (ns)."""
    _is_starting = False
    """True while the code that runs is the strategy's ``start``."""

    def __init__(
        self, strategy: Strategy, problem: ArrayModel, settings: DropInSettings, mailboxes: Mailboxes, places: Places,
        rounds: int,
    ) -> None:  # fmt: skip
        self.settings, self.mailboxes, self.places, self.host = settings, mailboxes, places, mailboxes.host
        vars(self)["clock"] = self.host.clock
        self.seed = self.host.seed() if settings.seed is None else settings.seed
        clients = len(places.nodes)
        self.connections, self.speeds = ConnectedClients(), MeasuredSpeeds()
        # The mailboxes say which tasks are lost.
        system = System(self.speeds, UnknownNetwork(), self.connections, Faults(on_offline="finish", on_error="drop"))
        setup = Setup(
            strategy=strategy, problem=problem, system=system, pool=NoPool(), stop=Stop(rounds), seed=self.seed,
            clients=clients, cohort=settings.cohort_of(clients), privacy=settings.privacy, nodes_have_data=True,
        )  # fmt: skip
        super().__init__(**connect(setup))
        self.channel.noise_source = self.host.noise_source(self.randomness)
        self._needs_seeds = False  # the global generators belong to the app
        is_per_client = any(
            isinstance(x, list) for rule in strategy.jobs.values() for x in (rule.lr, rule.steps, rule.epochs)
        )
        places.can_grow = not (settings.privacy.active or is_per_client or strategy.redefines(Strategy, "check"))
        self._reported = np.zeros(clients)
        """The number of examples that each client has reported; 0 before its first reply."""
        self._work_times = WorkTimes()
        self._connected: set[int] = set()
        self._record: tuple[Tensor, ArrayRecord] | None = None

    @property
    def clients(self) -> int:
        """Number of clients."""
        if self._is_starting:
            self.places.can_grow = False
        return self.problem.clients

    @clients.setter
    def clients(self, clients: int) -> None:
        self.problem.clients = clients

    @property
    def samples(self) -> NDArray[np.int64]:
        """Number of examples of each client, ``[clients]``."""
        if self._is_starting:
            self.places.can_grow = False
            if getattr(self.strategy, "weighting", None) != "uniform":
                self._measure_nodes()
        return self._samples

    @samples.setter
    def samples(self, samples: NDArray[np.int64]) -> None:
        self._samples = samples
        samples.flags.writeable = False

    @override
    def expected_seconds(self, clients: NDArray[np.int64], gradients: int | NDArray[np.int64]) -> NDArray[np.float64]:
        if self._is_starting:
            self.places.can_grow = False
            self._measure_nodes()
        return super().expected_seconds(clients, gradients)

    @contextmanager
    def _own_code(self) -> Iterator[None]:
        """Context in which numbers of clients and examples are read by this class, and not by the strategy."""
        is_starting, self._is_starting = self._is_starting, False
        try:
            yield
        finally:
            self._is_starting = is_starting

    @override
    def idle(self) -> NDArray[np.int64]:
        with self._own_code():
            return super().idle()

    @override
    def pick(self, k: int, among: Any = None) -> NDArray[np.int64]:
        with self._own_code():
            return super().pick(k, among)

    @override
    def dispatch(self, *args: Any, **kwargs: Any) -> list[int]:
        with self._own_code():
            return super().dispatch(*args, **kwargs)

    @abstractmethod
    def _measure_nodes(self) -> None:
        """Let all nodes train the initial model once, to learn their numbers of examples and their speeds."""

    def _refuse(self, needs: str) -> NoReturn:
        self.settings.check(self.strategy, needs=needs)
        raise AssertionError(f"no rule rejects {needs}")

    @override
    def state(self, client: int, name: str) -> Tensor:
        self._refuse("state")

    @override
    def send(self, src: int, dst: int, tag: Any = None, **tensors: Tensor) -> None:
        self._refuse("peers")

    @override
    def exchange(self, vectors: Gossip, mixing_matrix: Tensor, tag: Any = None, *, keep_variance: bool = False) -> None:
        self._refuse("peers")

    @override
    def snapshot(self) -> dict[str, Any]:
        raise CheckpointError("is partly in a Flower app")  # the end of a message that begins with "its state"

    @override
    def client_data(self) -> dict[str, NDArray[Any]]:
        nodes = ["" if node is None else str(node) for node in self.places.nodes]
        return {"samples": np.rint(self._reported).astype(np.int64), "node": np.array(nodes)}

    def arrays(self, vector: Tensor) -> ArrayRecord:
        """Return a model ``[d]`` as a new record. The records of the same vector share their arrays."""
        if self._record is None or self._record[0] is not vector:
            self._record = vector, self.problem.record(vector)
        return ArrayRecord(dict(self._record[1]))

    def request(self, client: int, kind: str, model: Tensor, config: dict[str, Any]) -> Request:
        """Return Flower's standard message of a kind, with a model ``[d]`` and a configuration."""
        node, settings = self.places.nodes[client], self.settings
        assert node is not None
        records = {settings.arrayrecord_key: self.arrays(model), settings.configrecord_key: ConfigRecord(config)}
        return Request(node, kind, RecordDict(cast(Any, records)))

    def connected_clients(self) -> list[int]:
        """Return the clients whose nodes are connected."""
        return [client for client, node in enumerate(self.places.nodes) if node in self._connected]

    def measure(self, client: int, examples: float, steps: int, seconds: float) -> None:
        """Store the number of examples that a client has reported, and how long its steps have taken."""
        self.speeds.measure(client, steps, seconds, seconds)
        self._work_times.add(client, steps, seconds)
        if self._reported[client] != examples:
            self._has_changed |= self._has_measured or bool(self._reported[client])
            self._reported[client] = examples
            self._estimate_samples()

    def warn_of_unrelated_times(self) -> None:
        """Warn once if real nodes take no longer for more work. A simulation sees what a client reads."""
        key = self.settings.work_key
        if key is not None and self.clock == "wall" and (times := self._work_times.why_unrelated()):
            config = "config" if self.mailboxes.older else f'message.content["{self.settings.configrecord_key}"]'
            text = (
                f"times do not follow '{key}': {times}. The client must read {config}[\"{key}\"], not "
                "context.run_config, or else the recorded steps are wrong; if it does, a fixed time outweighs its work"
            )
            self.announce(text, "times that do not follow the work")

    @override
    def _handle(self, event: tuple[str, Any]) -> None:
        if self._before is not None:
            report_samples(self, np.pad(self._before, (0, self.clients - len(self._before))), self._has_changed)
            self._before, self._has_changed = None, False
        super()._handle(event)

    def _estimate_samples(self) -> None:
        if self._before is None:
            self._before = self._samples
        known = self._reported[self._reported > 0]
        are_whole = bool((known % 1 == 0).all())  # a weight need not be a number of examples
        samples: Any = np.where(self._reported > 0, self._reported, known.mean() if len(known) else 1)
        self.samples = np.rint(samples).astype(np.int64) if are_whole else samples

    def pause(self, client: int, seconds: float) -> None:
        """Give no task to a client for some time."""
        self.connections.pause(client, self.queue.now, seconds)
        self.queue.add(self.queue.now, Phase.AVAILABILITY, ("availability", None))

    def block(self, client: int) -> None:
        """Take a client offline at once, because its node works on a task that has ended for the strategy."""
        self.connections.connected[client] = self.connections.online[client] = False

    def _available(self) -> NDArray[np.bool_]:
        """Return which clients can get a task, ``[clients]``."""
        is_blocked = self.mailboxes.is_blocked
        return np.array([node in self._connected and not is_blocked(node) for node in self.places.nodes])

    def _grow(self, clients: int) -> None:
        """Add clients to all arrays with an item for each."""
        added = clients - self.clients
        arrays = [(self, "_reported"), (self.tasks.preparation, "started"), (self.channel, "client_versions")]
        arrays += [(self.tasks, "is_busy")]
        arrays += [(self.connections, name) for name, x in vars(self.connections).items() if isinstance(x, np.ndarray)]
        for part, name in arrays:
            setattr(part, name, np.pad(getattr(part, name), (0, added)))
        for name in ("seconds_per_step", "overhead"):
            setattr(self.speeds, name, np.pad(getattr(self.speeds, name), (0, added), constant_values=np.nan))
        self.system.network.prepare(clients, self.randomness)
        self.clients, self.cohort = clients, self.settings.cohort_of(clients)
        self._candidates = Candidates(clients, self.randomness)
        self._has_changed = True
        self._estimate_samples()


class NoPool(Pool):
    """Stands for the nodes in the records of a run. ``AppTasks`` sends the tasks itself."""

    name = "flower"
    _given_library = TORCH

    def __init__(self) -> None:
        """Do nothing: the settings of other pools are about training in fedsim."""

    @override
    def identity(self) -> dict[str, Any]:
        return {}

    @override
    def open(self, problem: Problem, jobs: Mapping[str, LocalSGD], randomness: Randomness) -> None: ...

    @override
    def submit(self, tasks: Sequence[TaskInput]) -> None: ...

    @override
    def ready(self, task_ids: Sequence[int]) -> dict[int, TaskResult]:
        return {}

    @override
    def result(self, task_id: int) -> TaskResult:
        raise no_result(task_id)

    @override
    def forget(self, task_id: int) -> None: ...

    @override
    def close(self) -> None: ...
