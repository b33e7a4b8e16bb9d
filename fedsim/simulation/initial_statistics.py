"""Warns of a strategy whose own models never learn their running statistics, such as those of BatchNorm."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Self

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.simulation.accounts import Account, AccountedRun
from fedsim.simulation.tasks import LiveTask

_KIND = "models with the initial statistics"

_SAMPLED = 256
"""The number of values by which start models are told apart. A copy for each client would take too much memory."""


class InitialStatistics(Account):
    """Looks for a client whose start model changes, but keeps the statistics of the ``initial`` model ``[d]``."""

    def __init__(self, initial: Tensor, statistics: int) -> None:
        self._initial = initial[-statistics:].clone()
        parameters = len(initial) - statistics
        count = min(parameters, _SAMPLED)
        self._places = torch.arange(count) * parameters // max(count, 1)
        self._untrained = initial[self._places]
        self._first: dict[int, Tensor] = {}
        """By client, the sampled values of its first own start model with the initial statistics."""
        self._published: set[int] = set()
        """Clients of which an update has been published since the start or the resume."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        if not sim.layout.statistics:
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
            if task.start_model is None or sim.warnings[_KIND] or not self._are_initial(task.start_model):
                continue
            # A model that is only old, or a pruned or rounded copy of it, has had no update to learn from.
            values = task.start_model.detach()[self._places].cpu()
            first = self._first.setdefault(task.client, values)
            if _are_close(values, first) or _are_close(values, self._untrained):
                continue
            if task.client not in self._published or self._are_initial(sim.current):
                continue
            if "model" not in sim.strategy.jobs[task.arguments.job].payload_spec(sim.layout):
                sim.announce(
                    f"{type(sim.strategy).__name__}: client {task.client} starts from the initial BatchNorm statistics "
                    'again. A model that you update by reply["delta"] never learns them; give the strategy '
                    'local.replace(uploads="model"), and use reply["model"]',
                    _KIND,
                )

    def _are_initial(self, model: Tensor) -> bool:
        return _are_close(model[-len(self._initial) :].cpu(), self._initial)


def _are_close(one: Tensor, other: Tensor) -> bool:
    rounding = max(1e-5, 4 * torch.finfo(one.dtype).eps)  # a mean of equal numbers may differ from them
    return torch.allclose(one, other, rtol=rounding, atol=0)
