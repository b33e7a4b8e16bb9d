"""The settings of a strategy in a Flower app, and what they mean for its local rules."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from os import PathLike
from pathlib import Path
from typing import Any

from flwr.app import ConfigRecord, MetricRecord, RecordDict

from fedsim.client import LocalSGD
from fedsim.client.settings import MAX_STEPS
from fedsim.client.sgd import has_default_rate
from fedsim.communication.privacy import Privacy
from fedsim.core.checks import (
    check_bool,
    check_int,
    check_number,
    check_optional_int,
    check_optional_number,
    check_path,
    without_omegaconf,
)
from fedsim.core.errors import ConfigError, error_text
from fedsim.optimizers.schedules import is_constant
from fedsim.problems import Problem, ScheduleOnly
from fedsim.simulation.checks.combination import Combination
from fedsim.simulation.checks.compatibility import check
from fedsim.strategy import Strategy

logger = logging.getLogger("fedsim")

MetricsFunction = Callable[[list[RecordDict], str], MetricRecord]

ROUND_KEY = "server-round"
"""The key under which Flower's strategies send the number of the round, from 1."""

PROX_KEY = "proximal-mu"
"""The key under which Flower's FedProx sends its penalty."""

LOCAL_SETTINGS = (
    "lr", "batch_size", "epochs", "steps", "momentum", "weight_decay", "clip", "optimizer", "keep_optimizer",
    "keep_model", "drop_last",
)  # fmt: skip
"""The settings of a local rule that a ``ClientApp`` does not get, unless a key is named for them."""


