"""Measures the speed per core for models as people write them, beside a plain loop with ``torch.optim``.

``python -m experiments.benchmarks.own_models long|short NAME...`` measures some rows in one process with one thread.
The loop makes a round after each round of fedsim. Each client has one batch and nothing is random, so both must reach
the same model, which is checked after the first round. This round is not timed.
"""

from __future__ import annotations

import copy
import json
import math
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from experiments.benchmarks.tables import Report, markdown
from experiments.benchmarks.tuned_programs import NormalisedCnn
from experiments.benchmarks.whole_runs import _run
from fedsim.data.partitions import Natural
from fedsim.problems.models import CharLstm, ResNet18Gn, Transformer
from fedsim.simulation.selection import Selection
from fedsim.strategies.fedavg import FedAvg

AGREEMENT = 0.02
"""Largest distance between the two models, as a share of their change in a round. Rounding may switch a ReLU."""

CLASSES, CHARACTERS = 10, 71


class SmallCnn(nn.Module):
    """The CNN of PyTorch's tutorial for CIFAR-10."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1, self.conv2, self.pool = nn.Conv2d(3, 6, 5), nn.Conv2d(6, 16, 5), nn.MaxPool2d(2, 2)
        self.fc1, self.fc2, self.fc3 = nn.Linear(400, 120), nn.Linear(120, 84), nn.Linear(84, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        x = self.pool(functional.relu(self.conv1(x)))
        x = self.pool(functional.relu(self.conv2(x)))
        x = functional.relu(self.fc1(x.reshape(-1, 16 * 5 * 5)))
        return self.fc3(functional.relu(self.fc2(x)))


class SmallMlp(nn.Module):
    """The MLP 784-200-10."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden, self.head = nn.Linear(784, 200), nn.Linear(200, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        return self.head(functional.relu(self.hidden(torch.flatten(x, 1))))


def resnet(stem: str = "cifar") -> Any:
    """Return ResNet-18 with GroupNorm."""
    return ResNet18Gn(stem=stem).build((3, 32, 32), CLASSES)


def resnet_with_batch_norm() -> nn.Module:
    """Return ResNet-18 with BatchNorm."""
    model = resnet()
    for name, part in list(model.named_modules()):
        if isinstance(part, nn.GroupNorm):
            model.set_submodule(name, nn.BatchNorm2d(part.num_channels))
    return model


def vgg() -> nn.Module:
    """Return VGG-11 with BatchNorm, for images of 32x32 pixels or fewer."""
    layers: list[nn.Module] = []
    inputs = 3
    for stage in ((64,), (128,), (256, 256), (512, 512), (512, 512)):
        for width in stage:
            layers += [nn.Conv2d(inputs, width, 3, padding=1), nn.BatchNorm2d(width), nn.ReLU(inplace=True)]
            inputs = width
        layers.append(nn.MaxPool2d(2, ceil_mode=True))
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(512, CLASSES))


def frozen_resnet() -> nn.Module:
    """Return ResNet-18 of which only the last layer is trained."""
    model = resnet()
    return nn.Sequential(model[:-1].requires_grad_(False), model[-1])


@dataclass(frozen=True)
class Row:
    """A workload. Each client has one batch, so a step is a pass over its data.

    Attributes:
        what: description for the table.
        make: returns the model.
        shape: of an example; examples with one dimension are texts.
        batch, cohort, steps: examples of a client, clients of a round, and steps of a task.
        rounds: timed rounds.
        momentum: whether SGD has momentum and weight decay.
        every: whether each position of a text has a label.
        both_formats: whether the loop is also timed with the channels last.
        channels_last: fedsim's setting.
        lr: the learning rate. In a deep network, a low one keeps rounding errors from growing.
    """

    what: str
    make: Callable[[], nn.Module]
    shape: tuple[int, ...]
    batch: int
    cohort: int
    steps: int
    rounds: int
    momentum: bool = False
    every: bool = False
    both_formats: bool = False
    channels_last: bool = False
    lr: float = 0.01

    def shortened(self) -> Row:
        """Return the row for the short form, which only compares the models."""
        is_resnet = self.cohort == 1
        return replace(self, shape=(3, 16, 16) if is_resnet else self.shape, batch=4, steps=2, rounds=0)


