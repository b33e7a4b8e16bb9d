"""Measures the local steps of the study ``cifar10``, with weight decay and clipping, beside a loop with torch.optim.

``python -m experiments.benchmarks.clipped_steps METHOD KERNEL`` makes one measurement.
"""

from __future__ import annotations

import copy
import json
import statistics
import sys
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

import fedsim
from experiments.benchmarks.processes import in_new_process
from experiments.benchmarks.tables import Report, markdown
from fedsim.data.partitions import Iid
from fedsim.pool.inline import InlinePool
from fedsim.problems.models import ResNet18Gn
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.scaffold_m import ScaffoldMomentum

SHAPE, BATCH, STEPS, TIMED_ROUNDS = (3, 32, 32), 50, 20, 3
LR, DECAY, CLIP, BETA, PENALTY, ASCENT = 0.0001, 0.001, 10, 0.1, 0.1, 0.05

AGREEMENT = 0.2
"""The share of their change by which the models may differ. In a deep network, rounding grows from step to step."""

LOCAL: dict[str, Any] = {"lr": LR, "batch_size": BATCH, "steps": STEPS, "weight_decay": DECAY, "clip": CLIP}
METHODS: dict[str, Callable[[], fedsim.Strategy]] = {
    "FedAvg": lambda: FedAvg(fedsim.LocalSGD(**LOCAL)),
    "FedSAM": lambda: FedAvg(fedsim.SAM(**LOCAL, rho=ASCENT)),
    "SCAFFOLD-M": lambda: ScaffoldMomentum(fedsim.LocalSGD(**LOCAL), beta=BETA),
    "FedADMM": lambda: FedADMM(fedsim.LocalSGD(**LOCAL), rho=PENALTY),
}


def plain_round(method: str, model: nn.Module, inputs: Tensor, labels: Tensor) -> None:
    """Make the first round of a single client. Its control variates and duals are zero, but are computed with."""
    parameters = list(model.parameters())
    weights = [each.data for each in parameters]
    start = [each.clone() for each in weights]
    kept = weights if method in ("SCAFFOLD-M", "FedADMM") else []
    state, message, total = ([torch.zeros_like(each) for each in kept] for _ in range(3))
    optimizer = torch.optim.SGD(parameters, lr=LR, weight_decay=0 if method == "SCAFFOLD-M" else DECAY)

    def gradients() -> list[Any]:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        return [each.grad for each in parameters]

    for _ in range(STEPS):
        found = gradients()
        if method == "FedSAM":
            length = ASCENT / nn.utils.get_total_norm(found).item()
            torch._foreach_add_(weights, found, alpha=length)
            gradients()
            torch._foreach_sub_(weights, found, alpha=length)
        elif method == "SCAFFOLD-M":
            for at, gradient in enumerate(found):  # a CPU is fastest tensor by tensor, within its cache
                gradient.add_(weights[at], alpha=DECAY)
                total[at].add_(gradient)
                gradient.sub_(state[at]).mul_(BETA).add_(message[at])
        elif method == "FedADMM":
            torch._foreach_add_(found, state)
        nn.utils.clip_grad_norm_(parameters, CLIP)
        if method == "FedADMM":
            for gradient, x, before in zip(found, weights, start, strict=True):
                gradient.add_(x - before, alpha=PENALTY)
        optimizer.step()
    for x, before in zip(weights, start, strict=True):  # the server's step
        x.sub_(before).mul_(2 if method == "FedADMM" else 1).add_(before)


def measure_once(method: str, kernel: str, model: nn.Module) -> dict[str, float]:
    """Return the models' ``difference`` after one round, and of later rounds the ``speed`` and the ``loop``'s time."""
    inputs, labels, plain = torch.randn(BATCH, *SHAPE), torch.arange(BATCH) % 10, copy.deepcopy(model)
    times: list[tuple[float, float]] = []
    found, began = {}, 0.0

    def after_instant(sim: Any) -> None:
        nonlocal began
        if sim.round == len(times):
            return
        ours, began = time.process_time() - began, time.process_time()
        plain_round(method, plain, inputs, labels)
        times.append((time.process_time() - began, ours))
        if len(times) == 1:
            first, wanted = (nn.utils.parameters_to_vector(x.parameters()).detach().double() for x in (model, plain))
            found["difference"] = float((sim.model - wanted).norm() / (first - wanted).norm())
        began = time.process_time()

    data = fedsim.Dataset(inputs, labels, inputs[:2], labels[:2], 10)
    pool = InlinePool(kernel=kernel)
    fedsim.simulate(
        METHODS[method](), fedsim.Classification(data, model, Iid(), validation=0), pool=pool,
        stop=fedsim.Stop(rounds=TIMED_ROUNDS + 1), clients=1, cohort=1, eval_every=0, observer=after_instant,
    )  # fmt: skip
    found["speed"] = statistics.median(loop / ours for loop, ours in times[1:])
    return found | {"loop": statistics.median(loop for loop, _ in times[1:])}


def measure_clipped_steps(report: Report) -> None:
    """Measure each method in a new process, and add a table to the report.

    Raises:
        RuntimeError: if the loop and fedsim train different models.
    """
    rows = []
    for method in METHODS:
        found = in_new_process(__name__, method, "auto")
        if not found["difference"] <= AGREEMENT:
            raise RuntimeError(f"{method}: the models differ by {found['difference']:.2g} of their change")
        report.results[f"{method} clipped"] = found["speed"]
        step = 1000 * found["loop"] / STEPS
        rows.append([method, f"{found['difference']:.0e}", f"{step:.0f}", f"{found['speed']:.2f}"])
    report.add(
        "## Steps of the CIFAR-10 study: speed per core, relative to a loop with torch.optim",
        markdown(["", "models agree to", "loop, CPU ms / step", "fedsim inline"], rows),
    )


if __name__ == "__main__":
    torch.manual_seed(0)
    resnet = ResNet18Gn(stem="torchvision").build(SHAPE, 10)
    print(json.dumps(measure_once(sys.argv[1], sys.argv[2], resnet)))
