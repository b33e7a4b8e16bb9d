"""The base class of all strategies, with the event handlers that a simulation calls.

Begin to read at the event handlers, from :meth:`Strategy.start` to :meth:`Strategy.schedule`. A simple method needs
only two of them: ``schedule`` gives tasks to clients, and ``on_reply`` uses their updates.

Everything else has a default that suits most methods. The class attributes are *declarations*: facts about a method
that fedsim cannot read from its code. With them, a run can reject a combination that would give a wrong result, or take
a shortcut. Some declarations end when a subclass overrides the methods that they describe, because the new code may not
keep the promise of the old.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, ClassVar, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.aggregation import Mean, PlainStep
from fedsim.client import LocalSGD
from fedsim.core.checks import check_int
from fedsim.core.errors import ConfigError
from fedsim.core.records.concurrency import Allowance
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable
from fedsim.federation import Federation, Reply, Task, Timer
from fedsim.strategy.overrides import override_of_aggregation, undeclared_override

Integers = NDArray[np.int64]
"""Ids of ``k`` clients, or a whole number for each of them, ``[k]``."""


class Cutoff(NamedTuple):
    """When the present round ends, and its running tasks are cancelled: at the first of two limits."""

    updates: int
    """The number of further updates that end the round."""
    seconds: float | None
    """The round's deadline, in seconds from the time at which its model was ready; None for no deadline."""


class Workload(NamedTuple):
    """The work that a strategy gives its clients if all are online and answer."""

    tasks: float | NDArray[np.float64]
    """The mean number of tasks of a client: one number for all, or one for each of the clients, ``[k]``."""
    longest_task: LocalSGD | None = None
    """A local rule with the most steps that a task may get; None for the strategy's own rule."""
    steps_vary: bool = False
    """Whether tasks may get fewer steps."""


