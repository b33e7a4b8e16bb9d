"""Measures an LSTM on long windows, whose vanishing gradients reach the subnormal numbers."""

from __future__ import annotations

import copy
import json
import statistics
import time

import torch
from torch import Tensor, nn

import fedsim
from experiments.benchmarks.processes import in_new_process
from experiments.benchmarks.tables import Report, markdown
from fedsim.core.process.settings import flushing_denormals
from fedsim.data.partitions import Iid
from fedsim.strategies.fedavg import FedAvg

LENGTH, BATCH, STEPS, REPEATS, LR = 200, 32, 30, 5, 0.1


class LongLstm(nn.Module):
    """Classifies a window of six signals by its last state."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm, self.head = nn.LSTM(6, 64, batch_first=True), nn.Linear(64, 7)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits of windows ``[n, length, 6]``."""
        logits: Tensor = self.head(self.lstm(x)[0][:, -1])
        return logits


def by_loop(start: nn.Module, inputs: Tensor, labels: Tensor) -> float:
    """Return the CPU seconds of the steps in a plain loop."""
    model = copy.deepcopy(start)
    optimizer, began = torch.optim.SGD(model.parameters(), LR), time.process_time()
    for _ in range(STEPS):
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
    return time.process_time() - began


def by_fedsim(start: nn.Module, inputs: Tensor, labels: Tensor) -> float:
    """Return the CPU seconds of the same steps, as the only task of a run."""
    times: list[float] = []
    problem = fedsim.Classification(fedsim.Dataset(inputs, labels, inputs, labels, 7), start, Iid(), validation=0)
    fedsim.simulate(
        FedAvg(fedsim.LocalSGD(lr=LR, batch_size=BATCH, steps=STEPS)), problem, stop=fedsim.Stop(rounds=1), clients=1,
        cohort=1, eval_every=0, observer=lambda _: times.append(time.process_time()),
    )  # fmt: skip
    return times[-1] - times[0]


def measure_once() -> dict[str, float]:
    """Return the median CPU milliseconds of a step for each contestant; they take turns."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    given = LongLstm(), torch.randn(BATCH, LENGTH, 6), torch.arange(BATCH) % 7
    contestants = {"loop": by_loop, "flushing loop": flushing_denormals()(by_loop), "fedsim inline": by_fedsim}
    turns = [{name: train(*given) for name, train in contestants.items()} for _ in range(REPEATS)]
    return {name: 1000 * statistics.median(each[name] for each in turns) / STEPS for name in contestants}


def measure_subnormals(report: Report) -> None:
    """Measure in a new process, and add a table to the report."""
    found = in_new_process(__name__)
    report.results["subnormals"] = found["fedsim inline"] / found["flushing loop"]
    row = [f"an LSTM, windows of {LENGTH}, batch {BATCH}", *(f"{each:.1f}" for each in found.values())]
    report.add("## Subnormal numbers: CPU ms per step", markdown(["", *found], [row]))


if __name__ == "__main__":
    print(json.dumps(measure_once()))
