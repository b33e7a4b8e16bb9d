"""Strategies: the base classes of all federated learning algorithms.

A strategy decides which clients train when, and how their updates change the model. To write one, derive it from the
class that fits the algorithm:

- :class:`Synchronous`: the server works in rounds. Define ``aggregate``, which returns the next model.
- :class:`Asynchronous`: the server keeps a number of clients training. Define ``on_reply``, which gets each update.
- :class:`Peers`: there is no server. Clients train their own models and average them with their neighbours.
- :class:`Strategy`: anything else. All its event handlers do nothing until a subclass defines them.

Federated averaging is an example::

    class FedAvg(Synchronous):
        def aggregate(self, fed, replies):
            return fed.model + mean_update(replies, "samples")

In the docstrings, ``d`` is the number of the model's parameters. ``fed.cohort`` is a setting of the run: the number of
clients that train at the same time, and of updates that make one round. A *task* is the work of one client from the
download of a model to the upload of its *update*. An *instant* is a point in virtual time at which something happens. A
*gossip step* is an exchange of models between neighbours, without a server.

A run may be saved at any time and continued in another process. Therefore the attributes of a strategy must hold its
whole state. Allowed are plain values, containers, arrays, detached tensors, and objects of classes that the strategy's
module defines; threads, generators, functions and open files are not. Iterate over sets in sorted order, because a set
may have a different order after it was saved and loaded.
"""

from __future__ import annotations

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation import Mean, PlainStep, only_uniform
from fedsim.client import LocalSGD
from fedsim.core.checks import (
    ConfigError,
    Overridable,
    check_bool,
    check_choice,
    check_number,
    check_optional_int,
    check_optional_seconds,
)
from fedsim.federation import Federation, Reply, Task, Timer
from fedsim.topology import Ring, Topology

Integers = NDArray[np.int64]
"""Ids of ``k`` clients, or a whole number for each of them, ``[k]``."""


