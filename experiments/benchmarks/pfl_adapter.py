"""The contestant with pfl's simulation, in a single process.

``python -m experiments.benchmarks.pfl_adapter`` runs in an environment with ``pfl`` and torch, without
fedsim. Unlike the others, pfl does not shuffle the examples of a client.
"""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from pfl.aggregate.simulate import SimulatedBackend
from pfl.algorithm.base import NNAlgorithmParams
from pfl.algorithm.federated_averaging import FederatedAveraging
from pfl.algorithm.scaffold import SCAFFOLD, SCAFFOLDParams
from pfl.callback.base import TrainingProcessCallback
from pfl.data.dataset import Dataset
from pfl.data.federated_dataset import FederatedDataset
from pfl.data.sampling import get_user_sampler
from pfl.data.user_state import InMemoryUserStateStorage
from pfl.hyperparam import NNTrainHyperParams
from pfl.metrics import Metrics
from pfl.model.pytorch import PyTorchModel
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from experiments.benchmarks.commands import Commands
from experiments.benchmarks.plain import Tensors, build, optimizer_for
from experiments.benchmarks.workloads import Workload

ROUNDS = 10**9


class Learner(nn.Sequential):
    """The layers of a workload's module, with the two methods that pfl requires."""

    def loss(self, x: Tensor, y: Tensor) -> Tensor:
        """Return the mean cross-entropy over a batch."""
        return cross_entropy(self(x), y)

    def metrics(self, x: Tensor, y: Tensor) -> dict[str, Any]:
        """Return no metrics."""
        return {}


class RoundControl(TrainingProcessCallback):
    """Lets pfl train as many rounds as each command of the benchmark says.

    Args:
        commands: the commands.
        workload: the workload.
        module: the module with the current model.
    """

    def __init__(self, commands: Commands, workload: Workload, module: nn.Module) -> None:
        self.commands, self.workload, self.module = commands, workload, module
        self.rounds = self.remaining = commands.next_rounds(self.model)

    def model(self) -> NDArray[np.float32]:
        """Return the model as one vector ``[d]``."""
        with torch.no_grad():
            flat: NDArray[np.float32] = torch.cat([each.reshape(-1) for each in self.module.parameters()]).numpy()
        return flat

    def after_central_iteration(
        self, aggregate_metrics: Metrics, model: PyTorchModel, *, central_iteration: int
    ) -> tuple[bool, Metrics]:
        """After each round, answer the command if it is complete, and wait for the next one.

        Returns:
            Whether the training ends, and no metrics.
        """
        self.remaining -= 1
        if not self.remaining:
            self.commands.answer(tasks=self.rounds * self.workload.cohort)
            self.rounds = self.remaining = self.commands.next_rounds(self.model)
        return not self.remaining, Metrics()


def run(commands: Commands, tensors: Tensors, workload: Workload) -> None:
    """Train a workload for as many rounds as the commands say."""
    module = Learner(*build(workload).children())
    module.load_state_dict(tensors.initial)
    sampler = get_user_sampler("minimize_reuse", list(range(workload.clients)))
    users = FederatedDataset(lambda user: Dataset(list(tensors.examples_of(user)), user_id=str(user)), sampler)
    rounds = {
        "central_num_iterations": ROUNDS,
        "evaluation_frequency": ROUNDS,
        "train_cohort_size": workload.cohort,
        "val_cohort_size": 0,
    }
    algorithm, settings = FederatedAveraging(), NNAlgorithmParams(**rounds)
    if workload.method == "scaffold":
        algorithm = SCAFFOLD()
        settings = SCAFFOLDParams(
            **rounds,
            population=workload.clients,
            use_gradient_as_control_variate=False,
            user_state_storage=InMemoryUserStateStorage(),
        )
    algorithm.run(
        settings,
        SimulatedBackend(training_data=users, val_data=users),
        PyTorchModel(module, partial(optimizer_for, workload.method), torch.optim.SGD(module.parameters(), lr=1.0)),
        NNTrainHyperParams(
            local_num_epochs=workload.epochs, local_learning_rate=workload.lr, local_batch_size=workload.batch
        ),
        callbacks=[RoundControl(commands, workload, module)],
    )
    commands.answer()


def main() -> None:
    torch.set_num_threads(1)
    commands = Commands()
    for tensors_path, workload in commands.runs():
        run(commands, Tensors(tensors_path), workload)


if __name__ == "__main__":
    main()