_WIDE = Row("ResNet-18 with GroupNorm", resnet, (3, 32, 32), 32, 1, 2, 5, both_formats=True, lr=1e-5)

ROWS = {
    "own_cnn": Row("a small CNN as a class", SmallCnn, (3, 32, 32), 32, 4, 10, 15, momentum=True),
    "own_mlp": Row("an MLP as a class", SmallMlp, (1, 28, 28), 10, 10, 30, 15),
    "resnet_gn": _WIDE,
    "resnet_bn": replace(_WIDE, what="ResNet-18 with BatchNorm", make=resnet_with_batch_norm, momentum=True),
    "resnet_7x7": replace(_WIDE, what="`resnet_gn` with a 7x7 stem", make=partial(resnet, "torchvision"), steps=5),
    "vgg": replace(_WIDE, what="VGG-11 with BatchNorm", make=vgg, steps=3, channels_last=True),
    "frozen": Row("a head on a frozen ResNet-18", frozen_resnet, (3, 32, 32), 16, 1, 5, 3),
    "lstm": Row("an LSTM", lambda: CharLstm().build((80,), CHARACTERS), (80,), 10, 2, 4, 3),
    "transformer": Row(
        "a transformer", lambda: Transformer(every=True).build((80,), CHARACTERS), (80,), 32, 2, 4, 3, every=True
    ),
    "cnn_bn": Row("a small CNN with BatchNorm", partial(NormalisedCnn, "batch"), (1, 28, 28), 32, 4, 10, 15),
    "cnn_gn": Row("a small CNN with GroupNorm", partial(NormalisedCnn, "group"), (1, 28, 28), 32, 4, 10, 15),
    "wide_bn": Row("`cnn_bn` with 32 and 64 channels", partial(NormalisedCnn, "batch", 32), (1, 28, 28), 32, 4, 10, 7),
    "wide_gn": Row("`cnn_gn` with 32 and 64 channels", partial(NormalisedCnn, "group", 32), (1, 28, 28), 32, 4, 10, 7),
}


class InTurn(Selection):
    """Each client trains once, so that fedsim has kept nothing about its examples from an earlier round."""

    def choose(self, sim: Any, idle: Any, k: int) -> Any:
        """Return the next ``k`` clients."""
        return idle[sim.round * k :][:k]


def plain_round(model: nn.Module, batches: Sequence[tuple[Tensor, Tensor]], steps: int, settings: Any) -> None:
    """Make one round of FedAvg with a client for each batch, and leave the new model in the module."""
    trained = [each for each in model.parameters() if each.requires_grad]
    state = [each.data for each in (*trained, *(each for each in model.buffers() if each.is_floating_point()))]
    start, total = [each.clone() for each in state], [torch.zeros_like(each) for each in state]
    for inputs, labels in batches:
        torch._foreach_copy_(state, start)
        optimizer = torch.optim.SGD(trained, **settings)
        for _ in range(steps):
            optimizer.zero_grad()
            functional.cross_entropy(model(inputs).flatten(0, -2), labels.flatten()).backward()
            optimizer.step()
        torch._foreach_add_(total, state, alpha=1 / len(batches))
    torch._foreach_copy_(state, total)