@dataclass(frozen=True, kw_only=True)
class DropInSettings:
    """The arguments of :func:`~fedsim.flower.dropin.as_strategy`. Those of Flower's FedAvg have the same names.

    If a simulated client ignores the key of its local work, the task's duration follows from a similarly named key of
    its ``run_config``, or else from ``strategy.epochs`` or ``strategy.local_steps``. A client that copies the whole
    configuration is assumed to use it. A deployment records the requested steps or epochs.

    Args:
        cohort: nodes in a synchronous round, or updates in a round of an asynchronous method; default: all nodes.
        fraction_train: ``cohort`` as a share of the nodes.
        fraction_evaluate: share of the connected nodes that evaluate the model after a round; 0 for none.
        eval_every: rounds between evaluations, at the nodes and by ``evaluate_fn``. The last round is evaluated, too.
        min_available_nodes: the run begins when this many nodes are connected.
        clients: how many nodes the run will have, including those that connect later; default: those at its start.
        steps_key: key in the configuration of ``train`` messages from which the client reads its local steps.
        epochs_key: the same for a client that reads its epochs. Each step that the strategy asks for is then an epoch.
        lr_key: key from which the client reads its learning rate. Only a rate that you have given is sent: ``lr`` of
            the local rule, or the value of this key in ``train_config`` or ``on_fit_config_fn``.
        weighted_by_key: the metric in replies that is the weight of a client.
        arrayrecord_key: name of the model in messages to nodes.
        configrecord_key: name of the configuration in messages to nodes.
        train_metrics_aggr_fn: combines the replies of a round to metrics, as in Flower; default: weighted means.
        evaluate_metrics_aggr_fn: the same for evaluations.
        statistics: names of the arrays that are running statistics, of which the server only takes the mean; default:
            arrays of integers, and those that are named like the means and variances of batch normalisation.
        privacy: noise that the server adds, a :class:`~fedsim.communication.privacy.GaussianNoise`; default: none.
        seed: seed for the choice of nodes; default: 0, or under ``strategy=flower`` a number from that run's seed.
        out: run directory; default: nothing is written.
        overwrite: replace a run in ``out``.
        min_train_nodes: the least that ``fraction_train`` gives. The run waits for so many nodes, too; default: 2.
        min_evaluate_nodes: the least that ``fraction_evaluate`` gives, if so many nodes are connected.
        initial_parameters: the first model, as ``ndarrays_to_parameters`` returns it; default: that of a client.
        evaluate_fn: returns a loss and metrics, given the round, the model as a list of arrays, and an empty ``dict``.
        on_fit_config_fn: returns the configuration of ``train`` messages, given the round.
        on_evaluate_config_fn: the same for ``evaluate`` messages.
    """

    cohort: int | None = None
    fraction_train: float | None = None
    fraction_evaluate: float = 1.0
    eval_every: int = 1
    min_available_nodes: int = 2
    clients: int | None = None
    steps_key: str | None = None
    epochs_key: str | None = None
    lr_key: str | None = None
    weighted_by_key: str = "num-examples"
    arrayrecord_key: str = "arrays"
    configrecord_key: str = "config"
    train_metrics_aggr_fn: MetricsFunction | None = None
    evaluate_metrics_aggr_fn: MetricsFunction | None = None
    statistics: Sequence[str] | None = None
    privacy: Privacy = field(default_factory=Privacy)
    seed: int | None = None
    out: str | Path | None = None
    overwrite: bool = False
    min_train_nodes: int | None = None
    min_evaluate_nodes: int = 2
    initial_parameters: Any = field(default=None, repr=False)
    evaluate_fn: Callable[..., Any] | None = None
    on_fit_config_fn: Callable[[int], Mapping[str, Any]] | None = None
    on_evaluate_config_fn: Callable[[int], Mapping[str, Any]] | None = None

    def __post_init__(self) -> None:
        checked = {
            "cohort": check_optional_int("cohort", self.cohort, minimum=1),
            "fraction_train": check_optional_number("fraction_train", self.fraction_train, above=0, maximum=1),
            "fraction_evaluate": check_number("fraction_evaluate", self.fraction_evaluate, minimum=0, maximum=1),
            "eval_every": check_int("eval_every", self.eval_every, minimum=1),
            "min_available_nodes": check_int("min_available_nodes", self.min_available_nodes, minimum=1),
            "min_train_nodes": check_optional_int("min_train_nodes", self.min_train_nodes, minimum=1),
            "min_evaluate_nodes": check_int("min_evaluate_nodes", self.min_evaluate_nodes),
            "clients": check_optional_int("clients", self.clients, minimum=1, maximum=10**7),
            "privacy": Privacy() if self.privacy is None else self.privacy,
            "seed": check_optional_int("seed", self.seed),
            "overwrite": check_bool("overwrite", self.overwrite),
        }
        for name, value in checked.items():
            object.__setattr__(self, name, value)
        if self.out is not None:
            out = check_path("out", Path(self.out) if isinstance(self.out, PathLike) else self.out)
            object.__setattr__(self, "out", out)
        self._check_types()
        for one, other in (("cohort", "fraction_train"), ("cohort", "min_train_nodes"), ("steps_key", "epochs_key")):
            if getattr(self, one) is not None and getattr(self, other) is not None:
                raise ConfigError(f"{one}={getattr(self, one)}: {other} sets the same; give one of the two")
        if self.arrayrecord_key == self.configrecord_key:
            raise ConfigError(f"arrayrecord_key={self.arrayrecord_key}: must differ from configrecord_key")

    def _check_types(self) -> None:
        for name, value in vars(self).items():
            is_left_out = value is None and getattr(DropInSettings, name, None) is None
            if name.endswith("_key") and not is_left_out and not (isinstance(value, str) and value):
                raise ConfigError(f"{name}={value!r}: must be the name of a key")
            if name.endswith("_fn") and not is_left_out and not callable(value):
                arguments = "the replies and weighted_by_key" if name.endswith("_aggr_fn") else "the round"
                raise ConfigError(f"{name}={value!r}: must be a function of {arguments}")
        if self.initial_parameters is not None and not hasattr(self.initial_parameters, "tensors"):
            kind = type(self.initial_parameters).__name__
            raise ConfigError(f"initial_parameters: must be the result of ndarrays_to_parameters, got a {kind}")
        if not isinstance(without_omegaconf(self.statistics), list | tuple | None):
            raise ConfigError(f"statistics={self.statistics!r}: must be a list with names of arrays")
        if not isinstance(self.privacy, Privacy):
            raise ConfigError(f"privacy={self.privacy!r}: must be a Privacy object")

    @property
    def work_key(self) -> str | None:
        """The key from which the client reads its local work; None if there is none."""
        return self.steps_key or self.epochs_key

    def cohort_of(self, clients: int) -> int:
        """Return the cohort of a run with this many clients."""
        return min(clients, self.cohort or max(self.min_train_nodes or 2, int(clients * (self.fraction_train or 1))))

    def check(self, strategy: Strategy, problem: Problem | None = None, needs: str = "") -> None:
        """Reject a strategy that a ``ClientApp`` cannot serve.

        Args:
            strategy: the strategy.
            problem: the model, if it is known.
            needs: what the strategy has just asked for, see :attr:`Combination.asks_for`.

        Raises:
            ConfigError: with the reason.
        """
        parts = Combination(
            strategy,
            problem or ScheduleOnly(),
            privacy=self.privacy,
            asks_for=needs,
            has_work_key=self.work_key is not None,
            has_lr_key=self.lr_key is not None,
        )
        check(parts, "clients of Flower apps", "privacy guarantees")

    def warn_of_unsent(self, rule: LocalSGD) -> None:
        """Warn of the settings of a local rule on which the ``ClientApp`` does not or may not act."""
        default = LocalSGD()
        is_read = {"lr": self.lr_key or rule.uploads == "gradient", "epochs": self.epochs_key, "steps": self.work_key}
        for name in LOCAL_SETTINGS:
            if getattr(rule, name) != getattr(default, name) and not is_read.get(name):
                remedy = f"name the client's key in {name}_key" if name in is_read else "use train_config"
                logger.warning("local.%s=%s: is not sent to the ClientApp; %s", name, getattr(rule, name), remedy)
        if rule.prox:
            logger.warning("the penalty %g only acts if the ClientApp reads '%s' in its config", rule.prox, PROX_KEY)
        if rule.uploads == "gradient" and self.lr_key is None:
            logger.warning(
                "gradients are computed from the returned models as if clients had the learning rate local.lr=%g; set "
                "it, or name the client's key in lr_key", rule.lr,
            )  # fmt: skip

    def planned(self, rule: LocalSGD, train_config: Mapping[str, Any]) -> LocalSGD:
        """Return a rule whose steps and learning rate are those that ``train`` messages have.

        A step is one unit of the client's local work, for any number of examples. Without a key for the work, it
        is the whole task.

        Raises:
            ConfigError: if the rule and ``train_config`` give different numbers, or lack a rate that is needed.
        """
        epochs = rule.epochs if self.epochs_key else 1
        changes: dict[str, Any] = {"batch_size": MAX_STEPS, "epochs": epochs}
        if self.work_key is None:
            changes["steps"] = None
        elif self.work_key in train_config:
            key = f"train_config['{self.work_key}']"
            changes["epochs"] = work = check_int(key, train_config[self.work_key], minimum=1, maximum=10**6)
            if rule.steps not in (None, work) or epochs not in (1, work):
                raise ConfigError(f"{key}={work}: the strategy's local rule has another number; give one of the two")
        if self.lr_key is not None and self.lr_key in train_config:
            key = f"train_config['{self.lr_key}']"
            changes["lr"] = lr = check_number(key, train_config[self.lr_key], minimum=0)
            if rule.lr != lr and not has_default_rate(rule):
                raise ConfigError(f"{key}={lr}: local.lr={rule.lr} sets the same; give one of the two")
        elif self.lr_key is not None and has_default_rate(rule):
            self._reject_use_of_default_rate(rule)
        return rule.replace(**changes)

    def _reject_use_of_default_rate(self, rule: LocalSGD) -> None:
        """Raise a ConfigError if the server must know the client's rate. fedsim's default may not suit its model."""
        remedy = f"give it as LocalSGD(lr=...), or as '{self.lr_key}' in train_config or on_fit_config_fn"
        if not is_constant(rule.schedule):
            raise ConfigError(f"lr_key={self.lr_key}: local.schedule needs the client's first learning rate; {remedy}")
        if rule.uploads == "gradient":
            raise ConfigError(f"lr_key={self.lr_key}: gradients are computed from the client's learning rate; {remedy}")


def _checked_config(name: str, config: Any) -> Mapping[str, Any]:
    """Return the values of a ``ConfigRecord``, or of a mapping from which one can be made."""
    try:
        return dict(ConfigRecord(dict({} if config is None else config)))
    except (TypeError, ValueError) as error:
        raise ConfigError(f"{name}: must be a ConfigRecord ({error_text(error)})") from None


class _RoundConfigs(dict[int, Mapping[str, Any]]):
    """The user's configuration by round: fixed values, and those of the function in the setting ``name``."""

    def __init__(self, fixed: Mapping[str, Any], settings: DropInSettings, name: str) -> None:
        self._fixed, self._function, self._name = fixed, getattr(settings, name), name

    def __missing__(self, number: int) -> Mapping[str, Any]:
        if self._function is None:
            return self._fixed
        self[number] = {**self._fixed, **_checked_config(f"{self._name}({number})", self._function(number))}
        return self[number]
