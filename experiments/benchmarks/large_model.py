"""Measures the memory and time of runs with ResNet-18, beside a plain loop. Each measurement has a new process.

``python -m experiments.benchmarks.large_model METHOD COHORT ROUNDS`` makes one measurement.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from pathlib import Path

import torch
from torch import Tensor, nn

import fedsim
from experiments.benchmarks.processes import in_new_process, peak_bytes
from experiments.benchmarks.tables import Report, markdown
from fedsim.data.partitions import Iid
from fedsim.optimizers import AdamW
from fedsim.problems.models import ResNet18Gn
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

CLIENTS, BATCH, SHAPE = 100, 4, (3, 8, 8)

ADAMW_STEPS = 5
"""Local steps of a task with AdamW. Other tasks have one."""

ROWS = (
    ("plain", 10, 2, "plain loop, cohort 10"),
    ("fedavg", 10, 2, "FedAvg, cohort 10"),
    ("fedavg", 40, 2, "FedAvg, cohort 40"),
    ("fedbuff", 10, 2, "FedBuff, cohort 10"),
    ("fedbuff", 40, 2, "FedBuff, cohort 40"),
    ("scaffold", CLIENTS, 1, "SCAFFOLD, 100 clients seen, budget of 1 GB, a checkpoint"),
    ("plain-adamw", 2, 5, "plain loop with AdamW"),
    ("adamw", 2, 5, "FedAvg with AdamW"),
)
"""Method, cohort, rounds and description of each measurement."""


def plain_loop(model: nn.Module, data: tuple[Tensor, Tensor], cohort: int, rounds: int, adamw: bool) -> None:
    """Run FedAvg as one would write it by hand: one module, and a running sum."""
    server = [each.detach().clone() for each in model.parameters()]
    for _ in range(rounds):
        total = [torch.zeros_like(each) for each in server]
        for client in range(cohort):
            for parameter, start in zip(model.parameters(), server, strict=True):
                parameter.data.copy_(start)
            optimizer = (torch.optim.AdamW if adamw else torch.optim.SGD)(model.parameters(), lr=0.001)
            inputs, labels = (each[client * BATCH :][:BATCH] for each in data)
            for _ in range(ADAMW_STEPS if adamw else 1):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(inputs), labels).backward()
                optimizer.step()
            for part, parameter in zip(total, model.parameters(), strict=True):
                part.add_(parameter.data, alpha=1 / cohort)
        server = total


def simulate(model: nn.Module, data: tuple[Tensor, Tensor], method: str, cohort: int, rounds: int) -> None:
    """Run a method with fedsim. SCAFFOLD writes a run directory, and a checkpoint in each round."""
    local = fedsim.LocalSGD(0.001, BATCH, steps=1)
    if method == "adamw":
        local = local.replace(steps=ADAMW_STEPS, optimizer=AdamW())
    strategy = {"fedbuff": FedBuff, "scaffold": Scaffold}.get(method, FedAvg)(local)
    problem = fedsim.Classification(fedsim.Dataset(*data, *(each[:BATCH] for each in data), 10), model, Iid())
    with tempfile.TemporaryDirectory() as folder:
        saved = method == "scaffold"
        fedsim.simulate(
            strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=CLIENTS, cohort=cohort, eval_every=0,
            out=Path(folder, "run") if saved else None,
            checkpoint=fedsim.CheckpointSchedule(None, cohort, client_gigabytes=1) if saved else None,
        )  # fmt: skip


def measure_once(method: str, cohort: int, rounds: int) -> dict[str, float]:
    """Return the processor seconds of a run, and the growth of the peak memory in bytes and in copies of the model."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    data = torch.randn(CLIENTS * BATCH, *SHAPE), torch.arange(CLIENTS * BATCH) % 10
    small = nn.Sequential(nn.Conv2d(3, 2, 8), nn.Flatten(), nn.Linear(2, 10))

    def run(model: nn.Module, cohort: int, rounds: int) -> None:
        if method.startswith("plain"):
            plain_loop(model, data, cohort, rounds, adamw=method == "plain-adamw")
        else:
            simulate(model, data, method, cohort, rounds)

    run(small, 2, 1)  # imports all libraries
    model = ResNet18Gn().build(SHAPE, 10)
    before, began = peak_bytes(), time.process_time()
    run(model, cohort, rounds)
    seconds, growth = time.process_time() - began, peak_bytes() - before
    return {"seconds": seconds, "bytes": growth, "copies": growth / sum(each.nbytes for each in model.parameters())}


def measure_large_model(report: Report) -> None:
    """Make all measurements, and add them to the report."""
    found, rows = {}, []
    for method, cohort, rounds, text in ROWS:
        found[method, cohort] = each = in_new_process(__name__, method, cohort, rounds)
        rows.append([text, f"{each['bytes'] / 1e6:,.0f}", f"{each['copies']:.1f}", f"{each['seconds']:.1f}"])
    report.add(
        f"## ResNet-18 (44.7 MB), images of 8 x 8, batches of {BATCH}",
        markdown(["", "growth of the peak, MB", "copies of the model", "processor seconds"], rows),
    )
    for method in ("fedavg", "fedbuff"):
        report.results[f"resnet {method}"] = max(found[method, cohort]["copies"] for cohort in (10, 40))
    report.results["resnet scaffold"] = found["scaffold", CLIENTS]["bytes"] / 1e9
    report.results["resnet adamw"] = found["adamw", 2]["seconds"] / found["plain-adamw", 2]["seconds"]


if __name__ == "__main__":
    print(json.dumps(measure_once(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))))