def measure(row: Row) -> dict[str, float]:
    """Return the models' ``difference``; of timed rounds the median ``speed``, and CPU seconds of the ``loop``.

    Raises:
        RuntimeError: if the models differ by more than ``AGREEMENT``.
    """
    torch.manual_seed(0)
    model, clients = row.make(), row.cohort * (row.rounds + 2)
    size, is_text = (clients * row.batch, *row.shape), len(row.shape) == 1
    classes, targets = CHARACTERS if is_text else CLASSES, "sequence" if row.every else "classes"
    x, y = torch.randint(classes, size) if is_text else torch.randn(size), torch.randint(classes, size[: 1 + row.every])
    data = fedsim.Dataset(x, y, x[:2], y[:2], classes, train_ids=torch.arange(len(x)) // row.batch, targets=targets)
    problem = fedsim.Classification(
        data, model, Natural(), targets=targets, validation=0, channels_last=row.channels_last
    )
    settings = {"lr": row.lr} | ({"momentum": 0.9, "weight_decay": 5e-4} if row.momentum else {})
    plain = copy.deepcopy(model)
    plain_last = copy.deepcopy(model).to(memory_format=torch.channels_last)  # type: ignore[call-overload]
    speeds_last: list[float] = []
    times: list[tuple[float, float]] = []
    found, began = {}, time.process_time()

    def after_instant(sim: Any) -> None:
        nonlocal began
        if sim.round == len(times):
            return
        ours = time.process_time() - began
        rows = map(problem.rows, range(len(times) * row.cohort, sim.round * row.cohort))
        batches, began = [(x[each], y[each]) for each in rows], time.process_time()
        plain_round(plain, batches, row.steps, settings)
        times.append((time.process_time() - began, ours))
        if row.both_formats and row.rounds:
            began = time.process_time()
            plain_round(plain_last, batches, row.steps, settings)
            speeds_last.append(times[-1][0] / (time.process_time() - began))
        if len(times) == 1:
            found["difference"] = _difference(model, problem.state_dict(sim.model), plain.state_dict())
        if len(times) > row.rounds or not found["difference"] <= AGREEMENT:
            raise _EnoughError  # the end of a run would evaluate the model
        began = time.process_time()

    strategy = FedAvg(fedsim.LocalSGD(batch_size=row.batch, steps=row.steps, **settings))
    try:
        fedsim.simulate(
            strategy, problem, stop=fedsim.Stop(rounds=row.rounds + 2), clients=clients, cohort=row.cohort,
            selection=InTurn(), eval_every=0, observer=after_instant,
        )  # fmt: skip
    except _EnoughError:
        if not found["difference"] <= AGREEMENT:
            raise RuntimeError(f"{row.what}: the models differ by {found['difference']:.2g} of their change") from None
    if not row.rounds:
        return found
    if speeds_last:
        found["last"] = statistics.median(speeds_last[1:])
    speed = statistics.median(loop / ours for loop, ours in times[1:])
    return found | {"speed": speed, "loop": statistics.median(loop for loop, _ in times[1:])}


class _EnoughError(Exception):
    """Ends a run that has made all timed rounds."""


def _difference(start: nn.Module, found: dict[str, Tensor], wanted: dict[str, Tensor]) -> float:
    """Return the distance of two models as a share of their change. Running statistics would hide that of weights."""
    shares = []
    for tensors in (start.named_parameters(), start.named_buffers()):
        names = [name for name, each in tensors if name in wanted and each.is_floating_point()]
        if change := _distance(start.state_dict(), wanted, names):
            shares.append(_distance(found, wanted, names) / change)
    return max(shares)


def _distance(one: dict[str, Tensor], other: dict[str, Tensor], names: Sequence[str]) -> float:
    return math.sqrt(sum(float((one[name] - other[name]).square().sum()) for name in names))


def measure_own_models(report: Report, names: Sequence[str], short: bool) -> None:
    """Measure some of the ``ROWS`` in a new process, and add their table to the report."""
    command = [sys.executable, "-m", "experiments.benchmarks.own_models", "short" if short else "long", *names]
    lines = []
    for name, numbers in json.loads(_run(command).stdout.splitlines()[-1]).items():
        row = ROWS[name].shortened() if short else ROWS[name]
        what = f"{name}: {row.what}, batch {row.batch}, {row.steps} steps"
        times = ["", ""] if short else [f"{1000 * numbers['loop']:.0f}", f"{numbers['speed']:.2f}"]
        last = f"{numbers['last']:.2f}" if "last" in numbers else ""
        lines.append([what, f"{numbers['difference']:.0e}", *times, last])
        report.results |= {} if short else {name: numbers["speed"]}
    report.add(
        "## People's own models: speed per core, relative to a loop with torch.optim",
        markdown(["", "models agree to", "loop, CPU ms / round", "fedsim inline", "loop, channels last"], lines),
    )


if __name__ == "__main__":
    rows = {name: ROWS[name].shortened() if sys.argv[1] == "short" else ROWS[name] for name in sys.argv[2:]}
    print(json.dumps({name: measure(row) for name, row in rows.items()}))
