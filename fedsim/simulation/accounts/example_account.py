"""The account of ``privacy=examples``. It retires clients whose budget is spent."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.communication.example_privacy import ExampleAccountant
from fedsim.core.event_queue import Phase
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.accounts.privacy_accounts import SPENT
from fedsim.simulation.state.live_tasks import ARRIVED, LiveTask
from fedsim.simulation.state.run_state import logger

_MAXIMUM_INSTANTS = 20_000
"""A strategy has so many instants to use the last updates after all clients have retired."""


class ExamplePrivacy(Account):
    """Privacy of single examples: reserves the private steps of tasks, and retires clients."""

    key = "examples"

    def __init__(self, accountant: ExampleAccountant) -> None:
        self._accountant = accountant
        self._retired_instants = 0
        """Number of instants since the last client has retired and ended its task."""

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        """Reserve the steps of tasks. A task gets no more steps than its client has left."""
        accountant = self._accountant
        for task in tasks:
            rule = sim.strategy.jobs[task.arguments.job]
            left = 0 if accountant.retired[task.client] else accountant.steps_left(task.client, rule.batch_size)
            if task.steps > left:
                if not left and sim.strategy.has_server:
                    name = type(sim.strategy).__name__
                    text = f"{name} gives tasks to retired clients, which make no steps; choose among fed.idle()"
                    sim.announce(text, "tasks of retired clients")
                task.steps = int(left)
                task.samples = rule.examples(np.array([task.steps]), sim.samples[[task.client]]).item()
            accountant.reserve(task.client, task.steps, rule.batch_size)
        accountant.review([task.client for task in tasks])

    @override
    def on_clock_advance(self, sim: AccountedRun) -> None:
        self._accountant.count_reserved()

    @override
    def on_run_end(self, sim: AccountedRun) -> None:
        for task in sim.open_tasks():
            if task.client in self._accountant.reserved and task.status != ARRIVED:  # it has had no time for a step
                task.steps = task.samples = 0

    @override
    def retired(self, sim: AccountedRun) -> NDArray[np.bool_]:
        return self._accountant.retired

    @override
    def stop_reason(self, sim: AccountedRun) -> str | None:
        if sim.in_flight or not self._accountant.is_spent:
            return None
        self._retired_instants += 1
        # A gossip step or a timer may still use the waiting updates. A buffer that is not full never will.
        may_use_updates = sim.has_events() and sim.waiting_clients()
        return None if may_use_updates and self._retired_instants <= _MAXIMUM_INSTANTS else SPENT

    @override
    def reason_if_stuck(self, sim: AccountedRun) -> str | None:
        retired = self._accountant.retired
        if not retired.any():
            return None
        logger.warning(
            "privacy: %d of %d clients have retired, and %s cannot go on with the others",
            retired.sum(), sim.clients, type(sim.strategy).__name__,
        )  # fmt: skip
        return SPENT

    @override
    def client_columns(self, sim: AccountedRun) -> Mapping[str, NDArray[Any]]:
        return self._accountant.columns()

    @override
    def snapshot(self) -> Any:
        return self._accountant.snapshot()

    @override
    def restore(self, sim: AccountedRun, snapshot: Any) -> None:
        if len(back := self._accountant.restore(snapshot)):  # by a larger privacy.budget
            sim.queue.add(sim.queue.now + 1, Phase.TIMER, ("revived", back))
            sim.stopped = None if sim.stopped == SPENT else sim.stopped
