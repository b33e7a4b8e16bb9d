"""Follows the rounds of a user's synchronous strategy, which may choose its own clients and learning rates."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self, cast

import numpy as np
from typing_extensions import override

from fedsim.communication.privacy import PrivateMean
from fedsim.core.errors import ConfigError
from fedsim.core.shortcuts import ending_override
from fedsim.core.special_cases import LARGER_ROUND, RATE_AFTER_DRAW
from fedsim.simulation.accounts import Account, AccountedRun
from fedsim.simulation.method_attributes import attributes_by_base
from fedsim.simulation.tasks import LiveTask
from fedsim.strategy import Synchronous

_METHODS_AFTER_DRAW = ("schedule", "dispatch", "steps_of_round", "local_steps")


class OwnRounds(Account):
    """Checks each round before its tasks are sent, and so before they spend privacy."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        if isinstance(sim.strategy, Synchronous) and ending_override(sim.strategy, _METHODS_AFTER_DRAW):
            return cls()
        return None

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        strategy = cast(Synchronous, sim.strategy)
        round = strategy._fedsim_start_round(sim, {task.id: task.client for task in sim.open_tasks()})
        if round is None:
            return
        if round.has_new_rate and any(each.reads_rate for each in attributes_by_base(strategy).values()):
            sim.special_cases.add(RATE_AFTER_DRAW)
        if round.needed_updates > len(round.drawn):
            _check_planned_number(sim, round.needed_updates)
            sim.special_cases.add(LARGER_ROUND)
        accountant = sim.channel.accountant
        counts_on_draw = accountant is not None and accountant.sampling_rate is not None
        if counts_on_draw and not np.isin(round.clients, round.drawn).all():
            raise ConfigError(
                f"round.sampling=binomial: epsilon holds for a random cohort, but {type(strategy).__name__}.dispatch "
                "has chosen other clients; set round.sampling=fixed"
            )


def _check_planned_number(sim: AccountedRun, updates: int) -> None:
    """Reject a round with more updates than the noise of the run was planned for."""
    strategy = sim.strategy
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
