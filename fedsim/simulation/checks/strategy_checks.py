"""Checks during a run that a user's subclass or copy of a method leaves no setting without effect.

- Each new global model must follow a call of a robust aggregator. The run stops if the first one does not, unless the
  class declares ``calls_aggregator = True``; otherwise it warns. With ``privacy.noise_by=server``, any model without
  the call stops the run, also with a user's subclass of ``PrivateMean``.
- The first new model must follow a call of the server optimizer. So a warm-up without it gets a warning, too.
- A synchronous ``aggregate`` may reject an update, unless the server adds noise or has already summed it.
- A setting that changes during the run must be the number that the method computes with.

Plain functions, and other aggregators and optimizers with a ``__call__`` of the user's, are not checked.
"""

from __future__ import annotations

from collections import Counter
from numbers import Real
from typing import Any

from torch import Tensor

from fedsim.aggregation import Mean
from fedsim.aggregation.server_optimizers import CALLS_BY_CLASS, counts_calls
from fedsim.client import LocalSGD
from fedsim.communication.privacy import PrivateMean
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import needs_seeding
from fedsim.core.settings.arguments import Calls
from fedsim.core.settings.descriptions import dotted_name
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.core.vectors import SUMMAND_REMEDY, Layout, Summand, SummandError, same_values
from fedsim.federation import Reply
from fedsim.simulation.checks.method_attributes import attributes_by_base
from fedsim.simulation.state.run_state import RunState
from fedsim.simulation.state.waiting import has_mirrored_vector
from fedsim.strategy import Strategy, Synchronous


class StrategyChecks:
    """The checks of one strategy, which has not started yet."""

    def __init__(self, strategy: Strategy) -> None:
        attributes = attributes_by_base(strategy).values()
        self._acts_through = [pair for each in attributes for pair in each.acts_through]
        calls = Calls.of(strategy)
        passed_on = sorted(calls.ours.keys() - calls.left.keys() - {*dir(LocalSGD)})
        if is_fedsim(type(strategy).__module__) and "local" in calls.ours and "lr" not in calls.ours:
            passed_on.append("lr")  # an observer may assign it to the strategy
        self._acts_through += [(name, f"jobs.train.{name}") for name in passed_on]
        # A rule's number may have been assigned before the run, so it is compared with what the constructor has left.
        paths = [path for pair in self._acts_through for path in pair]
        self._first = {path: _number_at(calls.left if "." in path else strategy, path) for path in paths}
        self._scales_state = [pair for each in attributes for pair in each.scales_state]
        self._at_start = {path: _number_at(strategy, path) for path, _ in self._scales_state}
        self._round = -1
        self._server_calls: Counter[str] | None = CALLS_BY_CLASS.copy()
        """The calls of server optimizers before the run; None after the first model."""
        self.aggregator: Mean | None = None
        """The strategy's aggregator after its start, or at its last model."""

    def before_publishing(self, sim: RunState, model: Tensor) -> None:
        """Check that the aggregator and the server optimizer were called, and that changed settings have an effect.

        Raises:
            ConfigError: if the run would pass for a private or a robust one.
        """
        strategy = sim.strategy
        if (self._first or self._at_start) and sim.round != self._round:
            self._round = sim.round
            self._compare_changed(sim)
        if self._server_calls is not None:
            self._check_server(sim, model, self._server_calls)
        before, self.aggregator = self.aggregator, strategy.aggregator
        # A strategy may also replace its aggregator after the call.
        if type(before) is Mean or before is not self.aggregator or not hasattr(before.__call__, "counts_results"):
            return
        if before._unpublished_means:
            vars(before)["_unpublished_means"] -= 1
        elif not same_values(model, sim.current):
            _report_skipped_aggregator(sim)

    def _check_server(self, sim: RunState, model: Tensor, calls_before: Counter[str]) -> None:
        """Warn if the first new model was computed without the server optimizer."""
        server = sim.strategy.server
        name = dotted_name(server)
        if counts_calls(server) and CALLS_BY_CLASS[name] == calls_before[name]:
            if same_values(model, sim.current):
                return
            sim.announce(
                f"server={type(server).__name__}: has had no effect so far, {type(sim.strategy).__name__} has computed "
                "a model without calling self.server(step); call it or super(), or leave the server plain",
                "models without the server optimizer",
            )
        self._server_calls = None

    def after_restore(self, sim: RunState) -> None:
        """Go on with a strategy whose state comes from a checkpoint."""
        self.aggregator = sim.strategy.aggregator
        if sim.version:
            self._server_calls = None

    def _compare_changed(self, sim: RunState) -> None:
        strategy = sim.strategy
        for path, other in self._acts_through:
            has_changed = _number_at(strategy, path) != self._first[path]
            if has_changed and ("." not in path or _number_at(strategy, other) == self._first[other]):
                _compare(sim, path, other)
        for path, consequence in self._scales_state:
            value = _number_at(strategy, path)
            if value != self._at_start[path]:
                sim.announce(
                    f"{type(strategy).__name__}.{_as_code(path)}={value}: differs from its value before the run. With "
                    f"each change, {consequence}; keep the constructor's value, or take FedADMM, whose rho may change",
                    f"state that depends on {path}",
                )


