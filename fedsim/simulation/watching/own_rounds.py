"""Follows the rounds of a user's synchronous strategy, which may choose its own clients and learning rates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self, cast

import numpy as np
from typing_extensions import override

from fedsim.communication.privacy import PrivateMean
from fedsim.core.errors import ConfigError
from fedsim.core.records.special_cases import LARGER_ROUND
from fedsim.core.user_code.shortcuts import ending_override
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.strategy import Synchronous
from fedsim.strategy.synchronous import StartedRound

_METHODS_AFTER_DRAW = ("schedule", "dispatch", "steps_of_round", "local_steps")


class OwnRounds(Account):
    """Checks each round before its tasks are sent, and so before they spend privacy."""

    key = "own_rounds"
    may_be_new = True

    def __init__(self) -> None:
        self.unchecked: StartedRound | None = None
        """The round after the last one. Its tasks are only used if the run is extended."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        if isinstance(sim.strategy, Synchronous) and ending_override(sim.strategy, _METHODS_AFTER_DRAW):
            return cls()
        return None

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        strategy = cast(Synchronous, sim.strategy)
        round = strategy._start_dispatched_round(sim, {task.id: task.client for task in sim.open_tasks()})
        if round is None:
            return
        if round.needed_updates > len(round.drawn):
            sim.special_cases.add(LARGER_ROUND)
        if sim.round == sim.limits.rounds:
            self.unchecked = round
        else:
            _check_planned_number(sim, round)
            _check_target(sim, round)
        accountant = sim.channel.accountant
        counts_on_draw = accountant is not None and accountant.sampling_rate is not None
        if counts_on_draw and not np.isin(round.clients, round.drawn).all():
            raise ConfigError(
                f"round.sampling=binomial: epsilon holds for a random cohort, but {type(strategy).__name__}.dispatch "
                "has chosen other clients; set round.sampling=fixed"
            )

    @override
    def restore(self, sim: AccountedRun, snapshot: Any) -> None:
        super().restore(sim, snapshot)
        limit = sim.limits.rounds
        if self.unchecked is not None and (limit is None or sim.round < limit):
            _check_planned_number(sim, self.unchecked)
            _check_target(sim, self.unchecked)
            self.unchecked = None


def _check_planned_number(sim: AccountedRun, round: StartedRound) -> None:
    """Reject a round with more updates than the noise of the run was planned for."""
    strategy, updates = sim.strategy, round.needed_updates
    if updates <= len(round.drawn):
        return
    fault = f"cohort={sim.cohort}: {type(strategy).__name__}.dispatch has given {updates} tasks"
    remedy = "set cohort to the largest number of tasks in a round"
    has_private_mean = strategy.adds_noise or isinstance(strategy.aggregator, PrivateMean)
    if has_private_mean and updates > strategy.updates_at_once(sim):
        raise ConfigError(f"{fault}, but the server's mean with noise for privacy is divided by cohort; {remedy}")
    epsilon = getattr(sim.channel.privacy, "epsilon", None)
    has_own_plan = sim.channel.example_accountant is not None and ending_override(strategy, ["planned_workload"])
    is_larger = updates > sim.cohort and cast(Synchronous, strategy).sampling != "online"
    if epsilon is not None and is_larger and not has_own_plan:
        raise ConfigError(
            f"{fault}, but the noise for privacy.epsilon={epsilon:g} was chosen for cohort; {remedy}, or set "
            "privacy.noise_multiplier in place of privacy.epsilon"
        )


def _check_target(sim: AccountedRun, round: StartedRound) -> None:
    """Reject a round that would exceed ``privacy.epsilon``, whose noise suits the clients that are drawn."""
    accountant = sim.channel.accountant
    if accountant is None or accountant.sampling_rate is not None or not len(round.clients):
        return
    target, budget = accountant.privacy.epsilon, accountant.privacy.budget
    if target is None or (budget is not None and budget <= target):
        return
    if accountant.epsilon_with(round.clients) > target:
        raise ConfigError(
            f"privacy.epsilon={target:g}: round {sim.round + 1} would exceed it, because the noise suits the drawn "
            f"cohorts, and {type(sim.strategy).__name__}.dispatch has chosen other clients; set "
            f"privacy.noise_multiplier, and privacy.budget={target:g} in place of privacy.epsilon"
        )
