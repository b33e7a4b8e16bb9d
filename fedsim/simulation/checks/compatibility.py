"""The one list of rules for what works with what, for Python, the command line and deployments.

A rule concerns two parts of a run, such as a strategy and a codec. Parts state what they need in attributes such as
``Strategy.sends_to_peers``, and ``RULES`` judges them. What only one method needs is in its ``check_federation``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from fedsim.aggregation import Mean, PlainStep
from fedsim.client import LocalSGD
from fedsim.client.overrides import TRAINING_METHODS
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import ConfigError
from fedsim.local_rules import FedRep, PersonalModel
from fedsim.optimizers.schedules import is_constant
from fedsim.problems.architectures import trains_part, with_architecture
from fedsim.simulation.checks.combination import Combination
from fedsim.simulation.program import ServerProgram
from fedsim.strategy import Peers, Strategy
from fedsim.strategy.overrides import undeclared_override


class Conflict(NamedTuple):
    """A rule: a combination of parts that is rejected."""

    applies: Callable[[Combination], object]
    message: str
    """One line with the setting to change, and with fields of :meth:`Combination.names`."""
    decide: Callable[[Combination], None] | None = None
    """If given, this function decides and raises its own error, and ``message`` only describes the rule."""


_NO_SHARING = "; use private=none, and a model without running statistics"
_ALL_MESSAGES = "peers that compress their models need all earlier messages of their neighbours"
_OWN_CLIENT = ", but a ClientApp trains in its own way and returns a model; use fedsim's client: fedsim deploy"
_NO_OWN_MODEL = "the clients of {strategy} train parts of the model, and cannot have a whole personalized one; "
_EVERY_ROUND = "the clients of {strategy} compute the model themselves and cannot miss a round"


def _require_fixed_graph(run: Combination) -> None:
    """The strategy decides, because merges and single exchanges change the neighbours on any topology."""
    if isinstance(run.strategy, Peers):
        run.strategy.require_fixed_graph(_ALL_MESSAGES)


RULES: dict[str, tuple[Conflict, ...]] = {
    "server": (
        Conflict(
            lambda run: type(run.server) not in (PlainStep, type(run.strategy.server)),
            "server={server}: {strategy} {no_server_reason}; leave it plain",
        ),
    ),
    "aggregator": (
        Conflict(
            lambda run: type(run.aggregator) is not type(run.strategy.aggregator),
            "aggregator={aggregator}: {strategy} {no_aggregator_reason}; use the mean",
        ),
    ),
    "local rules": (
        Conflict(
            lambda run: isinstance(run.local, FedRep) and not run.has_private_parameters,
            "local: {local} needs private parameters, set problem.private=head",
        ),
        Conflict(
            lambda run: isinstance(run.local, (FedRep, PersonalModel)) and run.local.keeps_all_layers,
            "local: {local} trains shared layers, and the clients of {strategy} keep all; take local=sgd",
        ),
        Conflict(
            lambda run: run.local.sent_by_class and run.details.absent_classes() is None,
            "problem: {local} sends a row for each class; take classification with one class for each example",
        ),
        Conflict(
            lambda run: run.local.keeps_all_layers and not run.details.has_module(),
            "problem: {problem} has no torch module, which the clients of {strategy} keep; take classification",
        ),
        Conflict(
            lambda run: run.problem.sharing is not None and isinstance(run.local, PersonalModel),
            "problem: {local} keeps a second model at each client" + _NO_SHARING,
        ),
        Conflict(
            lambda run: run.problem.sharing is not None and run.local.uses_copies,
            "problem: {local} computes gradients over examples of other clients" + _NO_SHARING,
        ),
        Conflict(
            lambda run: run.has_private_parameters and run.local.redefines(LocalSGD, "run", "origin"),
            "problem.private: must be none, the local rule {local} starts from another model than the client's",
        ),
        Conflict(
            lambda run: run.has_private_parameters and run.local.keep_optimizer,
            "local.keep_optimizer=true: must be false, clients have private parameters",
        ),
        Conflict(
            lambda run: run.local.has_own_loss and run.problem.trains and not run.details.has_module(),
            "problem: {problem} has no torch module, which the loss of {local} needs; take classification or "
            "regression",
        ),
        Conflict(
            lambda run: run.local.has_own_loss and run.details.has_own_gradients(),
            "problem: {problem} computes its own gradients, and {local} has its own loss; keep one of the two",
        ),
        Conflict(
            lambda run: run.details.joint_loss() and run.local.batch_size == 1,
            "local.batch_size=1: {loss.name} of a single example is 0; take larger batches, or {loss.remedy}",
        ),
    ),
    "optimizers": (  # of the optimizers in fedsim, only MKOR reads layers
        Conflict(
            lambda run: run.local.optimizer.reads_layers and run.local.changes_examples,
            "optimizer=mkor: does not work with {local}, which changes examples",
        ),
        Conflict(
            lambda run: run.local.optimizer.reads_layers and not run.is_linear_chain(),
            "optimizer=mkor: needs a model of linear layers, such as model=mlp, and a plain loss",
        ),
    ),
    "running statistics": (
        Conflict(
            lambda run: run.protects_examples and run.details.batch_statistics(),
            "privacy=examples: the model has BatchNorm or other running statistics, such as {statistics.name}, which "
            "mix examples and get no noise; {statistics.remedy}",
        ),
        Conflict(
            lambda run: run.problem.layout.statistics and run.privacy.active,
            "privacy: must be none, the model's running statistics are sent without noise, such as {statistics.name}; "
            "{statistics.remedy}; or set problem.buffers=local problem.client_test=0.2",
        ),
        Conflict(
            lambda run: run.problem.layout.statistics and run.strategy.adds_noise,
            "problem.buffers=average: {strategy} would send running statistics without noise, such as "
            "{statistics.name}; {statistics.remedy}; or set problem.buffers=local problem.client_test=0.2",
        ),
        Conflict(
            lambda run: run.problem.layout.statistics and run.compression.active and isinstance(run.strategy, Peers),
            "compression: must be none, the model's running statistics would be mixed after lossy compression, and "
            "variances could be negative; or set problem.buffers=local",
        ),
    ),
    "narrow models": (
        Conflict(
            lambda run: run.is_narrow and run.has_private_items,
            "problem: " + _NO_OWN_MODEL + "set problem.private=none and problem.buffers=average",
        ),
        Conflict(
            lambda run: (
                run.is_narrow
                and (run.local.keep_model or run.local.keeps_previous_model or isinstance(run.local, PersonalModel))
            ),
            "local: " + _NO_OWN_MODEL + "take a rule without one, and local.keep_model=false",
        ),
        Conflict(
            lambda run: run.is_narrow and run.local.keep_optimizer and run.local.optimizer.reads_layers,
            "local.keep_optimizer=true: must be false, this optimizer's memory cannot follow the units of {strategy}",
        ),
        Conflict(
            lambda run: run.is_narrow and run.local.optimizer.needs_model_parameters,
            "optimizer=torch: cannot train the submodels of {strategy}; take another optimizer, such as adamw",
        ),
        Conflict(
            lambda run: trains_part(run.local) and run.compression.active and run.compression.direction != "up",
            "compression.direction={direction}: must be up, the clients of {strategy} download parts of the model",
        ),
        Conflict(
            lambda run: trains_part(run.local) and run.has_attackers and run.attack.colludes,
            "attack={attack}: needs the whole updates of honest clients, and those of {strategy} are parts of the "
            "model; take another attack",
        ),
    ),
    "architectures": (
        Conflict(
            lambda run: run.has_architectures and not (run.strategy.takes_architectures or run.local.keeps_all_layers),
            "model=architectures: {strategy} needs one model for all clients; take strategy=feddf, fedproto or local",
        ),
        Conflict(
            lambda run: run.has_architectures and run.selection.reads_losses,
            "selection={selection}: reads the losses of one model, and clients have several; take another selection",
        ),
    ),
    "shared layers": (
        Conflict(
            lambda run: (
                run.local.sent_as_statistics
                and not set(run.local.sent_as_statistics) <= run.local.payload_spec(run.problem.layout).keys()
            ),
            "local: sent_as_statistics of {local} must be a tuple of names in its payload_spec",
        ),
        Conflict(
            lambda run: (
                run.problem.sharing is not None
                and not (run.sends_vector(run.problem.sharing.layout) or run.has_users_uploads)
                and run.undeclared_uploads()
            ),
            "problem: {local} sends no vector like the model's" + _NO_SHARING,
        ),
    ),
    "uploads": (
        Conflict(
            lambda run: run.problem.layout.statistics and not run.sends_vector(run.problem.layout),
            "problem.buffers=average: the clients of {strategy} send no weights, and so no running statistics; take "
            "local",
        ),
        Conflict(
            lambda run: run.privacy.active and (run.local.keeps_all_layers or run.local.sent_by_class),
            "privacy: must be none with {strategy}, whose clients send statistics of their examples",
        ),
    ),
    "attacks": (
        Conflict(
            lambda run: run.has_attackers and not run.problem.layout.size and not run.has_private_items,
            "attack: must be none, {problem} trains nothing",
        ),
        Conflict(
            lambda run: run.has_attackers and run.attack.changes_updates and run.exchanges_models,
            "attack: must be none, or change data only, because clients of {strategy} exchange models without a server",
        ),
        Conflict(
            lambda run: run.has_attackers and run.attack.changes_updates and not run.sends_vector(run.problem.layout),
            "attack: must be none, or change data only, because clients of {strategy} encode their updates themselves",
        ),
    ),
    "noise": (
        Conflict(
            lambda run: run.protects_examples and isinstance(run.strategy, ServerProgram),
            "privacy=examples: the clients of a Flower app train in their own way; use Opacus in the ClientApp",
        ),
        Conflict(
            lambda run: run.privacy.active and not run.problem.layout.size,
            "privacy: must be none, {problem} trains nothing",
        ),
        Conflict(
            lambda run: run.noise_by("client") and run.exchanges_models,
            "privacy: must be none with {strategy}, noise does not protect models that clients exchange",
        ),
        Conflict(
            lambda run: run.noise_by("client") and (run.local.uses_copies or not run.sends_only_floats()),
            "privacy: must be none with {strategy}, noise does not protect updates that clients encode themselves",
        ),
    ),
    "compression": (
        Conflict(
            lambda run: (
                run.compression.active and run.compression.direction != "up" and run.strategy.sends_other_models
            ),
            "compression.direction={direction}: must be up, {strategy} also sends other models than its newest",
        ),
        Conflict(
            lambda run: run.compression.active and not run.sends_vector(run.problem.layout),
            "compression: must be none, clients of {strategy} encode their updates themselves",
        ),
        Conflict(
            lambda run: run.compression.active and run.strategy.sends_to_peers,
            "compression: must be none, clients of {strategy} send whole models to each other",
        ),
        Conflict(
            lambda run: (
                run.compression.active
                and (run.gossips or run.compression.direction != "up" or run.compression.feedback != "none")
            ),
            "compression: gossip steps, feedback and compressed downloads need a codec whose errors shrink",
            lambda run: run.compression.check_errors_shrink(),
        ),
        Conflict(
            lambda run: (
                run.compression.feedback not in ("error", type(run.compression).feedback)
                and run.may_sum_compressed_updates
            ),
            "compression.feedback={feedback}: leave it out, or the server of {strategy} drifts away from its clients' "
            "state; if it adds up no changes of that state, list the names in unmirrored_state of the local rule",
        ),
    ),
    "devices": (
        Conflict(
            lambda run: run.compresses_gossip,
            "topology={topology}: must be a fixed graph, " + _ALL_MESSAGES,
            _require_fixed_graph,
        ),
        Conflict(
            lambda run: run.compresses_gossip and run.may_go_offline,
            "availability={availability}: must be always, " + _ALL_MESSAGES,
        ),
        Conflict(
            lambda run: run.strategy.clients_compute_model and run.may_go_offline,
            "availability={availability}: must be always, " + _EVERY_ROUND,
        ),
        Conflict(
            lambda run: run.strategy.clients_compute_model and run.system.faults.dropout,
            "faults.dropout={dropout}: must be 0, " + _EVERY_ROUND,
        ),
    ),
    "edges": (
        Conflict(
            lambda run: run.strategy.works_at_edges and run.selection.reads_losses,
            "selection={selection}: reads losses at the global model, but the clients of {strategy} only get their "
            "edge's; take another selection",
        ),
    ),
    "privacy guarantees": (
        Conflict(
            lambda run: isinstance(run.privacy, GaussianNoise) and run.strategy.adds_noise,
            "privacy: must be none, {strategy} adds noise itself",
        ),
        Conflict(
            lambda run: (
                isinstance(run.privacy, GaussianNoise) and getattr(run.strategy, "weighting", "uniform") != "uniform"
            ),
            "strategy.weighting=samples: must be uniform with privacy, which does not hide numbers of examples",
        ),
        Conflict(
            lambda run: (
                run.noise_by("server")
                and not run.strategy.uses_aggregator()
                and bool(undeclared_override(run.strategy, Strategy))
            ),
            "privacy.noise_by=server: self.aggregator adds the noise; if {strategy} uses the updates only through it, "
            "declare calls_aggregator = True in its class, or else use noise_by=client",
        ),
        Conflict(
            lambda run: run.noise_by("server") and not run.strategy.uses_aggregator(),
            "privacy.noise_by=server: {strategy} {no_aggregator_reason}; use client",
        ),
        Conflict(
            lambda run: run.noise_by("server") and type(run.strategy.aggregator) is not Mean,
            "aggregator={rule}: must be the mean with privacy.noise_by=server, which adds noise to the sum of updates",
        ),
        Conflict(
            lambda run: run.noise_by("server") and getattr(run.strategy, "unbiased", False),
            "strategy.unbiased=true: must be false with privacy.noise_by=server, which needs equal weights",
        ),
    ),
    "privacy of examples": (
        Conflict(lambda run: run.strategy.adds_noise, "privacy=examples: {strategy} adds noise itself; leave it out"),
        Conflict(
            lambda run: not run.has_example_gradients(),
            "privacy=examples: {problem} has no gradients of single examples; take classification or regression",
        ),
        Conflict(
            lambda run: run.details.joint_loss(),
            "privacy=examples: {loss.name} has no gradients of single examples; {loss.remedy}",
        ),
    ),
    "personal models": (
        Conflict(
            lambda run: run.saves_personal_models and not run.has_personal_models,
            "checkpoint.own_models=true: clients have no personalized models; set problem.private, local=ditto or "
            "local.keep_model=true",
        ),
    ),
    "deployments": (
        Conflict(
            lambda run: run.strategy.sends_to_peers or (run.strategy.all_clients_participate and not run.only_gossips),
            "strategy={strategy_choice}: sends single messages between peers, or needs all clients in every round, "
            "which is only possible in a simulation: fedsim run",
        ),
        Conflict(
            lambda run: run.only_gossips and run.compression.active,
            "compression={compression}: must be none to deploy strategy={strategy_choice}; compressed gossip needs a "
            "simulation: fedsim run",
        ),
        Conflict(
            lambda run: run.only_gossips and isinstance(run.privacy, GaussianNoise),
            "privacy={privacy}: must be none or examples with strategy={strategy_choice}, noise on updates does not "
            "protect the models that peers exchange",
        ),
        Conflict(
            lambda run: run.only_gossips and run.attack.changes_updates,
            "attack={attack}: must be none, or change data only, because the peers of strategy={strategy_choice} "
            "exchange models",
        ),
        Conflict(
            lambda run: run.only_gossips and isinstance(run.local, PersonalModel),
            "local={local_choice}: gives each peer of strategy={strategy_choice} a second model, whose evaluation "
            "needs a simulation: fedsim run",
        ),
        Conflict(
            lambda run: run.compression.active and run.compression.direction != "up",
            "compression.direction={direction}: must be up, nodes download whole models",
        ),
        Conflict(
            lambda run: run.compression.active and run.compression.feedback == "difference",
            "compression.feedback=difference: must be error or none, because messages may get lost",
        ),
        Conflict(
            lambda run: run.attack.simulated_only,
            "attack={attack}: needs a simulation, nodes see their own updates only",
        ),
        Conflict(
            lambda run: run.selection.reads_losses,
            "selection={selection}: needs a simulation, nodes only report how fast they are",
        ),
        Conflict(
            lambda run: run.strategy.adds_noise,
            "strategy={strategy_choice}: needs a simulation, its noise follows from the run's seed, which all nodes "
            "know; or deploy another strategy with privacy=gaussian",
        ),
        Conflict(
            lambda run: run.has_architectures,
            "model=architectures: needs a simulation, all nodes train one model: fedsim run",
        ),
        Conflict(
            lambda run: run.local.keeps_all_layers,
            "strategy={strategy_choice}: clients keep their models, whose evaluation needs a simulation: fedsim run",
        ),
        Conflict(
            lambda run: run.has_private_parameters,
            "problem.private: clients have private parameters, whose evaluation needs a simulation: fedsim run",
        ),
        Conflict(
            lambda run: run.has_private_items,
            "problem.buffers=local: clients have their own statistics, whose evaluation needs a simulation: fedsim run",
        ),
        Conflict(
            lambda run: run.saves_personal_models and not run.only_gossips,
            "checkpoint.own_models=true: must be false, the clients' models are at their nodes",
        ),
        Conflict(
            lambda run: run.is_narrow,
            "strategy={strategy_choice}: needs a simulation, nodes only train whole models: fedsim run",
        ),
        Conflict(
            lambda run: run.strategy.works_at_edges,
            "strategy={strategy_choice}: needs edge servers, which only a simulation has: fedsim run",
        ),
        Conflict(lambda run: not run.problem.trains, "problem={problem}: trains nothing; deploy one that does"),
    ),
    "clients of Flower apps": (
        Conflict(
            lambda run: run.strategy.works_at_edges,
            "strategy: {strategy} needs edge servers, but a ClientApp replies to the server; simulate it: fedsim run",
        ),
        Conflict(
            lambda run: isinstance(run.strategy, ServerProgram),
            "strategy: {strategy} is a whole server app; call it without as_strategy",
        ),
        Conflict(
            lambda run: run.exchanges_models or isinstance(run.strategy, Peers) or run.asks_for == "peers",
            "strategy: {strategy} has peers that exchange models, but a ClientApp only replies to the server; "
            "simulate it: fedsim run",
        ),
        Conflict(
            lambda run: (
                run.local.redefines(LocalSGD, *TRAINING_METHODS, "payload_spec", "initial_state")
                or run.local.trains_at_dispatch
            ),
            "strategy: the clients of {strategy} train by the local rule {local}" + _OWN_CLIENT,
        ),
        Conflict(
            lambda run: run.asks_for == "tensors" or run.strategy.clients_compute_model or run.is_narrow,
            "strategy: {strategy} sends its clients other tensors than a model" + _OWN_CLIENT,
        ),
        Conflict(
            lambda run: run.asks_for == "state",
            "strategy: {strategy} reads the state of its clients, but a ClientApp only returns a model; simulate it: "
            "fedsim run",
        ),
        Conflict(
            lambda run: run.strategy.all_clients_participate,
            "strategy: {strategy} needs all clients in every round, but nodes may fail; simulate it: fedsim run",
        ),
        Conflict(
            lambda run: run.strategy.adds_noise,
            "strategy: the noise of {strategy} follows from the run's seed; give another strategy "
            "privacy=GaussianNoise(...)",
        ),
        Conflict(
            lambda run: run.needs_local_steps and not run.has_work_key,
            "steps_key=None: {strategy} chooses or reads the local work of each task; name the config key from which "
            "the ClientApp reads it, in steps_key or epochs_key",
        ),
        Conflict(
            lambda run: not is_constant(run.local.schedule) and not run.has_lr_key,
            "lr_key=None: local.schedule changes the learning rate; name the config key from which the ClientApp "
            "reads it",
        ),
        Conflict(
            lambda run: isinstance(run.local.lr, list) and not run.has_lr_key,
            "lr_key=None: local.lr differs between clients; name the config key from which the ClientApp reads it",
        ),
        Conflict(
            lambda run: run.protects_examples,
            "privacy=ExampleNoise: needs private local steps" + _OWN_CLIENT,
        ),
        Conflict(
            lambda run: run.privacy.active and not run.noise_by("server"),
            "privacy.noise_by=client: must be server, a ClientApp adds no noise for fedsim; or use Flower's "
            "LocalDpMod in the ClientApp",
        ),
        Conflict(
            lambda run: run.privacy.active and run.problem.layout.statistics,
            "privacy: the model's running statistics and integer arrays would be published without noise; use a "
            "model without them, or give statistics=[] to clip and noise them like parameters",
        ),
    ),
}
"""All rules, by topic. A topic is checked as soon as the parts that it concerns are prepared."""


def check(run: Combination, *topics: str) -> None:
    """Reject parts that do not work together.

    Args:
        run: the parts.
        topics: keys of ``RULES``.

    Raises:
        ConfigError: with the message of the first rule that applies.
    """
    with_rules = [
        replace(run, local=rule, problem=with_architecture(run.problem, rule._architecture))
        for rule in run.strategy.jobs.values()
    ] or [run]
    for topic in topics:
        for each in with_rules:
            for conflict in RULES[topic]:
                if not conflict.applies(each):
                    continue
                if conflict.decide is None:
                    raise ConfigError(conflict.message.format_map(each.names()))
                conflict.decide(each)
