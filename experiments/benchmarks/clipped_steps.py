"""Measures the local steps of the study ``cifar10``, with weight decay and clipping, beside a loop with torch.optim.

``python -m experiments.benchmarks.clipped_steps METHOD KERNEL [DEVICE]`` makes one measurement.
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
from fedsim.core.tensors.gpu import reproducible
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
    # A CPU is fastest tensor by tensor, within its cache, and a GPU with one call for all tensors.
    parts = [slice(at, at + 1) for at in range(len(weights))] if inputs.is_cpu else [slice(None)]

    def gradients() -> list[Any]:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        return [each.grad for each in parameters]

    for _ in range(STEPS):
        found = gradients()
        if method == "FedSAM":
            norm, length = nn.utils.get_total_norm(found), ASCENT
            if norm.is_cpu:
                length /= norm.item()
            else:  # reading the norm would wait for the GPU
                torch._foreach_div_(found, norm)
            torch._foreach_add_(weights, found, alpha=length)
            gradients()
            torch._foreach_sub_(weights, found, alpha=length)
        elif method == "SCAFFOLD-M":
            for part in parts:
                torch._foreach_add_(found[part], weights[part], alpha=DECAY)
                torch._foreach_add_(total[part], found[part])
                torch._foreach_sub_(found[part], state[part])
                torch._foreach_mul_(found[part], BETA)
                torch._foreach_add_(found[part], message[part])
        elif method == "FedADMM":
            torch._foreach_add_(found, state)
        nn.utils.clip_grad_norm_(parameters, CLIP)
        if method == "FedADMM":
            for part in parts:
                torch._foreach_add_(found[part], torch._foreach_sub(weights[part], start[part]), alpha=PENALTY)
        optimizer.step()
    for x, before in zip(weights, start, strict=True):  # the server's step
        x.sub_(before).mul_(2 if method == "FedADMM" else 1).add_(before)


def clock(device: str) -> float:
    """Return the CPU seconds of this process; for a GPU, the real time at which it has finished its queued work."""
    if device == "cpu":
        return time.process_time()
    torch.cuda.synchronize(device)
    return time.perf_counter()


def measure_once(method: str, kernel: str, model: nn.Module, device: str = "cpu") -> dict[str, float]:
    """Return the models' ``difference`` after one round, and of later rounds the ``speed`` and the ``loop``'s time."""
    inputs, labels, plain = torch.randn(BATCH, *SHAPE), torch.arange(BATCH) % 10, copy.deepcopy(model).to(device)
    augment = None
    if device != "cpu":
        # With augmentation, as in the study, a GPU trains clients one by one. A flip does not change these images.
        inputs, augment = (inputs + inputs.flip(-1)) / 2, ("flip",)
    batch = inputs.to(device), labels.to(device)
    times: list[tuple[float, float]] = []
    found, began = {}, 0.0

    def after_instant(sim: Any) -> None:
        nonlocal began
        if sim.round == len(times):
            return
        ours, began = clock(device) - began, clock(device)
        with reproducible(torch.device(device)):
            plain_round(method, plain, *batch)
        times.append((clock(device) - began, ours))
        if len(times) == 1:
            first, wanted = (nn.utils.parameters_to_vector(x.parameters()).detach().double() for x in (model, plain))
            wanted = wanted.cpu()
            found["difference"] = float((sim.model - wanted).norm() / (first - wanted).norm())
        began = clock(device)

    data = fedsim.Dataset(inputs, labels, inputs[:2], labels[:2], 10, augment=augment)
    pool = InlinePool(device=device, kernel=kernel)
    fedsim.simulate(
        METHODS[method](), fedsim.Classification(data, model, Iid(), validation=0), pool=pool,
        stop=fedsim.Stop(rounds=TIMED_ROUNDS + 1), clients=1, cohort=1, eval_every=0, observer=after_instant,
    )  # fmt: skip
    found["speed"] = statistics.median(loop / ours for loop, ours in times[1:])
    return found | {"loop": statistics.median(loop for loop, _ in times[1:])}


def measure_clipped_steps(report: Report, device: str = "cpu") -> None:
    """Measure each method in a new process, and add a table to the report.

    Raises:
        RuntimeError: if the loop and fedsim train different models.
    """
    rows = []
    for method in METHODS:
        found = in_new_process(__name__, method, "auto", device)
        if not found["difference"] <= AGREEMENT:
            raise RuntimeError(f"{method}: the models differ by {found['difference']:.2g} of their change")
        report.results[f"{method} clipped"] = found["speed"]
        step = 1000 * found["loop"] / STEPS
        rows.append([method, f"{found['difference']:.0e}", f"{step:.0f}", f"{found['speed']:.2f}"])
    speed, unit = ("speed per core", "CPU ms") if device == "cpu" else (f"speed on {device}", "ms")
    report.add(
        f"## Steps of the CIFAR-10 study: {speed}, relative to a loop with torch.optim",
        markdown(["", "models agree to", f"loop, {unit} / step", "fedsim inline"], rows),
    )


if __name__ == "__main__":
    torch.manual_seed(0)
    resnet = ResNet18Gn(stem="torchvision").build(SHAPE, 10)
    print(json.dumps(measure_once(sys.argv[1], sys.argv[2], resnet, *sys.argv[3:])))