def check_rejection(strategy: Strategy, reply: Reply) -> None:
    """Raise an error if a synchronous ``aggregate`` cannot reject one of its updates."""
    where = f"{type(strategy).__name__}.aggregate() calls fed.reject"
    # A class that declares noise may also say when it is switched off.
    has_own_noise = strategy.adds_noise and not strategy.redefines(Synchronous, "publishes_noise_alone")
    if strategy.publishes_noise_alone or has_own_noise:
        raise ConfigError(
            f"{where}, but the server adds noise, and epsilon may not hold if one update decides on others; use "
            "privacy=gaussian privacy.noise_by=client, or reject no update"
        )
    if any(isinstance(each, Summand) for each in reply.payload.values()):
        raise SummandError(f"{where}, but the update is already in the running sum of a large model; {SUMMAND_REMEDY}")


def harm_of_filtering(strategy: Strategy, layout: Layout) -> str:
    """Return what an update still does if ``aggregate`` leaves it out without rejecting it; empty for nothing."""
    if layout.statistics:
        return "whose running statistics would still enter the model"
    if isinstance(strategy, Synchronous) and has_mirrored_vector(strategy.jobs.values(), layout):
        return "whose client would keep a state that the server lacks"
    return ""


def _report_skipped_aggregator(sim: RunState) -> None:
    strategy = sim.strategy
    fault = f"{type(strategy).__name__} has computed a model without calling self.aggregator(updates, weights)"
    if isinstance(strategy.aggregator, PrivateMean):
        raise ConfigError(f"privacy.noise_by=server: {fault}, which adds the noise; call it, or use noise_by=client")
    text = f"aggregator={type(strategy.aggregator).__name__}: {fault}; call it or super(), or use the mean"
    if not sim.version and not strategy.uses_aggregator():
        raise ConfigError(f"{text}. If it calls it in later rounds, set calls_aggregator = True in its class")
    sim.announce(text, "models without the aggregator")


def _compare(sim: RunState, path: str, other: str) -> None:
    value, in_effect = _number_at(sim.strategy, path), _number_at(sim.strategy, other)
    if None not in (value, in_effect) and value != in_effect:
        one, two = _as_code(path), _as_code(other)
        line = (
            f"{type(sim.strategy).__name__}.{one}={value}: the method computes with self.{two}={in_effect}; pass the "
            "value to the constructor, or change both during the run"
        )
        if not needs_seeding(sim.strategy, *sim.strategy.jobs.values()):  # no code of the user reads the number
            raise ConfigError(line)
        sim.announce(f"{line}, or rename an attribute of your own", f"the attribute {sorted([path, other])}")


def _as_code(path: str) -> str:
    return path.replace("jobs.train", 'jobs["train"]')


def _number_at(value: Any, path: str) -> Any:
    """Return the number at a dotted path of attributes and keys; None if there is none."""
    for name in path.split("."):
        value = value.get(name) if isinstance(value, dict) else getattr(value, name, None)
    return value if value is not None and isinstance(value, (float, int, Real)) else None
