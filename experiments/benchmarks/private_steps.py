"""Measures DP-SGD on an MLP, beside a loop with Opacus.

``python -m experiments.benchmarks.private_steps ROUNDS`` runs both in one process with one thread. First both train
without noise and with every example in each step, and must reach the same model. Then the loop makes a round after each
round of fedsim, with noise and Poisson batches. The first of these rounds is not timed.
"""

from __future__ import annotations

import copy
import importlib.util
import json
import logging
import statistics
import sys
import time
import warnings
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import fedsim
from experiments.benchmarks.tables import Report, markdown
from experiments.benchmarks.whole_runs import _run
from fedsim.data.partitions import Natural
from fedsim.strategies.fedavg import FedAvg

CLIENTS, EXAMPLES, BATCH, STEPS, RATE, CLIP, NOISE = 4, 640, 32, 10, 0.1, 1.0, 1.1
ROUNDS = 7

AGREEMENT = 1e-3
"""The largest distance between the two models without noise, relative to their change."""


class OpacusLoop:
    """FedAvg with Opacus's module and optimizer. It draws batches from tensors, which is faster than a data loader."""

    def __init__(self, model: nn.Module, x: Tensor, y: Tensor, noise: float) -> None:
        from opacus import GradSampleModule
        from opacus.optimizers import DPOptimizer

        self.module = GradSampleModule(copy.deepcopy(model))
        self.clients = list(zip(x.chunk(CLIENTS), y.chunk(CLIENTS), strict=True))
        plain = torch.optim.SGD(self.module.parameters(), lr=RATE)
        self.optimizer = DPOptimizer(plain, noise_multiplier=noise, max_grad_norm=CLIP, expected_batch_size=BATCH)

    def round(self, steps: int) -> Tensor:
        """Make a round, and return the new model as a vector."""
        start, ends = parameters_to_vector(self.module.parameters()).detach(), []
        for x, y in self.clients:
            vector_to_parameters(start.clone(), self.module.parameters())
            for _ in range(steps):
                drawn = torch.rand(len(x)) < BATCH / len(x)
                self.optimizer.zero_grad()
                functional.cross_entropy(self.module(x[drawn]), y[drawn]).backward()
                self.optimizer.step()
            ends.append(parameters_to_vector(self.module.parameters()).detach())
        mean = torch.stack(ends).mean(dim=0)
        vector_to_parameters(mean.clone(), self.module.parameters())
        return mean


def _ours(
    model: nn.Module, x: Tensor, y: Tensor, noise: float, steps: int, rounds: int, observer: Any = None
) -> Tensor:
    data = fedsim.Dataset(x, y, x[:2], y[:2], 10, train_ids=torch.arange(len(x)) * CLIENTS // len(x))
    run = fedsim.simulate(
        FedAvg(fedsim.LocalSGD(lr=RATE, batch_size=BATCH, steps=steps)),
        fedsim.Classification(data, model, Natural(), validation=0),
        privacy=fedsim.ExampleNoise(clip=CLIP, noise_multiplier=noise),
        stop=fedsim.Stop(rounds=rounds), clients=CLIENTS, cohort=CLIENTS, eval_every=0, observer=observer,
    )  # fmt: skip
    return parameters_to_vector(run.model[name] for name in model.state_dict())


def measure(rounds: int) -> dict[str, float]:
    """Return the models' ``difference``; of ``rounds`` timed rounds the median ``speed``, and the ``loop``'s seconds.

    Raises:
        RuntimeError: if the models differ by more than ``AGREEMENT``.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(784, 200), nn.ReLU(), nn.Linear(200, 10))
    x, y = torch.randn(CLIENTS * EXAMPLES, 784), torch.randint(10, (CLIENTS * EXAMPLES,))
    few = x[: CLIENTS * BATCH], y[: CLIENTS * BATCH]
    wanted, start = OpacusLoop(model, *few, 0.0).round(2), parameters_to_vector(model.parameters()).detach()
    difference = float((_ours(model, *few, 0.0, 2, 1) - wanted).norm() / (start - wanted).norm())
    if not difference <= AGREEMENT:
        raise RuntimeError(f"DP-SGD without noise: the models differ by {difference:.2g} of their change")
    if not rounds:
        return {"difference": difference}
    loop, began = OpacusLoop(model, x, y, NOISE), time.process_time()
    times: list[tuple[float, float]] = []

    def after_instant(sim: Any) -> None:
        nonlocal began
        if sim.round > len(times):
            middle = time.process_time()
            loop.round(STEPS)
            times.append((time.process_time() - middle, middle - began))
            began = time.process_time()

    _ours(model, x, y, NOISE, STEPS, rounds + 1, after_instant)
    speed = statistics.median(theirs / ours for theirs, ours in times[1:])
    return {"difference": difference, "speed": speed, "loop": statistics.median(theirs for theirs, _ in times[1:])}


def _quietly(rounds: int) -> dict[str, float]:
    """Return :func:`measure`, without the warnings of both contestants."""
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings(action="ignore"):
            return measure(rounds)
    finally:
        logging.disable(logging.NOTSET)


def measure_private_steps(report: Report, short: bool) -> None:
    """Measure in a new process, and add the table to the report. The short form only compares the models, here."""
    heading = "## DP-SGD: speed per core, relative to a loop with Opacus"
    if importlib.util.find_spec("opacus") is None:
        report.add(heading, "Not measured: Opacus is not installed.")
        return
    command = [sys.executable, "-m", "experiments.benchmarks.private_steps", str(ROUNDS)]
    numbers = _quietly(0) if short else json.loads(_run(command).stdout.splitlines()[-1])
    what = f"private: MLP 784-200-10, {CLIENTS} clients, expected batch {BATCH}, {STEPS} steps"
    times = ["", ""] if short else [f"{1000 * numbers['loop']:.0f}", f"{numbers['speed']:.2f}"]
    heads = ["", "models agree to", "loop, CPU ms / round", "fedsim inline"]
    report.add(heading, markdown(heads, [[what, f"{numbers['difference']:.0e}", *times]]))
    report.results |= {} if short else {"private": numbers["speed"]}


if __name__ == "__main__":
    torch.set_num_threads(1)
    print(json.dumps(_quietly(int(sys.argv[1]))))
