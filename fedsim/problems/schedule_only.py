"""A problem without training, for simulations of the schedule alone."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_int
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.problems.base import Problem


class ScheduleOnly(Problem):
    """A problem without training, to study schedules: vectors are empty, but transfers take as long as for a model.

    Args:
        parameters: number of parameters of the model whose transfer is simulated, 4 bytes each.
        samples: number of training examples per client, which determines the number of local steps in an epoch.

    Raises:
        ConfigError: for arguments out of range.
    """

    trains = False

    def __init__(self, parameters: int = 100_000, samples: int = 60) -> None:
        self.parameters = check_int("parameters", parameters, minimum=1, maximum=10**12)
        self.samples_each = check_int("samples", samples, minimum=1, maximum=10**9)
        self.layout = Layout(("x",), ((0,),), torch.float32, declared_bytes=4 * self.parameters)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.clients = clients
        self.samples = np.full(clients, self.samples_each, dtype=np.int64)

    @override
    def unused_settings(self) -> dict[str, str]:
        local = ("lr", "momentum", "weight_decay", "clip", "prox", "keep_optimizer", "keep_model")
        keys = (*(f"local.{each}" for each in local), "optimizer", "schedule", "schedule.warmup", "aggregator")
        return dict.fromkeys(keys, "because this problem trains nothing")

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        return self.layout.zeros()

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}