class Strategy(Overridable):
    """The server's part of an algorithm, as a set of event handlers.

    Every handler gets the :class:`~fedsim.federation.Federation` ``fed``, whose methods give tasks to clients and
    publish models.

    Args:
        local: the local rule: what clients compute when they train.
        server: the server's optimiser, for strategies that publish ``fed.model + self.server(step)``.
        aggregator: the rule that combines updates, for strategies that call ``self.aggregator(updates, weights)``.
    """

    jobs: dict[str, LocalSGD]
    """The local rules of the strategy, by name. ``"train"`` is the argument ``local``. A strategy may add other rules,
    and choose one for a task by ``fed.dispatch(..., job=name)``."""
    server: PlainStep = PlainStep()
    """The server's optimiser. It is a copy of the argument, because its state belongs to one run."""
    aggregator: Mean = Mean()
    """The rule that combines updates. It is a copy of the argument, because it may have state, too."""
    calls_aggregator: ClassVar[bool] = False
    """True if ``aggregate`` or ``on_reply`` of this class calls ``self.aggregator``; False rejects all rules but the
    mean. A subclass that overrides one of these methods must state it again."""
    all_clients_participate: ClassVar[bool] = False
    """True if every client takes part in every round, so that the run's ``cohort`` has no effect."""
    clients_compute_model: ClassVar[bool] = False
    """True if clients do not download the model, but compute it from all earlier messages of the server. They cannot
    miss a round, so devices that go offline or drop out are rejected."""
    sends_to_peers: ClassVar[bool] = False
    """True if clients send their models to each other by ``fed.send``, and no updates to the server. Compression, noise
    and attacks that change updates are then rejected, because they would have no effect."""
    sends_other_models: ClassVar[bool] = False
    """True if the server also sends models that are not its newest one. Downloads can then not be compressed."""
    clients_choose_steps: ClassVar[bool] = False
    """True if the clients of a deployment may choose how many local steps their next task has."""
    adds_noise: ClassVar[bool] = False
    """True if the server itself adds noise for privacy. The noise follows from the run's seed."""
    not_private: ClassVar[tuple[str, ...]] = ()
    """Data that reach the model without the noise of ``privacy``, for the message "epsilon does not cover ..."."""
    no_server_reason: ClassVar[str] = "adds no step to its model that an optimiser could change"
    """Why a server optimiser cannot be used: the end of a message that begins with the strategy's name."""
    no_aggregator_reason: ClassVar[str] = "needs the weighted mean of all updates"
    """Why an aggregator cannot be used: the end of a message that begins with the strategy's name."""
    no_checkpoint_reason: ClassVar[str | None] = None
    """Why a run of this strategy cannot be saved and resumed; None if it can."""

    def __init__(
        self, local: LocalSGD | None = None, server: PlainStep | None = None, aggregator: Mean | None = None
    ) -> None:
        if local is not None and not isinstance(local, LocalSGD):
            raise ConfigError(f"local={local!r}: must be a LocalSGD object")
        if server is not None and (isinstance(server, type) or not callable(server)):
            raise ConfigError(f"server={server!r}: must be a PlainStep object")
        self.jobs = {"train": local if local is not None else LocalSGD()}
        self.server = copy.deepcopy(server) if server is not None else PlainStep()
        if aggregator is not None and not isinstance(aggregator, Mean):
            raise ConfigError(f"aggregator={aggregator!r}: must be a Mean object")
        self.aggregator = copy.deepcopy(aggregator) if aggregator is not None else Mean()
        if type(self.aggregator) is not Mean and not self.uses_aggregator():
            name, rule = type(self).__name__, type(self.aggregator).__name__
            raise ConfigError(f"aggregator={rule}: {name} {self.no_aggregator_reason}; use the mean")

    def uses_aggregator(self) -> bool:
        """Return whether the strategy combines updates by ``self.aggregator``."""
        # `calls_aggregator` describes the methods of the class that sets it. If a subclass overrides one of these and
        # does not set it again, the new method counts as one that does not call the aggregator.
        names = {"calls_aggregator", "aggregate", "on_reply"}
        decisive = next(each for each in type(self).__mro__ if names & vars(each).keys())
        return bool(vars(decisive).get("calls_aggregator", False))

    @property
    def publishes_noise_alone(self) -> bool:
        """Whether a round without updates ends with a model, too, so that ``fed.publish`` needs no updates."""
        return False

    @property
    def absence_leaves_gap(self) -> bool:
        """Whether no other client takes the place of an absent one. Otherwise the same noise gives a larger epsilon."""
        return False

    # ---- before the run ----------------------------------------------------------------------------

    @classmethod
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the settings with which the strategy learns in a run for which the user has chosen no problem.

        The keys are those of the command line: ``problem`` and ``data`` (names of fedsim's choices), ``clients``, and
        settings of the local rule such as ``local.lr``. Settings that the user gives take precedence.

        Args:
            given: the settings that the user has given, by key. Another optimizer than SGD counts as ``local.lr``.
        """
        return {}

    def vectors_per_client(self, fed: Federation) -> float:
        """Return how many vectors of the model's size the run keeps for a client, besides its rules' initial state."""
        return 0

    def check(self, clients: int) -> None:
        """Reject settings that do not fit the number of clients; called before the run writes any file.

        Raises:
            ConfigError: naming the setting.
        """
        for rule in self.jobs.values():
            rule.check(clients)

    def check_federation(self, fed: Federation) -> None:
        """Reject a model or devices that the strategy cannot work with; called before the run writes any file.

        Raises:
            ConfigError: naming the setting.
        """
        self.aggregator.check(self.updates_at_once(fed))

    def updates_at_once(self, fed: Federation) -> int:
        """Return how many updates the strategy usually combines into one model."""
        return fed.cohort

    @override
    def unused_settings(self) -> dict[str, str]:
        # Settings that have no effect, each with the reason. The command line rejects a run that changes one
        # of them, and Python warns.
        found = {} if self.redefines(Strategy, "on_exchange") else {"compression.consensus": "without gossip steps"}
        if self.all_clients_participate:  # `selection` may still count: RERCE-CLU selects which clients upload
            found["cohort"] = "because all clients take part in every round"
        for rule in self.jobs.values():
            found |= rule.unused_settings()
        return found | self.server.unused_settings()

    # ---- event handlers, in the order in which they are called within one instant --------------------

    def start(self, fed: Federation) -> None:
        """Handle the start of the run, at time 0."""

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Handle an update that has arrived. The client that sent it is idle again."""

    def on_message(self, fed: Federation, src: int, dst: int, payload: Mapping[str, Tensor], tag: Any) -> None:
        """Handle a message of ``fed.send`` that has arrived at ``dst``, which is a client or the server."""

    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        """Handle the end of a gossip step.

        Args:
            fed: the federation.
            vectors: the weighted mean that each client has formed, ``[clients, d]``.
            tag: the argument ``tag`` of :meth:`Federation.exchange`.
        """

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Handle a task that has ended without an update. The client is idle again.

        Args:
            fed: the federation.
            task: the task.
            why: ``"offline"``: the client was offline when the task started; ``"interrupted"``: it went offline later;
                ``"dropped"``: the fault model made it fail; ``"deadline"``: the task's deadline has passed;
                ``"rejected"``: the update had wrong shapes or non-finite values; ``"failed"``: the client's code raised
                an error.
        """

    def on_online(self, fed: Federation, client: int) -> None:
        """Handle a client that has come online. At time 0 this is called for every client that is online."""

    def on_timer(self, fed: Federation, timer: Timer) -> None:
        """Handle a timer of ``fed.timer`` that is due."""

    def schedule(self, fed: Federation) -> None:
        """Give new tasks to clients. This is called once in every instant, after all other handlers."""

    # ---- what the run reads from the strategy --------------------------------------------------------

    def message(self, fed: Federation, task: Task) -> Mapping[str, Tensor]:
        """Return the tensors that are sent to the client besides the model, by name; called when a task starts."""
        return {}

    def rounds(self, fed: Federation) -> int:
        """Return the number of completed rounds. By default, ``fed.cohort`` updates make one round.

        ``Stop(rounds=...)``, ``eval_every`` and the decay of learning rates use this number.
        """
        return fed.updates // fed.cohort

    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        """Return the models to evaluate, by name: vectors ``[d]`` or stacks of vectors ``[k, d]``.

        The metrics of ``"global"`` have plain names, such as ``loss``. All others have the name of their view as a
        prefix, such as ``mean_loss``.

        The rows of a stack are evaluated one by one. For a stack called ``"nodes"``, ``nodes_accuracy`` is their mean
        accuracy, ``nodes_accuracy_std`` its standard deviation, and ``nodes_accuracy_worst`` the mean of the lowest
        tenth. ``consensus`` is the mean squared distance of the rows from their mean; for stacks of other names it is
        called ``<name>_consensus``.
        """
        return {"global": fed.model}

    def metrics(self, fed: Federation) -> Mapping[str, float]:
        """Return further metrics, by name. Each becomes a column of the evaluations."""
        return {}

    def own_models(self, fed: Federation) -> Mapping[int, Tensor]:
        """Return the personal model ``[d]`` of each client that has one, by client id, for evaluations.

        Each model is evaluated on the examples of its client. By default, clients have personal models with
        ``local.keep_model=true`` and with local rules such as ``local=ditto``.
        """
        return fed.client_states("own")


# ---- servers that work in rounds ---------------------------------------------------------------------


@dataclass
class Round:
    """Settings of a synchronous round: which clients the server asks to train, and when the round ends.

    A client is available if it is online and has no task. Clients without examples are never asked, and do not count in
    ``clients`` below.

    Args:
        over_selection: ask ``ceil(over_selection * cohort)`` clients, and end the round after the first ``cohort``
            updates.
        deadline: seconds after which a round ends with the updates it has; None waits for every client.
        sampling: ``"fixed"`` asks ``cohort`` random clients; ``"binomial"`` asks each available client with probability
            ``cohort / clients``; ``"online"`` asks all available clients; None uses the strategy's default,
            which is ``"fixed"`` for most.
        stragglers: what happens to clients that are still training when a round ends: ``"cancel"`` stops them,
            ``"late"`` lets them finish and rejects their updates.
        partial_work: probability that a client makes only some of its local steps, a random number from 1 to all.
    """

    over_selection: float = 1.0
    deadline: float | None = None
    sampling: str | None = None
    stragglers: str = "cancel"
    partial_work: float = 0.0

    def __post_init__(self) -> None:
        self.over_selection = check_number("over_selection", self.over_selection, minimum=1)
        self.deadline = check_optional_seconds("deadline", self.deadline, above=0)
        if self.sampling is not None:
            check_choice("sampling", self.sampling, ("fixed", "binomial", "online"))
        check_choice("stragglers", self.stragglers, ("cancel", "late"))
        self.partial_work = check_number("partial_work", self.partial_work, minimum=0, maximum=1)


class Synchronous(Strategy, ABC):
    """A server that works in rounds. A subclass defines :meth:`aggregate`.

    In a round, the server asks some clients to train, waits for their updates, and publishes the model that
    :meth:`aggregate` computes from these. A round counts even if no update arrives. While no client is available, the
    server waits, and no round begins.

    Args:
        local: the local rule: what clients compute when they train.
        round: which clients a round asks, and when it ends.
        server: the server's optimiser.
        aggregator: the rule that combines updates.

    Attributes:
        sampling: how the clients of a round are drawn, see :class:`Round`.
        job: name of the local rule that clients compute in the next round.
        rate: learning rate of this round's local steps.
        draws: how often the server has drawn clients. Draws without any available client count, too.
        selection_probability: probability with which each available client was asked; computed for binomial sampling
            only.
    """

    default_sampling: ClassVar[str] = "fixed"
    """The sampling that the algorithm was designed for. It is used unless ``round.sampling`` is set."""
    sends_model: bool = True
    """False if clients do not need the model, because :meth:`message` contains all that they need."""
    start_model: Tensor | None = None
    """The model ``[d]`` from which clients start; None for the current one."""

    def __init__(
        self,
        local: LocalSGD | None = None,
        round: Round | None = None,
        server: PlainStep | None = None,
        aggregator: Mean | None = None,
    ) -> None:
        super().__init__(local, server, aggregator)
        if round is not None and not isinstance(round, Round):
            raise ConfigError(f"round={round!r}: must be a Round object")
        self.round = round if round is not None else Round()
        if self.round.partial_work:
            self.jobs["train"].require_known_duration("round.partial_work")
        self.sampling = self.round.sampling or self.default_sampling
        if self.round.over_selection != 1 and self.sampling != "fixed":
            raise ConfigError(
                f"round.over_selection={self.round.over_selection:g}: has no effect with sampling={self.sampling}; "
                "leave it out"
            )
        self.rate: float
        self.job = "train"
        self.draws = 0
        self.selection_probability = 1.0
        self._completed = 0
        """Number of completed rounds."""
        self._running = False
        """True while there is a round, False while the server waits for available clients."""
        self._awaited: set[int] = set()
        """Tasks of this round that have not ended, by id."""
        self._replies: list[Reply] = []
        """Updates of this round."""
        self._needed_updates = 0
        """The round ends as soon as it has this many updates."""

    @override
    def unused_settings(self) -> dict[str, str]:
        found = super().unused_settings()
        if self.sampling != "fixed":
            found["selection"] = f"with round.sampling={self.sampling}"
        if self.sampling == "online":
            found["cohort"] = "with round.sampling=online"
        if self.round.deadline is None and self.round.over_selection == 1:
            found["round.stragglers"] = "with round.deadline=null round.over_selection=1.0"
        return found

    @abstractmethod
    def aggregate(self, fed: Federation, replies: Sequence[Reply]) -> Tensor:
        """Return the next model ``[d]``.

        Args:
            fed: the federation.
            replies: the updates of this round in order of arrival, at least one.
        """

    def aggregate_nothing(self, fed: Federation) -> Tensor:
        """Return the next model ``[d]`` after a round without updates, if :attr:`publishes_noise_alone` is true.

        An unchanged model would reveal that no client has replied. By default, :meth:`aggregate` gets an update of
        zeros, which the private aggregator ignores.
        """
        specs = self.jobs[self.job].payload_spec(fed.layout)
        zeros = {name: torch.zeros(shape, dtype=dtype) for name, (shape, dtype) in specs.items()}
        self.aggregator.redrawn = True
        model = self.aggregate(fed, [Reply(Task(-1, 0, self.job, None, fed.version, 1, fed.now), fed.now, 1, zeros)])
        self.aggregator.redrawn = False
        return model

    @property
    @override
    def publishes_noise_alone(self) -> bool:
        return getattr(self.aggregator, "adds_noise", False)

    @property
    @override
    def absence_leaves_gap(self) -> bool:
        return self.sampling != "fixed"

    @property
    def draws_independently(self) -> bool:
        """Whether a round uses each client independently of all others and of earlier rounds, if all are online.

        The privacy guarantee is stronger then, because the sampling is random.
        """
        # After a deadline, clients may be busy with an earlier round, and a round may end without any update.
        return self.sampling == "binomial" and self.round.deadline is None

    @override
    def updates_at_once(self, fed: Federation) -> int:
        return int(np.count_nonzero(fed.samples)) if self.sampling == "online" else fed.cohort

    def dispatch(self, fed: Federation, clients: Integers) -> list[int]:
        """Give the clients of this round ``[k]`` their tasks, and return the ids of the tasks.

        Override this method if clients of the same round compute different local rules.
        """
        steps = self._steps_of_round(fed, clients)
        return fed.dispatch(clients, self.start_model, steps, job=self.job, send_start=self.sends_model)

    def local_steps(self, fed: Federation, clients: Integers) -> Integers | None:
        """Return how many local steps each client of this round makes, ``[k]``; None if the local rule decides it."""
        return None

    @override
    def rounds(self, fed: Federation) -> int:
        return self._completed

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        if reply.task.id in self._awaited and len(self._replies) < self._needed_updates:
            self._replies.append(reply)
        else:
            fed.reject(reply, "late")
        self._awaited.discard(reply.task.id)

    @override
    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        self._awaited.discard(task.id)

    @override
    def on_timer(self, fed: Federation, timer: Timer) -> None:
        if timer.tag == ("round deadline", self.draws):  # otherwise it is the timer of an earlier round
            self._needed_updates = 0  # so that schedule() ends the round with the updates that have arrived

    @override
    def schedule(self, fed: Federation) -> None:
        if not self._awaited or len(self._replies) >= self._needed_updates:  # all tasks have ended, or enough of them
            self._end_round(fed)
            self._begin_round(fed)

    def _end_round(self, fed: Federation) -> None:
        """End the current round, if there is one, and publish the result of :meth:`aggregate` or noise alone."""
        if self._running:
            self._completed += 1
        if self.round.stragglers == "cancel":
            for task in sorted(self._awaited):
                fed.cancel(task)
        replies, self._replies = self._replies, []
        if replies:
            fed.publish(self.aggregate(fed, replies), used=replies)
        elif self._running and self.publishes_noise_alone:
            fed.publish(self.aggregate_nothing(fed), used=[])

    def _begin_round(self, fed: Federation) -> None:
        """Draw the clients of the next round and give them their tasks. Without available clients no round begins."""
        self.rate = self.jobs["train"].rate(fed.round)
        clients = self._draw_clients(fed)
        self.draws += 1
        self._needed_updates = min(fed.cohort, len(clients)) if self.sampling == "fixed" else len(clients)
        self._awaited = set()
        if len(clients):
            self._awaited = set(self.dispatch(fed, clients))
        self._running = bool(self._awaited)
        if self._running and self.round.deadline is not None:
            fed.timer(fed.now + self.round.deadline, ("round deadline", self.draws))

    def _steps_of_round(self, fed: Federation, clients: Integers) -> Integers | None:
        """Return :meth:`local_steps`, reduced for clients that make only some of them (``round.partial_work``)."""
        steps = self.local_steps(fed, clients)
        if not self.round.partial_work:
            return steps
        if steps is None:
            steps = self.jobs["train"].local_steps(clients, fed.samples[clients])
        uniform = fed.rng("partial work", self.draws, clients).uniform(2)  # [k, 2]
        is_partial = uniform[:, 0] < self.round.partial_work
        return np.where(is_partial, np.ceil(uniform[:, 1] * steps), steps).astype(np.int64)

    def _draw_clients(self, fed: Federation) -> Integers:
        """Return the ids of the clients that the next round asks to train, drawn according to ``sampling``."""
        if self.sampling == "fixed":
            # 10 * 1.1 is 11.000000000000002: round the product before taking the ceiling.
            return fed.pick(math.ceil(round(self.round.over_selection * fed.cohort, 9)))
        idle = fed.idle()
        if self.sampling == "online" or not len(idle):
            return idle
        # A round needs at least one client, so an empty draw is repeated. This raises the probability of each client.
        probability = min(1.0, fed.cohort / np.count_nonzero(fed.samples))
        self.selection_probability = probability / (1.0 - (1.0 - probability) ** len(idle))
        for attempt in range(100):
            selected = idle[fed.rng("binomial cohort", self.draws, attempt, idle).uniform() < probability]
            if len(selected):
                break
        # A private aggregator ignores the updates of a repeated draw, because its guarantee assumes a single draw.
        self.aggregator.redrawn = attempt > 0
        return selected


# ---- servers that never wait -------------------------------------------------------------------------


class Asynchronous(Strategy):
    """A server that never waits: it keeps a number of clients training. A subclass defines :meth:`on_reply`.

    When a client has finished, a random idle client gets the next task.

    Args:
        local: the local rule: what clients compute when they train.
        concurrency: number of clients that train at the same time; None for the run's ``cohort``.
        server: the server's optimiser.
        aggregator: the rule that combines updates.
    """

    def __init__(
        self,
        local: LocalSGD | None = None,
        concurrency: int | None = None,
        server: PlainStep | None = None,
        aggregator: Mean | None = None,
    ) -> None:
        super().__init__(local, server, aggregator)
        self.concurrency = check_optional_int("concurrency", concurrency, minimum=1)

    @override
    def schedule(self, fed: Federation) -> None:
        missing = (self.concurrency or fed.cohort) - fed.in_flight
        if missing > 0:
            clients = fed.pick(missing)
            if len(clients):
                fed.dispatch(clients, steps=self.local_steps(fed, clients))

    def local_steps(self, fed: Federation, clients: Integers) -> Integers | None:
        """Return how many local steps the next tasks of clients have, ``[k]``; None if the local rule decides it."""
        return None


# ---- clients without a server ------------------------------------------------------------------------


class Peers(Strategy):
    """Clients without a server.

    Each client has a model. In each round, every client trains its model. Then a gossip step replaces each model by a
    weighted mean of this model and those of the neighbours. If a client is offline, its model does not change, and each
    neighbour gives the weight of the missing model to its own. The model of the run is the mean of all clients' models.

    Args:
        local: the local rule: what clients compute when they train.
        topology: the graph of neighbours; a ring by default.
        weighting: must be ``"uniform"``, because gossip steps lead to the plain mean of all models. The setting exists
            so that other values are rejected with this reason.
        keep_variance: scale the weight matrices after each gossip step to the mean variance of those that were mixed.
        own_start: shuffle the numbers in each tensor of the initial model for each peer, so that all start differently.

    Attributes:
        models: the clients' models, ``[clients, d]``.
        replies: the updates of this round.
        in_round: True from the start of the local training until the end of the last gossip step.
        mixing: True during a gossip step.
        gossip_steps: number of calls of :meth:`mix` so far.
        finished: number of completed rounds.
    """

    all_clients_participate = True
    no_server_reason = "has no server"

    def __init__(
        self,
        local: LocalSGD | None = None,
        topology: Topology | None = None,
        weighting: str = "uniform",
        keep_variance: bool = False,
        own_start: bool = False,
    ) -> None:
        super().__init__((local if local is not None else LocalSGD()).replace(uploads="model"))
        self.weighting = only_uniform(weighting, "peers agree on the plain mean of their models")
        if topology is not None and (isinstance(topology, type) or not hasattr(topology, "check")):
            raise ConfigError(f"topology={topology!r}: must be a Topology object")
        self.topology = topology if topology is not None else Ring()
        self.keep_variance = check_bool("keep_variance", keep_variance)
        self.own_start = check_bool("own_start", own_start)
        self.models: Tensor
        self.replies: list[Reply] = []
        self.in_round = self.mixing = False
        self.gossip_steps = self.finished = 0

    @override
    def check(self, clients: int) -> None:
        super().check(clients)
        self.topology.check(clients)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {
            **super().unused_settings(),
            "selection": "because all peers take part in every round",
            "local.keep_model": "because each peer keeps its model",
            "compression.direction": "because there is no down and up between peers",
            "compression.feedback": "because gossip steps correct compression errors themselves",
        }

    def require_fixed_graph(self, because: str) -> None:
        """Reject settings that give peers new neighbours during the run.

        Args:
            because: the reason, as the end of the message "topology=Random: must be a fixed graph, ...".

        Raises:
            ConfigError: naming the setting, and the reason.
        """
        if self.topology.changes:
            raise ConfigError(f"topology={type(self.topology).__name__}: must be a fixed graph, {because}")

    @override
    def check_federation(self, fed: Federation) -> None:
        super().check_federation(fed)
        if self.keep_variance and all(len(shape) < 2 for shape in fed.layout.shapes):
            raise ConfigError("strategy.keep_variance=true: has no effect, the model has no weight matrices")
        tensors = fed.layout.split(fed.model).values()
        if self.own_start and not any(len(x) and bool((x != x.flatten()[0]).any()) for x in tensors):
            raise ConfigError("strategy.own_start=true: has no effect, the initial model has no random numbers")

    @override
    def vectors_per_client(self, fed: Federation) -> float:
        return 4  # its model before the training, as sent, after the training, and after the gossip step

    @override
    def start(self, fed: Federation) -> None:
        self.models = fed.model.repeat(fed.clients, 1)
        if self.own_start:
            for peer, model in enumerate(self.models):
                for i, tensor in enumerate(fed.layout.split(model).values()):
                    order = torch.from_numpy(fed.rng("own start", peer, i).permutation(tensor.numel()))
                    tensor.copy_(tensor.flatten()[order].view_as(tensor))

    @override
    def rounds(self, fed: Federation) -> int:
        return self.finished

    @override
    def schedule(self, fed: Federation) -> None:
        if fed.in_flight or self.mixing:
            return
        if self.in_round:  # all clients have trained
            trained = self.models.clone()
            for reply in self.replies:
                trained[reply.client] = reply["model"]
            self.mix(fed, trained)
        else:
            self.train(fed)

    @override
    def on_reply(self, fed: Federation, reply: Reply) -> None:
        self.replies.append(reply)

    @override
    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        self.mixing = False
        self.complete(fed, vectors)

    def train(self, fed: Federation) -> None:
        """Give every available client the task to train its model. No model is sent."""
        clients = fed.idle()
        self.in_round = len(clients) > 0
        if self.in_round:
            fed.dispatch(clients, start=self.models[clients], transfer=False)

    def mix(self, fed: Federation, models: Tensor) -> None:
        """Start a gossip step with ``models [clients, d]``. :meth:`on_exchange` gets the result."""
        self.gossip_steps += 1
        self.mix_again(fed, models)

    def mix_again(self, fed: Federation, models: Tensor) -> None:
        """Start another gossip step with the last graph, also if the topology draws a new one for every step."""
        draw = fed.rng("topology", self.gossip_steps - 1)
        self.exchange(fed, models, self.topology.mixing_matrix(fed.clients, draw, self.finished))

    def exchange(self, fed: Federation, models: Tensor, mixing_matrix: Tensor) -> None:
        """Start a gossip step with a mixing matrix ``[clients, clients]``."""
        fed.exchange(models, mixing_matrix, keep_variance=self.keep_variance)
        self.mixing = True

    def complete(self, fed: Federation, models: Tensor) -> None:
        """End the round. ``models [clients, d]`` become the clients' models."""
        self.models = models
        self.in_round = False
        self.finished += 1
        fed.publish(models.mean(dim=0), used=self.replies)
        self.replies = []

    @override
    def own_models(self, fed: Federation) -> Mapping[int, Tensor]:
        return super().own_models(fed) or dict(enumerate(self.models))

    @override
    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        return {"global": fed.model, "nodes": self.models}
