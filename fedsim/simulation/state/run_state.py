"""The state of a run, and the tensors that clients keep between tasks."""

from __future__ import annotations

import logging
import weakref
from abc import abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.client.states import checked_initial_state
from fedsim.communication import Channel
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import NS, EventQueue
from fedsim.core.randomness import Randomness
from fedsim.core.records.special_cases import NOT_DETERMINISTIC
from fedsim.core.tensors.budget import MemoryBudget, OnDemand, loaded, tensor_of
from fedsim.core.vectors import CPU, Layout
from fedsim.devices import System
from fedsim.federation import Federation, ServerExamples
from fedsim.pool import Pool
from fedsim.problems import Problem
from fedsim.problems.architectures import architecture_of, architectures_of
from fedsim.problems.base import details_of
from fedsim.simulation.state.stop import Stop
from fedsim.simulation.state.stopwatch import Stopwatch
from fedsim.simulation.state.waiting import WaitingStates, is_mirrored
from fedsim.strategy import Strategy

logger = logging.getLogger("fedsim")

LOGGED_WARNINGS = 10
"""Number of warnings of one topic that are logged. Further warnings of this topic are only counted."""


class RunState(Federation):
    """The state of a run: its strategy, problem, devices and pool, its clock, its model and its counters.

    The classes for tasks, messages and evaluations get this object as ``sim``, and strategies get it as ``fed``.
    :class:`~fedsim.simulation.engine.Simulation` adds the tasks, messages and evaluations, and the event loop.

    This is a class of its own so that the modules which ``Simulation`` imports can name the type of ``sim`` without
    importing ``Simulation``. The attributes without a value here are set by the constructor of ``Simulation``.
    """

    strategy: Strategy
    problem: Problem
    system: System
    pool: Pool
    limits: Stop
    randomness: Randomness
    queue: EventQueue
    stopwatch: Stopwatch
    channel: Channel
    """Changes models and updates between sender and receiver, by compression, privacy noise and attacks."""
    current: Tensor
    """The current model ``[d]``. This tensor is never changed, because running tasks share it: a new model replaces
    it."""
    samples_done = 0
    """Number of training examples processed for all received updates."""
    loss_sum = 0.0
    """Sum of the training losses of the updates that have arrived since the last evaluation."""
    loss_count = 0
    """Number of the losses in :attr:`loss_sum`."""
    staleness_sum = 0
    """Sum of the staleness of all applied updates."""
    stopped: str | None = None
    """Why the run ends after this instant; None if the run continues."""
    warnings: Counter[str]
    """Number of warnings by topic."""
    special_cases: set[str]
    """The :mod:`~fedsim.core.records.special_cases` that the run has met."""
    picks = 0
    """Number of calls of :meth:`pick`."""
    read_round_limit = False
    """Whether :attr:`round_limit` was read. A strategy that plans with this limit might have made other first rounds in
    a longer run, so its run cannot simply be continued with a larger budget."""
    trains_from: dict[int, int]
    """Earliest time at which the next task of a client can begin its training (ns), by client. Only clients that were
    chosen by their losses have an entry: they wait until the last report of :meth:`report_losses` has arrived."""
    accepted = 0
    """Number of updates that the strategy has passed to :meth:`accept`."""
    examples_at_server: ServerExamples | None = None
    """The examples that :attr:`server_examples` returns; None if the server has none."""
    _version = 0
    _last_measured: tuple[Tensor, Tensor] | None = None
    """The last model that :meth:`_measured` has measured, and its result."""

    @property
    @override
    def now(self) -> float:
        return self.queue.now / NS

    @property
    @override
    def version(self) -> int:
        return self._version

    @property
    @override
    def round(self) -> int:
        return self.strategy.rounds(self)

    @property
    @override
    def round_limit(self) -> int | None:
        self.read_round_limit = True
        return self.limits.rounds

    @property
    @override
    def measured_model(self) -> Tensor:
        return self._measured().clone()

    @property
    @override
    def server_examples(self) -> ServerExamples:
        sharing = self.problem.sharing
        if sharing is not None and sharing.private_names:  # only the clients have these layers
            raise ConfigError(
                "problem: this strategy computes with whole models at the server; set problem.private=none and "
                "problem.buffers=average"
            )
        if self.examples_at_server is None:
            return super().server_examples  # raises the error that names the missing setting
        return self.examples_at_server

    @property
    @override
    def architectures(self) -> Sequence[Tensor | slice]:
        architectures = architectures_of(self.problem)
        if not architectures:
            return super().architectures
        return [each.shared for each in architectures]

    @property
    @override
    def architecture_of(self) -> NDArray[np.int64]:
        return architecture_of(self.problem)

    @property
    def saved_model(self) -> Tensor:
        """The published model ``[d]`` as a run saves it; like :attr:`current`, it is never changed."""
        if self.strategy.measures_statistics:
            return self._measured()
        return self.current

    def _measured(self) -> Tensor:
        """Return the current model with running statistics that are measured on training examples.

        This takes forward passes, so each model is measured only once. The initial model keeps its own statistics.
        """
        if self.version == 0 or not self.layout.statistics:
            return self.current
        if self._last_measured is not None:
            model, measured = self._last_measured
            if model is self.current:  # a published model is replaced and never changed, so `is` suffices
                return measured
        measured = self._measure(self.current.cpu()).to(self.current.device)
        self._last_measured = self.current, measured
        return measured

    @cached_property
    def _measure(self) -> Callable[[Tensor], Tensor]:
        return details_of(self.problem).measuring(self.randomness("examples for statistics"))

    @override
    def network(self, x: Tensor) -> tuple[nn.Module, Tensor]:
        return self.problem.network(x.cpu())

    @abstractmethod
    def computed(self) -> float | None:
        """Return how many gradients of single examples clients have computed so far; None if this is unknown."""

    @abstractmethod
    def bytes_moved(self) -> tuple[int, int]:
        """Return the bytes sent down and up so far. Messages between clients count as sent up."""

    def backhaul_bytes(self) -> int:
        """Return the bytes that have passed between the edge servers and the server so far, in both directions."""
        return 0

    @abstractmethod
    def example_losses(self, client: int) -> NDArray[np.float64]:
        """Return the loss of each of a client's examples, at the model that it would download now, ``[samples]``."""

    @abstractmethod
    def report_losses(self, clients: NDArray[np.int64]) -> NDArray[np.float64]:
        """Let clients download the model and report the mean loss of their examples, ``[k]``.

        Only a :class:`~fedsim.simulation.selection.Selection` may call this method, and only while it chooses clients.
        """

    def states_on_demand(self, name: str) -> Mapping[int, Tensor]:
        """Return :meth:`client_states` for immediate use, without loading all tensors at once."""
        return self.client_states(name)

    def warn(self, text: str, kind: str) -> None:
        """Log a warning, unless ``LOGGED_WARNINGS`` warnings of the topic ``kind`` were logged before."""
        self.warnings[kind] += 1
        if self.warnings[kind] <= LOGGED_WARNINGS:
            logger.warning("%s", text)
        if self.warnings[kind] == LOGGED_WARNINGS:
            logger.warning("further warnings about %s are only counted", kind)

    @override
    def _planned_events(self) -> int:
        return len(self.queue)

    def note_case(self, case: str) -> None:
        """Add to :attr:`special_cases` something that training on a GPU has met, and warn if it can change results."""
        self.special_cases.add(case)
        if case == NOT_DETERMINISTIC:
            self.announce(
                "torch has no deterministic implementation of an operation on the GPU, so the same seed may give other "
                "results; torch's warning names the operation to replace",
                "operations that are not deterministic",
            )

    def announce(self, text: str, kind: str) -> None:
        """Log a warning and show it on the terminal, unless the run has had a warning of the topic ``kind``."""
        if not self.warnings[kind]:
            self.warnings[kind] += 1
            logger.warning("%s", text, extra={"topic": kind})


