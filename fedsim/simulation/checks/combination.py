"""The parts of a run, and the properties of their combination that the rules in ``compatibility`` judge."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from fedsim.aggregation import Mean, PlainStep
from fedsim.client import LocalSGD, TensorSpec
from fedsim.communication.attacks import Attack
from fedsim.communication.compression import Compression
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.communication.privacy import GaussianNoise, Privacy
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.core.vectors import Layout
from fedsim.devices import System
from fedsim.local_rules import PersonalModel
from fedsim.problems import Problem, ScheduleOnly
from fedsim.problems.architectures import architectures_of
from fedsim.problems.base import BatchStatistics, Details, details_of
from fedsim.simulation.selection import Selection
from fedsim.simulation.state.run_state import RunState
from fedsim.simulation.state.waiting import has_mirrored_vector
from fedsim.strategy import Asynchronous, Peers, Strategy, Synchronous

_ANY_STATISTICS = BatchStatistics("those of BatchNorm", "use GroupNorm or LayerNorm")
"""For a problem that has running statistics, but no torch module."""


@dataclass(frozen=True)
class Combination:
    """The parts of a run that rules look at. A part that is not given is the one that changes nothing."""

    strategy: Strategy
    problem: Problem = field(default_factory=ScheduleOnly)
    system: System = field(default_factory=System)
    compression: Compression = field(default_factory=Compression)
    attack: Attack = field(default_factory=Attack)
    privacy: Privacy = field(default_factory=Privacy)
    selection: Selection = field(default_factory=Selection)
    server: PlainStep = field(default_factory=PlainStep)
    """The server optimizer that the user has chosen, which the strategy may have ignored."""
    aggregator: Mean = field(default_factory=Mean)
    """The aggregation rule that the user has chosen, which the strategy may have ignored."""
    local: LocalSGD = field(default_factory=LocalSGD)
    """One of the strategy's local rules; :func:`check` tries each."""
    has_attackers: bool = False
    saves_personal_models: bool = False
    choices: Mapping[str, str] = field(default_factory=dict)
    """The names of parts on the command line, for messages; default: the names of their classes."""
    has_work_key: bool = False
    """Whether the client of a Flower app can be told its local steps or epochs."""
    has_lr_key: bool = False
    """Whether it can be told its learning rate."""
    asks_for: str = ""
    """What a running strategy has asked of such a client: ``steps``, further ``tensors``, its ``state``, ``peers``."""

    @classmethod
    def of(cls, sim: RunState) -> Combination:
        """Return the parts of a simulation or deployment."""
        channel = sim.channel
        parts = channel.compression, channel.attack, channel.privacy
        return cls(sim.strategy, sim.problem, sim.system, *parts, has_attackers=bool(channel.attackers))

    @property
    def has_private_parameters(self) -> bool:
        """Whether clients keep some parameters for themselves."""
        return self.problem.sharing is not None and bool(self.problem.sharing.is_private.any())

    @property
    def has_private_items(self) -> bool:
        """Whether clients keep some parameters or running statistics for themselves."""
        return self.problem.sharing is not None and len(self.problem.sharing.private_positions) > 0

    @property
    def has_personal_models(self) -> bool:
        """Whether clients have models of their own."""
        of_rules = any(rule.keep_model or isinstance(rule, PersonalModel) for rule in self.strategy.jobs.values())
        return self.has_private_items or of_rules or type(self.strategy).own_models is not Strategy.own_models

    @property
    def is_narrow(self) -> bool:
        """Whether the local rule trains a narrower model than the server's."""
        return self.local._narrowing is not None

    @property
    def has_architectures(self) -> bool:
        """Whether clients train different architectures."""
        return self.local._architecture is not None or bool(architectures_of(self.problem))

    @property
    def gossips(self) -> bool:
        """Whether the strategy makes gossip steps."""
        return self.strategy.redefines(Strategy, "on_exchange")

    @property
    def exchanges_models(self) -> bool:
        """Whether clients send models to each other, by gossip steps or single messages."""
        return self.gossips or self.strategy.sends_to_peers

    @property
    def only_gossips(self) -> bool:
        """Whether peers communicate by gossip steps alone and may miss a round, so that a server can mix for them."""
        strategy = self.strategy
        if strategy.clients_compute_model or strategy.redefines(Strategy, "on_message"):
            return False
        return isinstance(strategy, Peers)

    @property
    def compresses_gossip(self) -> bool:
        """Whether gossip steps are compressed."""
        return self.compression.active and self.gossips

    @property
    def may_sum_compressed_updates(self) -> bool:
        """Whether the server may add up compressed updates to follow the state of its clients."""
        if not self.compression.active or self.compression.direction == "down" or self.gossips:
            return False
        return has_mirrored_vector(self.strategy.jobs.values(), self.problem.layout)

    @property
    def may_go_offline(self) -> bool:
        """Whether any client is not known to be always online."""
        online_share = self.system.availability.online_share()
        return online_share is None or bool((online_share < 1).any())

    @property
    def needs_local_steps(self) -> bool:
        """Whether the server must choose or know how many local steps a task has."""
        strategy = self.strategy
        bases = [base for base in (Synchronous, Asynchronous) if isinstance(strategy, base)]
        return (
            self.asks_for == "steps"
            or strategy.needs_local_steps
            or strategy.clients_choose_steps
            or self.local.uploads == "gradient"
            or any(strategy.redefines(base, "local_steps") for base in bases)
            or (isinstance(strategy, Synchronous) and strategy.round.partial_work > 0)
        )

    def noise_by(self, where: str) -> bool:
        """Return whether ``privacy`` adds noise at the ``"server"``, or at the ``"client"``."""
        return isinstance(self.privacy, GaussianNoise) and self.privacy.noise_by == where

    @property
    def protects_examples(self) -> bool:
        """Whether clients train by DP-SGD."""
        return isinstance(self.privacy, ExampleNoise)

    @property
    def details(self) -> Details:
        """What the problem states about its module and its loss."""
        return details_of(self.problem)

    def has_example_gradients(self) -> bool:
        """Return whether the problem's gradient over a batch depends on the examples in this batch alone."""
        problem = self.problem
        is_users = not type(problem).__module__.startswith("fedsim.")  # its run lists it as not covered
        has_batches = problem.trains and "local.batch_size" not in problem.unused_settings()
        return has_batches and (is_users or self.details.has_module() or problem.chain() is not None)

    def sends_vector(self, layout: Layout) -> bool:
        """Return whether the local rule sends a tensor with the size and dtype of a layout.

        Attacks, codecs and ``Sharing.to_server`` handle only such tensors.
        """
        return TensorSpec((layout.size,), layout.dtype) in self.local.payload_spec(layout).values()

    def undeclared_uploads(self) -> set[str]:
        """Return the names of the uploads that are neither vectors like the model's nor declared as statistics."""
        rule, layout = self.local, self.problem.layout
        vector = TensorSpec((layout.size,), layout.dtype)
        others = {name for name, spec in rule.payload_spec(layout).items() if spec != vector}
        return set() if rule.keeps_all_layers else others - {*rule.sent_as_statistics, *rule.sent_by_class}

    @property
    def has_users_uploads(self) -> bool:
        """Whether user code states the uploads. Undeclared ones are then tried before the run, not rejected."""
        return not (is_fedsim(self.local.payload_spec.__module__) or self.strategy.clients_compute_model)

    def sends_only_floats(self) -> bool:
        """Return whether the local rule sends something, and nothing but floating-point numbers."""
        specs = self.local.payload_spec(self.problem.layout).values()
        return bool(specs) and all(spec.dtype.is_floating_point for spec in specs)

    def is_linear_chain(self) -> bool:
        """Return whether the model is a chain of linear layers that all have a bias."""
        chain = self.problem.chain()
        return chain is not None and all(layer.bias_start is not None for layer in chain.layers)

    def names(self) -> dict[str, Any]:
        """Return the values of the fields in the messages of ``RULES``."""
        parts = {name: getattr(self, name) for name in ("strategy", "local", "problem")}
        parts |= {"availability": self.system.availability, "topology": getattr(self.strategy, "topology", None)}
        chosen = ("attack", "selection", "server", "aggregator", "compression", "privacy")
        return {
            **{name: type(part).__name__ for name, part in parts.items()},
            **{name: self.choices.get(name, type(getattr(self, name)).__name__) for name in chosen},
            "strategy_choice": self.choices.get("strategy", type(self.strategy).__name__),
            "local_choice": self.choices.get("local", type(self.local).__name__),
            "rule": type(self.strategy.aggregator).__name__,
            "loss": self.details.joint_loss(),
            "statistics": self.details.batch_statistics() or _ANY_STATISTICS,
            "direction": self.compression.direction,
            "feedback": self.compression.feedback,
            "dropout": f"{self.system.faults.dropout:g}",
            "no_server_reason": self.strategy.no_server_reason,
            "no_aggregator_reason": self.strategy.no_aggregator_reason,
        }
