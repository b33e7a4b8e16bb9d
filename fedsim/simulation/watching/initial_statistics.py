"""Stops a strategy whose own models never learn their running statistics, such as those of BatchNorm."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Self

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.strategy import Strategy

_SAMPLED = 256
"""The number of values by which models are told apart. A copy for each client would take too much memory."""


class InitialStatistics(Account):
    """Looks for a start model or an evaluated model that changes, but keeps the statistics of ``initial [d]``."""

    def __init__(self, initial: Tensor, statistics: int) -> None:
        self._initial = initial[-statistics:].clone()
        parameters = len(initial) - statistics
        count = min(parameters, _SAMPLED)
        self._places = torch.arange(count) * parameters // max(count, 1)
        self._untrained = initial[self._places]
        self._first: dict[str, Tensor] = {}
        """By the description of a model, its sampled values when it first had the initial statistics."""
        self._published: set[int] = set()
        """Clients of which an update has been published since the start or the resume."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        rules = sim.strategy.jobs.values()
        if not sim.layout.statistics or all("model" in rule.payload_spec(sim.layout) for rule in rules):
            return None
        return cls(sim.current, sim.layout.statistics)

    @override
    def on_task_close(self, sim: AccountedRun, task: LiveTask, outcome: str) -> None:
        # An edge may still work with the first global model while its earlier updates are published.
        if outcome == "applied" and (task.version or not sim.strategy.works_at_edges):
            self._published.add(task.client)

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        for task in tasks:
            if task.start_model is not None:
                self._check(sim, f"the start model of client {task.client}", task.start_model, task.client)

    @override
    def on_evaluation(self, sim: AccountedRun, views: Mapping[str, Tensor]) -> None:
        for name, view in views.items():
            for row, model in enumerate(view.reshape(-1, sim.layout.size)):
                self._check(sim, f"model {row} of the view '{name}'", model)
        if sim.version and sim.problem.client_parts and sim.strategy.redefines(Strategy, "own_models"):
            for client, model in sim.strategy.own_models(sim).items():
                self._check(sim, f"the own model of client {client}", model)

    def _check(self, sim: AccountedRun, description: str, model: Tensor, client: int | None = None) -> None:
        if not self._are_initial(model):
            return
        # A model that is only old, or a pruned or rounded copy of it, has had no update to learn from.
        values = model.detach()[self._places].cpu()
        first = self._first.setdefault(description, values)
        if _are_close(values, first) or _are_close(values, self._untrained) or self._are_initial(sim.current):
            return
        if client is None or client in self._published:
            raise ConfigError(
                f"{type(sim.strategy).__name__}: {description} changes, but keeps the initial BatchNorm statistics, "
                'which reply["delta"] lacks; give the strategy local.replace(uploads="model") and use reply["model"], '
                "or take GroupNorm"
            )

    def _are_initial(self, model: Tensor) -> bool:
        return _are_close(model[-len(self._initial) :].cpu(), self._initial)


def _are_close(one: Tensor, other: Tensor) -> bool:
    rounding = max(1e-5, 4 * torch.finfo(one.dtype).eps)  # a mean of equal numbers may differ from them
    return torch.allclose(one, other, rtol=rounding, atol=0)