_Run = TypeVar("_Run", bound=RunState)


def weakly(sim: _Run) -> _Run:
    """Return a weak proxy of a run, by which an object that the run holds can refer back to it.

    An ordinary reference would close a cycle. The run's data would then stay in memory after its caller has dropped it,
    until Python's next full garbage collection, which is rare.
    """
    proxy: _Run = sim
    if not isinstance(sim, weakref.ProxyType):  # Python cannot make a proxy of a proxy
        proxy = weakref.proxy(sim)
    return proxy


State = dict[str, Tensor]
"""The tensors that a client keeps between its tasks, by name."""


class ClientStates:
    """The tensors that clients keep between their tasks, such as the control variates of SCAFFOLD.

    The input of a task contains the state of its client, and the result contains a new state. The new state is stored
    here if the strategy uses the update. Until then it is in :attr:`waiting`, because the strategy may still reject the
    update. Workers keep nothing, so any worker can train any client, and a lost worker loses no state.

    Tensors are replaced and never changed, because the inputs of tasks share them, as all clients share the initial
    state.

    With a :attr:`budget`, stored states, results and the inputs of untrained tasks have
    :class:`~fedsim.core.tensors.budget.KeptTensor` objects in place of tensors.

    Args:
        rules: the strategy's local rules by name. All rules share the state of a client.
        layout: names and shapes of the model's parameters.
    """

    def __init__(self, rules: Mapping[str, LocalSGD], layout: Layout) -> None:
        self.rules = rules
        self.layout = layout
        self.stored: dict[int, State] = {}
        """States by client. Clients without a used update are missing: they have the initial state."""
        self.waiting = WaitingStates()
        self.budget: MemoryBudget | None = None
        """Moves new states to the disk if they do not fit; None keeps all in memory."""
        self.device = CPU
        """The server's device. A stored tensor is in main memory instead if the budget has put it there."""

    def move(self, device: torch.device) -> None:
        """Keep the states on another device; called before the first task.

        ``layout`` stays that of the CPU. Local rules make their initial state there, and :attr:`initial` moves it.
        """
        self.device = device
        vars(self).pop("initial", None)  # empties the cache of this property

    def of(self, client: int) -> State:
        """Return the state from which the next task of a client starts: that of its newest waiting update, if any."""
        return loaded(self.held(client))

    def held(self, client: int) -> State:
        """Return the same state as :meth:`of`, but leave on the disk what the budget has moved there."""
        return self.waiting.newest(client, self._accepted(client))

    def _accepted(self, client: int) -> State:
        """Return the state of a client after the last of its updates that the strategy has used."""
        stored = self.stored.get(client)
        if stored is None:
            return self.initial
        return stored

    def store(self, client: int, new: State) -> None:
        """Replace the tensors in a client's state that ``new`` contains; the other tensors stay."""
        self.stored[client] = {**self._accepted(client), **new}

    def add_waiting(self, client: int, task: int, new: State) -> None:
        """Keep the new state of a task whose update arrives now, until the strategy uses or rejects the update."""
        if new:
            mirrored_names = [name for name in new if is_mirrored(name, self.rules.values())]
            self.waiting.add(client, task, new, mirrored_names)

    def accept(self, client: int, task: int) -> None:
        """Store the state of a task whose update the strategy uses."""
        new = self.waiting.accept(client, task)
        if new:
            self.store(client, new)

    def copies(self, name: str) -> dict[int, Tensor]:
        """Return copies of the tensor ``name`` in all stored states that contain it, by client in ascending order."""
        return dict(self.on_demand(name))

    def on_demand(self, name: str) -> Mapping[int, Tensor]:
        """Return :meth:`copies` as a mapping that makes each copy when it is read."""
        clients = [client for client in sorted(self.stored) if name in self.stored[client]]
        return OnDemand(clients, lambda client: self.copy(client, name))

    def copy(self, client: int, name: str) -> Tensor:
        """Return a copy of one tensor in the stored state of a client."""
        return tensor_of(self._accepted(client)[name]).to(self.device, copy=True)

    @cached_property
    def initial(self) -> State:
        """The state of a client before its first update is used.

        Raises:
            SimulationError: if ``initial_state`` of a local rule returns anything but a dict of tensors.
        """
        initial: State = {}
        for rule in self.rules.values():
            initial.update(checked_initial_state(rule, self.layout))
        if self.device != CPU:
            initial = {name: each.to(self.device) for name, each in initial.items()}
        return initial
