"""The two programs of ``tuned_comparison.py``: ``python tuned_programs.py script|study NORM ROUNDS FOLDER``.

Both compare FedAvg with a method of the user's own, which adds momentum at the server. Each method gets eight learning
rates on one seed, and its best one three further seeds. The script imports nothing of fedsim, and starts one process
for each core. The study stops hopeless runs early.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

RATES = [0.002 * 2**k for k in range(8)]
CLIENTS, COHORT, STEPS, BATCH, EVAL_EVERY, MOMENTUM, TUNING_SEED, SEEDS = 20, 5, 10, 32, 2, 0.5, 100, 3

NORMS = {"none": nn.Identity, "batch": nn.BatchNorm2d, "group": partial(nn.GroupNorm, 2)}


class NormalisedCnn(nn.Module):
    """Two convolutions for 28x28 images, each with one of the ``NORMS``, ReLU and pooling; then two linear layers."""

    def __init__(self, norm: str, channels: int = 8) -> None:
        super().__init__()
        self.conv1, self.norm1 = nn.Conv2d(1, channels, 5), NORMS[norm](channels)
        self.conv2, self.norm2 = nn.Conv2d(channels, 2 * channels, 5), NORMS[norm](2 * channels)
        self.hidden, self.head = nn.Linear(2 * channels * 4 * 4, 64), nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        x = functional.max_pool2d(functional.relu(self.norm1(self.conv1(x))), 2)
        x = functional.max_pool2d(functional.relu(self.norm2(self.conv2(x))), 2)
        return self.head(functional.relu(self.hidden(x.flatten(1))))


def _accuracy(net: nn.Module, x: Tensor, y: Tensor) -> float:
    with torch.no_grad():
        return float((torch.cat([net(each) for each in x.split(250)]).argmax(1) == y).float().mean())


def plain_run(norm: str, rounds: int, folder: Path, momentum: float, lr: float, seed: int) -> list[float]:
    """Return the mean accuracy over the last fifth of a run, on the validation set and on the test set."""
    torch.set_num_threads(1)
    torch.manual_seed(seed)
    x, y, test_x, test_y = torch.load(folder / "data.pt", mmap=True)
    held, rest = torch.randperm(len(y)).tensor_split([len(y) // 10])
    clients, net = rest.chunk(CLIENTS), NormalisedCnn(norm)
    model = parameters_to_vector(net.parameters()).detach()
    velocity, curve = torch.zeros_like(model), []
    for number in range(1, rounds + 1):
        velocity *= momentum
        for client in torch.randperm(CLIENTS)[:COHORT]:
            vector_to_parameters(model.clone(), net.train().parameters())
            optimizer = torch.optim.SGD(net.parameters(), lr)
            for rows in clients[client][torch.randint(len(clients[client]), (STEPS, BATCH))]:
                optimizer.zero_grad()
                functional.cross_entropy(net(x[rows]), y[rows]).backward()
                optimizer.step()
            velocity += (parameters_to_vector(net.parameters()).detach() - model) / COHORT
        model += velocity
        if number % EVAL_EVERY == 0:
            vector_to_parameters(model.clone(), net.eval().parameters())
            curve.append([_accuracy(net, x[held], y[held]), _accuracy(net, test_x, test_y)])
    return torch.tensor(curve[-max(1, len(curve) // 5) :]).mean(0).tolist()


def script(norm: str, rounds: int, folder: Path) -> None:
    """Tune and compare both methods by plain loops, and print the results."""
    run = partial(plain_run, norm, rounds, folder)
    with get_context("fork").Pool(len(os.sched_getaffinity(0))) as pool:
        grid = [(momentum, lr, TUNING_SEED) for momentum in (0.0, MOMENTUM) for lr in RATES]
        scores = dict(zip(grid, pool.starmap(run, grid, 1), strict=True))
        best = [
            max((each for each in grid if each[0] == momentum), key=scores.__getitem__) for momentum in (0, MOMENTUM)
        ]
        print(best, pool.starmap(run, [(momentum, lr, seed) for momentum, lr, _ in best for seed in range(SEEDS)], 1))


def study(norm: str, rounds: int, folder: Path) -> None:
    """Do the same with ``fedsim.compare``."""
    import fedsim
    from experiments.benchmarks.tuned_method import WithMomentum

    x, y, test_x, test_y = torch.load(folder / "data.pt")
    settings: dict[str, Any] = {
        "data": fedsim.Dataset(x, y, test_x, test_y, 10), "model": NormalisedCnn, "model.norm": norm,
        "partition": "iid", "clients": CLIENTS, "cohort": COHORT, "local.steps": STEPS, "local.batch_size": BATCH,
        "eval_every": EVAL_EVERY,
    }  # fmt: skip
    grid = {"local.lr": RATES}
    methods = {
        "FedAvg": {"strategy": "fedavg", "grid": grid},
        "Ours": {"strategy": WithMomentum, "strategy.momentum": MOMENTUM, "grid": grid},
    }
    plan = {"settings": settings, "budget": {"rounds": rounds}, "tuning": {"prune": True}, "methods": methods}
    print(fedsim.compare(plan | {"seeds": list(range(SEEDS))}, out=folder / "study", overwrite=True).chosen)


if __name__ == "__main__":
    {"script": script, "study": study}[sys.argv[1]](sys.argv[2], int(sys.argv[3]), Path(sys.argv[4]))
