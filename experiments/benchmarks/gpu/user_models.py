"""FedAvg on models that users bring: pfl's CNN, torchvision's ResNet-18, an LSTM, MiniLM and a CNN with LayerDrop.

The examples are random, and each client has one batch for each of its steps.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from importlib.util import find_spec
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from experiments.benchmarks import class_programs
from experiments.benchmarks.gpu.batches import AugmentedBatches, Batches, Inputs
from experiments.benchmarks.gpu.cases import ROUNDS, Case, Setting, client_rows
from experiments.benchmarks.gpu.loops import FedAvgLoop, Rule
from experiments.benchmarks.gpu.turns import Rival, TimedLoop, Turns
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.strategies.fedavg import FedAvg

CLASSES, IMAGE, LR = 10, (3, 32, 32), 0.01
SHORTEST_TEXT, LONGEST_TEXT = 8, 32


class Sizes(NamedTuple):
    """The numbers of clients, of clients in a round, of steps in a task, and of examples in a step."""

    clients: int
    cohort: int
    steps: int
    batch: int

    @property
    def examples(self) -> int:
        """Number of all clients' examples."""
        return self.clients * self.steps * self.batch


SHORT = Sizes(clients=3, cohort=2, steps=2, batch=4)


class LayerDropCnn(nn.Module):
    """A CNN that skips each of its residual layers at random. A CUDA graph would freeze these draws."""

    def __init__(self) -> None:
        super().__init__()
        self.stem, self.head = nn.Conv2d(3, 32, 3, stride=2, padding=1), nn.Linear(32, CLASSES)
        self.layers = nn.ModuleList(nn.Conv2d(32, 32, 3, padding=1) for _ in range(6))
        self.layer_drop = 0.2

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits for a batch."""
        x = functional.relu(self.stem(x))
        for layer in self.layers:
            if not self.training or torch.rand(1) > self.layer_drop:
                x = x + functional.relu(layer(x))
        return self.head(x.mean((2, 3)))


def pfl_case(setting: Setting) -> Case:
    """Return the CIFAR-10 benchmark of pfl-research. pfl is a further rival if it is installed."""
    sizes = _sized(setting, Sizes(clients=1000, cohort=50, steps=5, batch=10))
    module = nn.Sequential(
        nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2), nn.Dropout(0.25),
        nn.Flatten(), nn.Linear(12544, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, CLASSES),
    )  # fmt: skip
    data = _random_data(sizes, IMAGE)
    case = fedavg_case(setting, sizes, module, data, data.train_x)
    if find_spec("pfl") is None:
        return case
    from experiments.benchmarks.gpu.pfl_rival import PflRival

    def pfl(problem: Any) -> Rival:
        batches = Batches(data.train_x, data.train_y, client_rows(problem), sizes.batch, setting.device)
        return PflRival(copy.deepcopy(module), batches)

    return Case(case.run, {**case.rivals, "pfl": pfl})


def torchvision_case(setting: Setting) -> Case:
    """Return torchvision's ResNet-18, which has BatchNorm, on images with crops and flips."""
    sizes = _sized(setting, Sizes(clients=10, cohort=10, steps=20, batch=50))
    module = class_programs.library("torchvision.models").resnet18(num_classes=CLASSES)
    data = _random_data(sizes, IMAGE, augment=("crop", "flip"))
    return fedavg_case(setting, sizes, module, data, data.train_x)


def lstm_case(setting: Setting) -> Case:
    """Return a class with two recurrent layers, on windows of 64 readings."""
    sizes, (make, shape) = _sized(setting, Sizes(20, cohort=10, steps=20, batch=32)), class_programs.CLASSES["lstm"]
    data = _random_data(sizes, shape)
    return fedavg_case(setting, sizes, make(), data, data.train_x)


def layer_drop_case(setting: Setting) -> Case:
    """Return a model that cannot be captured."""
    sizes = _sized(setting, Sizes(clients=20, cohort=10, steps=20, batch=32))
    data = _random_data(sizes, IMAGE)
    return fedavg_case(setting, sizes, LayerDropCnn(), data, data.train_x)


def minilm_case(setting: Setting) -> Case:
    """Return MiniLM with LoRA. fedsim's collator pads each batch; the loop has padded all texts in advance."""
    import peft
    import transformers

    sizes = _sized(setting, Sizes(clients=20, cohort=10, steps=10, batch=16))
    adapters = peft.LoraConfig(task_type="SEQ_CLS", r=class_programs.RANK)
    module = peft.get_peft_model(class_programs.minilm(), adapters)
    examples = []
    for at, length in enumerate(torch.randint(SHORTEST_TEXT, LONGEST_TEXT + 1, (sizes.examples,)).tolist()):
        tokens = torch.randint(1, class_programs.WORDS, (length,)).tolist()
        examples.append({"input_ids": tokens, "attention_mask": [1] * length, "label": at % CLASSES})
    collate = transformers.DataCollatorWithPadding(class_programs.minilm_tokenizer())
    data = fedsim.Dataset.from_examples(examples, examples[:CLASSES], collate=collate)
    padded = collate(examples)
    return fedavg_case(setting, sizes, module, data, {name: padded[name] for name in ("input_ids", "attention_mask")})


def fedavg_case(setting: Setting, sizes: Sizes, module: nn.Module, data: fedsim.Dataset, inputs: Inputs) -> Case:
    """Return FedAvg on a user's module. ``inputs`` are the training inputs of ``data`` in the form for the loop."""
    own_module = copy.deepcopy(module)

    def run(observer: Turns) -> fedsim.Run:
        strategy = FedAvg(fedsim.LocalSGD(LR, batch_size=sizes.batch))
        problem = fedsim.Classification(data, module, Iid(), validation=0)
        return fedsim.simulate(
            strategy, problem, pool=InlinePool(**setting.pool), stop=fedsim.Stop(rounds=ROUNDS),
            clients=sizes.clients, cohort=sizes.cohort, eval_every=0, out=setting.out, overwrite=True,
            observer=observer, progress=False,
        )  # fmt: skip

    def loop(problem: Any) -> Rival:
        kind: Callable[..., Batches] = AugmentedBatches if data.augment else Batches
        batches = kind(inputs, data.train_y, client_rows(problem), sizes.batch, setting.device)
        return TimedLoop(FedAvgLoop(own_module, batches, Rule()))

    return Case(run, {"loop": loop})


def _sized(setting: Setting, sizes: Sizes) -> Sizes:
    return SHORT if setting.short else sizes


def _random_data(sizes: Sizes, shape: tuple[int, ...], augment: tuple[str, ...] | None = None) -> fedsim.Dataset:
    inputs, labels = torch.randn(sizes.examples, *shape), torch.arange(sizes.examples) % CLASSES
    return fedsim.Dataset(inputs, labels, inputs[:CLASSES], labels[:CLASSES], CLASSES, augment=augment)
