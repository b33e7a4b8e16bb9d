"""FedAvg in pfl's simulation as a rival, in one process and with the data on the device."""

from __future__ import annotations

import os
from itertools import chain
from typing import Any

import torch
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from torch import nn

from experiments.benchmarks.gpu.batches import Batches
from experiments.benchmarks.gpu.turns import Rounds, clock
from experiments.benchmarks.pfl_adapter import ROUNDS, Learner


class RoundEnds(TrainingProcessCallback):
    """Records the time at the end of each round."""

    def __init__(self, device: str) -> None:
        self.device = device
        self.times: list[float] = []

    def after_central_iteration(self, *_: Any, **__: Any) -> tuple[bool, Metrics]:
        """Read the clock, and let the training continue."""
        self.times.append(clock(self.device))
        return False, Metrics()


class PflRival:
    """Trains one epoch in each task. pfl does not shuffle a client's examples, which saves it some work."""

    def __init__(self, module: nn.Sequential, batches: Batches) -> None:
        os.environ["PFL_PYTORCH_DEVICE"] = batches.device
        self.module, self.device, self.batch = Learner(*module).to(batches.device), batches.device, batches.size
        self.examples = [[batches.inputs_at(rows), batches.labels[rows]] for rows in batches.rows]
        self.model = PyTorchModel(self.module, torch.optim.SGD, torch.optim.SGD(self.module.parameters(), lr=1.0))

    def seconds_for(self, rounds: Rounds) -> float:
        """Train these rounds, which must have equally many tasks, and return how long they took."""
        # pfl always evaluates in the first round of a run. So that round is an extra one, and is not timed.
        clients = iter([task.client for task in chain(rounds[0], *rounds)])
        users = FederatedDataset(lambda user: Dataset(self.examples[user], user_id=str(user)), lambda: next(clients))
        settings = NNAlgorithmParams(
            central_num_iterations=1 + len(rounds), evaluation_frequency=ROUNDS, train_cohort_size=len(rounds[0]),
            val_cohort_size=0,
        )  # fmt: skip
        local = NNTrainHyperParams(local_num_epochs=1, local_learning_rate=rounds[0][0].lr, local_batch_size=self.batch)
        backend, ends = SimulatedBackend(training_data=users, val_data=users), RoundEnds(self.device)
        FederatedAveraging().run(settings, backend, self.model, local, callbacks=[ends], send_metrics_to_platform=False)
        return ends.times[-1] - ends.times[0]
