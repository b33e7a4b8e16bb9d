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


class InitialStatistics(Account):
    """Compares the start models of tasks with ``initial``, the statistics ``[b]`` before the run."""

    def __init__(self, initial: Tensor) -> None:
        self._initial = initial
        self._published: set[int] = set()
        """Clients of which an update has been published since the start or the resume."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        if not sim.layout.statistics:
            return None
        return cls(sim.current[-sim.layout.statistics :].clone())

    @override
    def on_task_close(self, sim: AccountedRun, task: LiveTask, outcome: str) -> None:
        # An edge may still work with the first global model while its earlier updates are published.
        if outcome == "applied" and (task.version or not sim.strategy.works_at_edges):
            self._published.add(task.client)

    @override
    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        for task in tasks:
            if task.start_model is None or task.client not in self._published or sim.warnings[_KIND]:
                continue
            if not self._are_initial(task.start_model) or self._are_initial(sim.current):
                continue
            if "model" not in sim.strategy.jobs[task.arguments.job].payload_spec(sim.layout):
                sim.announce(
                    f"{type(sim.strategy).__name__}: client {task.client} starts from the initial BatchNorm statistics "
                    'again. A model that you update by reply["delta"] never learns them; give the strategy '
                    'local.replace(uploads="model"), and use reply["model"]',
                    _KIND,
                )

    def _are_initial(self, model: Tensor) -> bool:
        rounding = max(1e-5, 4 * torch.finfo(model.dtype).eps)  # a mean of equal numbers may differ from them
        return torch.allclose(model[-len(self._initial) :].cpu(), self._initial, rtol=rounding, atol=0)