class Strategy(Overridable, Recorded):
    """The server's part of an algorithm, as a set of event handlers.

    Every handler gets the :class:`~fedsim.federation.Federation` ``fed``, whose methods give tasks to clients and
    publish models.

    Args:
        local: the local rule: what clients compute when they train.
        server: the server's optimizer, for strategies that publish ``fed.model + self.server(step)``.
        aggregator: the rule that combines updates, for strategies that call ``self.aggregator(updates, weights)``.
    """

    jobs: dict[str, LocalSGD]
    """The local rules of the strategy, by name. ``"train"`` is the argument ``local``. A strategy may add other rules,
    and choose one for a task by ``fed.dispatch(..., job=name)``."""
    server: PlainStep = PlainStep()
    """The server's optimizer. It is a copy of the argument, because its state belongs to one run."""
    aggregator: Mean = Mean()
    """The rule that combines updates. It is a copy of the argument, because it may have state, too."""

    # ---- declarations: how updates are combined ------------------------------------------------------

    calls_aggregator: ClassVar[bool] = False
    """True if ``aggregate`` or ``on_reply`` of this class calls ``self.aggregator``. With False, the run rejects every
    aggregator but the mean, because a robust rule that is never called would protect nothing.

    If a subclass overrides one of these methods, the run checks that it still calls the aggregator. If the server adds
    noise for privacy, this check is not enough, and the subclass must set the attribute again."""
    methods_with_replies: ClassVar[tuple[str, ...]] = ("on_reply", "aggregate", "schedule")
    """The methods that may read replies. An override of one of them may need the single updates, so it switches off
    the running sums of the base classes' :meth:`weights_on_arrival`."""
    no_server_reason: ClassVar[str] = "adds no step to its model that an optimizer could change"
    """Why a server optimizer cannot be used: the end of a message that begins with the strategy's name."""
    no_aggregator_reason: ClassVar[str] = "needs the weighted mean of all updates"
    """Why an aggregator cannot be used: the end of a message that begins with the strategy's name."""

    # ---- declarations: who takes part, and what is sent ----------------------------------------------

    has_server: ClassVar[bool] = True
    """False if no server takes part, so that its link and its time do not count."""
    works_at_edges: ClassVar[bool] = False
    """True if tasks begin and end at the clients' edge servers, which reach the server by ``fed.send``. The run then
    always has edges. Otherwise tasks pass through the edges, if there are any."""
    all_clients_participate: ClassVar[bool] = False
    """True if every client takes part in every round, so that the run's ``cohort`` has no effect."""
    clients_compute_model: ClassVar[bool] = False
    """True if clients do not download the model, but compute it from all earlier messages of the server. They cannot
    miss a round, so devices that go offline or drop out are rejected."""
    sends_other_models: ClassVar[bool] = False
    """True if the server also sends models that are not its newest one. Downloads can then not be compressed."""
    sends_to_peers: ClassVar[bool] = False
    """True if clients send their models to each other by ``fed.send``, and no updates to the server. Compression, noise
    and attacks that change updates are then rejected before the run, and not only noticed at the first message."""
    mixing_columns_sum_to_one: bool = False
    """True if gossip steps keep the sum of the vectors, as in push-sum: the columns of the mixing matrix sum to 1, its
    rows need not, and a sender keeps the share of an offline receiver. Each step reads this when it begins."""
    clients_choose_steps: ClassVar[bool] = False
    """True if the clients of a deployment may choose how many local steps their next task has."""
    needs_local_steps: ClassVar[bool] = False
    """True if the server chooses or reads the number of local steps. In a Flower app, this needs a key under which the
    app's messages carry that number. With True, an app without such a key is rejected before its nodes connect. With
    False, it is only rejected when the strategy first chooses or reads the steps."""

    # ---- declarations: privacy -----------------------------------------------------------------------

    adds_noise: ClassVar[bool] = False
    """True if the server itself adds noise for privacy. The noise follows from the run's seed."""
    not_private: ClassVar[tuple[str, ...]] = ()
    """Data that reach the model without the noise of ``privacy``, for the message "epsilon does not cover ..."."""
    no_transfer_reason: ClassVar[str | None] = None
    """A task with ``transfer=False`` sends nothing, so its reply bypasses the clients' noise, compression and attacks.
    This text says why the strategy may publish such replies all the same, for example because the model does not use
    their tensors; None if there is no such reason.
    A subclass that overrides ``on_reply``, ``aggregate`` or ``schedule`` must set this again."""
    no_noise_reason: ClassVar[str | None] = None
    """The clients' messages, further uploads, losses and state do not get the noise of ``privacy=gaussian``. This text
    says why the strategy may use them all the same. With None, a run that uses them is stopped.
    Subclasses must set this again in the same cases as ``no_transfer_reason``."""

    # ---- declarations: models, memory and checkpoints ------------------------------------------------

    measures_statistics: bool = False
    """True if the running statistics that clients send do not fit the global model, as when all train narrow models.
    The run then saves :attr:`fedsim.Federation.measured_model` as its model, which :meth:`views` should return, too."""
    takes_architectures: ClassVar[bool] = False
    """True if clients may have different architectures, see :attr:`fedsim.Federation.architectures`. Strategies whose
    local rules set ``keeps_all_layers`` take them in any case."""
    works_on_any_device: ClassVar[bool] = False
    """True if the code of this class also works with tensors on a GPU. Such code creates its own tensors in
    :meth:`start` or later, on ``fed.layout.device``, and calls ``.cpu()`` before ``.numpy()``. With the inline pool,
    the model, the updates and the clients' states then stay on the GPU. A subclass does not inherit this, because its
    own code may not keep these rules, and must set it again."""
    publishes_each_update: ClassVar[bool] = False
    """True if every task in flight may have another version of the model; for the estimate of a run's memory."""
    no_checkpoint_reason: ClassVar[str | None] = None
    """Why a run of this strategy cannot be saved and resumed; None if it can."""

    def __init__(
        self, local: LocalSGD | None = None, server: PlainStep | None = None, aggregator: Mean | None = None
    ) -> None:
        if local is not None and not isinstance(local, LocalSGD):
            raise ConfigError(f"local={local!r}: must be a LocalSGD object")
        if server is not None and (isinstance(server, type) or not callable(server)):
            raise ConfigError(f"server={server!r}: must be a PlainStep object")
        if aggregator is not None and not isinstance(aggregator, Mean):
            raise ConfigError(f"aggregator={aggregator!r}: must be a Mean object")
        if local is None:
            local = LocalSGD()
        if server is None:
            server = PlainStep()
        if aggregator is None:
            aggregator = Mean()
        self.jobs = {"train": local}
        self.server = copy.deepcopy(server)
        self.aggregator = copy.deepcopy(aggregator)

        is_plain_mean = type(self.aggregator) is Mean  # all other rules are subclasses of Mean
        # A user's override may call the aggregator without a declaration. Then the run checks whether it does.
        if not is_plain_mean and not self.uses_aggregator() and not undeclared_override(self, Strategy):
            name = type(self).__name__
            rule = type(self.aggregator).__name__
            raise ConfigError(f"aggregator={rule}: {name} {self.no_aggregator_reason}; use the mean")

    def uses_aggregator(self) -> bool:
        """Return whether the strategy declares that it combines updates by ``self.aggregator``."""
        return bool(type(self).calls_aggregator) and override_of_aggregation(self) is None

    @property
    def publishes_noise_alone(self) -> bool:
        """Whether a round without updates ends with a model, too, so that ``fed.publish`` needs no updates."""
        return False

    @property
    def absence_leaves_gap(self) -> bool:
        """Whether a round just has one update less if a client is absent, because no other client takes its place.

        This matters for privacy. If another client takes the place, one client's absence changes the sum of the updates
        by two updates and not by one, so the same noise gives a larger epsilon.
        """
        return False

    # ---- before the run ----------------------------------------------------------------------------

    @classmethod
    def own_defaults(cls, given: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return default settings with which the strategy learns, for a run in which the user has chosen no problem.

        The keys are those of the command line: ``problem`` and ``data`` (names of fedsim's choices), ``clients``, and
        settings such as ``local.lr`` or ``problem.client_test``. Settings that the user gives take precedence.
        A default for ``local.lr`` also applies if the user has chosen a problem, but only if the optimizer is SGD.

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

    def settings_listed_by_client(self) -> set[str]:
        """Return the keys of the settings that are lists with an entry for each client, such as ``local.steps``.

        Some data sets come with their own clients, such as writers or sites. If a run draws other ones of these for
        each seed, a position in a list does not stand for a fixed client, and the run rejects such settings.
        """
        keys = set()
        for rule in self.jobs.values():
            for name in ("lr", "epochs", "steps"):
                if isinstance(getattr(rule, name), list):
                    keys.add(f"local.{name}")
        return keys

    def check_federation(self, fed: Federation) -> None:
        """Reject a model or devices that the strategy cannot work with; called before the run writes any file.

        Raises:
            ConfigError: naming the setting.
        """
        self.aggregator.check(self.updates_at_once(fed))

    def updates_at_once(self, fed: Federation) -> int:
        """Return how many updates the strategy usually combines into one model."""
        return fed.cohort

    def allowed_concurrency(self, fed: Federation) -> int | Allowance | None:
        """Return how many clients may train at the same time; None if this is unknown.

        The number only describes the strategy: it limits nothing and changes no result. The run estimates its memory
        from it, and may call this method before :meth:`start`.

        An :class:`Allowance` also names the setting that changes the number. With it, studies and reports can warn of
        a comparison in which some methods may train more clients than others. They ignore the result if a subclass
        overrides :meth:`schedule` but not this method, because the inherited number may then be wrong.
        """
        if self.all_clients_participate:
            return fed.clients
        return None

    def _round_cutoff(self) -> Cutoff | None:
        """Return when all running tasks will be cancelled; None if this is unknown.

        The run uses this only to save real time: the pool need not train tasks whose updates would be too late.
        """
        return None

    def planned_workload(self, rounds: int, cohort: int, clients: Integers, edge_of: Integers | None) -> Workload:
        """Return how much each client is expected to train in a run.

        With ``privacy=examples``, the run chooses its noise so that this work spends ``privacy.epsilon``. By default a
        round has ``cohort`` tasks. The method gets no ``fed``, because the nodes of a deployment call it, too.

        Args:
            rounds: the length of the run.
            cohort: as ``fed.cohort``.
            clients: ids of the clients that train, ``[k]``.
            edge_of: as ``fed.edge_of``.
        """
        if self.all_clients_participate:
            return Workload(rounds)
        return Workload(rounds * cohort / len(clients))

    @override
    def unused_settings(self) -> dict[str, str]:
        # Settings that have no effect, each with the reason. The command line rejects a run that changes one
        # of them, and Python warns. An override adds its own entries to those of `super().unused_settings()`.
        found = {}
        if not self.redefines(Strategy, "on_exchange"):
            found["compression.consensus"] = "without gossip steps"
        if self.all_clients_participate:  # `selection` may still count: RERCE-CLU selects which clients upload
            found["cohort"] = "because all clients take part in every round"
        if not self.has_server:
            of_server = "network.server_in", "network.server_out", "compute.server_update", "compute.server_step"
            of_edges = "edges.count", "edges.by", "edges.bandwidth", "edges.latency"
            for key in (*of_server, "compute.server_gflops", *of_edges):
                found[key] = "without a server"
        for rule in self.jobs.values():
            found |= rule.unused_settings()
        if hasattr(self.server, "unused_settings"):  # a plain function has no settings
            found |= self.server.unused_settings()
        return found

    # ---- event handlers, in the order in which they are called within one instant --------------------

    def start(self, fed: Federation) -> None:
        """Handle the start of the run, at time 0."""

    def on_samples(self, fed: Federation, before: Integers) -> None:
        """Handle a change of ``fed.samples``: a node has joined late, or its data have changed.

        Compute again what follows from these numbers, such as weights; :class:`ClientTerms` corrects weighted sums.
        This is also called when the first task of such a node has been timed, which changes ``fed.expected_seconds``.
        The clients of an ordinary simulation never change, so it does not call this method.

        Args:
            fed: the federation, with the new numbers.
            before: the numbers until now, ``[clients]``.
        """

    def on_reply(self, fed: Federation, reply: Reply) -> None:
        """Handle an update that has arrived. The client that sent it is idle again."""

    def on_message(self, fed: Federation, src: int, dst: int, payload: Mapping[str, Tensor], tag: Any) -> None:
        """Handle a message of ``fed.send`` that has arrived at ``dst``, which is a client or the server."""

    def on_exchange(self, fed: Federation, vectors: Tensor, tag: Any) -> None:
        """Handle the end of a gossip step.

        Args:
            fed: the federation.
            vectors: the weighted mean that each client has formed, in the shape that was sent; a tuple for a tuple.
            tag: the argument ``tag`` of :meth:`Federation.exchange`.
        """

    def on_lost(self, fed: Federation, task: Task, why: str) -> None:
        """Handle a task that has ended without an update. The client is idle again.

        Args:
            fed: the federation.
            task: the task.
            why: ``"offline"``: the client was offline when the task started; ``"interrupted"``: it went offline later;
                ``"dropped"``: the fault model made it fail; ``"deadline"``: the task's deadline has passed;
                ``"rejected"``: the update had wrong shapes or non-finite values, or began from rejected state (see
                :meth:`~fedsim.Federation.reject`; if that update was waiting, the client may be busy); ``"failed"``:
                the client's code raised an error.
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

    def kept_units(self, fed: Federation, task: Task, layer: int, width: int, count: int) -> Integers:
        """Return which units of a hidden layer a task trains, ``[count]``; by default the first ones.

        This is called when a task of a :meth:`~fedsim.LocalSGD.narrowed` rule starts.

        Args:
            fed: the federation.
            task: the task.
            layer: number of the hidden layer, from 0. Layers whose outputs are added count as one.
            width: its number of units or channels in the whole model.
            count: its number in the task's model.
        """
        return np.arange(count)

    def weights_on_arrival(self, fed: Federation, reply: Reply) -> Mapping[str, float]:
        """Return the weight of each tensor of a reply that is only needed in a weighted sum, by name.

        This saves memory. A server that keeps all updates until the end of a round holds a vector of the model's size
        for each of them, although it may only need their weighted sum.

        For large models, the run calls this method after ``on_reply`` if the reply still waits. It adds the named
        tensors to running sums with these weights, and replaces them in the reply by placeholders.
        ``self.aggregator``, ``weighted_sum`` and ``mean_update`` accept the placeholders on two conditions: they get
        all waiting updates in the order of their arrival, and their weights are those of this method times any common
        factor. The next ``fed.publish`` must use all these replies.

        A subclass that overrides one of the :attr:`methods_with_replies` may need the single updates. So it gets all
        tensors, unless it defines this method again. In a copy of a class, delete this method if you edit how the
        updates are used.
        """
        return {}

    def rounds(self, fed: Federation) -> int:
        """Return the number of completed rounds. By default, ``fed.cohort`` updates make one round.

        ``Stop(rounds=...)``, ``eval_every`` and the decay of learning rates use this number.
        """
        return fed.updates // fed.cohort

    def _views_at_end(self) -> tuple[str, ...]:
        """Return the names of the :meth:`views` that only the last evaluation includes."""
        return ()

    def views(self, fed: Federation) -> Mapping[str, Tensor]:
        """Return the models to evaluate, by name: vectors ``[d]`` or stacks of vectors ``[k, d]``.

        The metrics of ``"global"`` have plain names, such as ``loss``. All others have the name of their view as a
        prefix, such as ``mean_loss``. If ``"global"`` is one model, the run saves it as its final model.

        The rows of a stack are evaluated one by one. For a stack called ``"nodes"``, ``nodes_accuracy`` is their mean
        accuracy, ``nodes_accuracy_std`` its standard deviation, and ``nodes_accuracy_worst`` the mean of the lowest
        tenth. ``consensus`` is the mean squared distance of the rows from their mean; for stacks of other names it is
        called ``<name>_consensus``.
        """
        return {"global": fed.model}

    def metrics(self, fed: Federation) -> Mapping[str, float]:
        """Return further metrics, by name: numbers, or tensors with one element. Each is a column of ``metrics``."""
        return {}

    def hint_after_run(self, fed: Federation) -> str | None:
        """Return one sentence with the settings to change, if the run was in a regime in which the method does poorly.

        This is called when a run has ended without reaching a target. ``fedsim run`` prints the hint after its last
        line, and the summary has it as ``hint``.
        """
        return None

    def own_models(self, fed: Federation) -> Mapping[int, Tensor]:
        """Return the personal model ``[d]`` of each client that has one, by client id, for evaluations.

        Each model is evaluated on the examples of its client. By default, clients have personal models with
        ``local.keep_model=true`` and with local rules such as ``local=ditto``.
        """
        return fed.client_states("own")


def suggested_time_limit(fed: Federation) -> str | None:
    """Return the settings for a budget of time, such as ``rounds=null time_limit=40``, for a strategy's hint.

    If all clients train at the same time, ``cohort`` updates arrive very soon. A limit of rounds may then end the run
    when each client has sent only a few updates, and the method looks worse than it is. In all other cases the result
    is None.
    """
    at_work = fed.in_flight
    has_many_at_work = round(at_work / fed.cohort) >= 5
    has_few_updates = 0 < fed.updates < 5 * at_work
    if fed.round != fed.round_limit or not has_many_at_work or not has_few_updates:
        return None
    seconds = fed.now * 10 * at_work / fed.updates  # for about ten updates of each client
    rounded = float(f"{seconds:.1g}")
    return f"rounds=null time_limit={rounded:g}"


def stated_allowance(strategy: Strategy, fed: Federation) -> Allowance | None:
    """Return the checked result of :meth:`Strategy.allowed_concurrency`, with a number as an :class:`Allowance`."""
    allowed = strategy.allowed_concurrency(fed)
    if allowed is None:
        return None
    if not isinstance(allowed, Allowance):
        allowed = Allowance(allowed)
    return allowed._replace(clients=check_int(f"{type(strategy).__name__}.allowed_concurrency()", allowed.clients))
