"""Small problems for the tests of CUDA graphs."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.models import Transformer
from fedsim.training import TaskInput, TaskResult

SOURCE = torch.Generator().manual_seed(0)
IMAGES, NUMBERS = torch.randn(40, 3, 8, 8, generator=SOURCE), torch.rand(40, generator=SOURCE)
CLASSES, MASKS, TOKENS = (torch.randint(3, (40, *shape), generator=SOURCE) for shape in ((), (8, 8), (5,)))
GAPS = TOKENS.clone()  # batches have all, some or none of their labels
GAPS[::5, 3:] = GAPS[::3] = GAPS[1::3] = -100
CLIENTS = 3


def cnn(*middle: nn.Module, outputs: int = 3) -> nn.Module:
    """With a layer that only autograd computes, so that dropout draws the same numbers with and without graphs."""
    return nn.Sequential(nn.Conv2d(3, 4, 3), *middle, nn.Softplus(), nn.Flatten(), nn.Linear(144, outputs))


def problem_of(
    model: Any, x: Tensor = IMAGES, y: Tensor = CLASSES, targets: str = "classes", augment: Any = None, **settings: Any
) -> fedsim.Problem:
    """Two clients have eleven examples, and one has ten."""
    data = fedsim.Dataset.from_arrays(x, y, targets=targets, augment=augment)
    kind = fedsim.Regression if y.is_floating_point() else fedsim.Classification
    return kind(data, model, Iid(), targets, validation=0, **settings)


def pool_on(device: torch.device, **settings: Any) -> InlinePool:
    """Return a pool with graphs and with the server, unless the device is the CPU or the settings say otherwise."""
    pool = InlinePool()
    if device.type != "cpu":  # the stand-in has no name that the constructor allows
        vars(pool).update({"device": str(device), "graphs": True, "server_on_gpu": True} | settings)
    return pool


def trained(
    make: Callable[[], fedsim.Problem], pool: InlinePool, rule: fedsim.LocalSGD | None = None, steps: int = 8
) -> list[TaskResult]:
    """Return the results of a task of each client. The first has two steps fewer, and last batches are short."""
    with torch_seeded(0):
        problem = make()
    problem.prepare(CLIENTS, Randomness(0))
    start, rule = problem.initial(), rule or fedsim.LocalSGD(batch_size=4, clip=1, momentum=0.5)
    rule.prepare(problem)
    pool.open(problem, {"train": rule}, Randomness(0))
    try:
        pool.submit([TaskInput(i, i, 0, "train", start, {}, {}, 0.05, steps - 2 * (i == 0)) for i in range(CLIENTS)])
        results = [pool.result(i) for i in range(CLIENTS)]
    finally:
        pool.close()
    for each in results:
        if each.error is not None:
            raise each.error
    return results


def assert_results_agree(found: list[TaskResult], expected: list[TaskResult], share: float = 0.0) -> None:
    """Each tensor may differ by a share of its norm."""
    for one, other in zip(found, expected, strict=True):
        assert (one.steps, one.payload.keys(), one.state.keys()) == (
            other.steps,
            other.payload.keys(),
            other.state.keys(),
        )
        assert one.loss == (other.loss and pytest.approx(other.loss, rel=share, abs=0))
        for name, tensor in (one.payload | one.state).items():
            wanted = (other.payload | other.state)[name]
            assert (tensor - wanted).norm() <= share * wanted.norm(), name


class Recurrent(nn.Module):
    def __init__(self, kind: type = nn.LSTM, dropout: float = 0.0) -> None:
        super().__init__()
        self.embedding, self.head = nn.Embedding(3, 4), nn.Linear(8, 3)
        self.layers = kind(4, 8, 2, batch_first=True, dropout=dropout)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.layers(self.embedding(x))[0][:, -1])


class Flattening(Recurrent):
    def forward(self, x: Tensor) -> Tensor:
        self.layers.flatten_parameters()
        return super().forward(x)


@dataclass
class Settings:
    temperature: float = 2.0


def softened(logits: Tensor, temperature: float) -> Tensor:
    return logits / (temperature * math.e)


class Tempered(nn.Linear):
    """It reads a library's constant, a function, and an attribute that hides the one of its class."""

    def __init__(self) -> None:
        super().__init__(192, 3)
        self.settings = Settings()

    def forward(self, x: Tensor) -> Tensor:
        return softened(functional.softplus(super().forward(x.flatten(1))), self.settings.temperature)


class WarmingUp(nn.BatchNorm2d):
    """Its result depends on the client's own count of batches."""

    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x) / (1 + self.num_batches_tracked)


def mean_of_labelled(outputs: Tensor, targets: Tensor) -> Tensor:
    """Without any label, its value and its gradient are NaN."""
    losses = functional.cross_entropy(outputs.mT, targets, reduction="none")
    return (losses.sum() + outputs.square().sum() / 100) / (targets != -100).sum()


def texts(kind: str) -> fedsim.Problem:
    """A transformer with LoRA. Its batches have two lengths, and some have no padding."""
    hf, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    sizes = {"vocab_size": 8, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    examples = [{"input_ids": (each[: 4 + (i % 4 == 0)] + 1).tolist()} for i, each in enumerate(TOKENS)]
    if kind == "SEQ_CLS":
        model = hf.BertForSequenceClassification(hf.BertConfig(**sizes, intermediate_size=16, num_labels=3))
        labels: Any = CLASSES.tolist()
    else:
        model = hf.LlamaForCausalLM(hf.LlamaConfig(**sizes, intermediate_size=16, num_key_value_heads=1))
        labels = [each["input_ids"] for each in examples]
    for each, label in zip(examples, labels, strict=True):
        each.update(attention_mask=[1] * len(each["input_ids"]), labels=label)
    targets = "classes" if kind == "SEQ_CLS" else "sequence"
    data = fedsim.Dataset.from_examples(
        examples[:32], examples[32:], targets=targets, classes=8 if kind != "SEQ_CLS" else 3
    )
    model = peft.get_peft_model(model, peft.LoraConfig(task_type=kind, r=2, lora_dropout=0.1))
    return fedsim.Classification(data, model, Iid(), validation=0)


AUGMENT = ["crop", "flip"]
SURVIVAL = torch.stack([NUMBERS, CLASSES > 0], dim=1)

CAPTURED: dict[str, Callable[[], fedsim.Problem]] = {
    "crops and flips": lambda: problem_of(cnn(nn.GroupNorm(2, 4)), augment=AUGMENT),
    "cropped masks": lambda: problem_of(nn.Conv2d(3, 3, 1), y=MASKS, targets="sequence", augment=AUGMENT),
    "dropout": lambda: problem_of(cnn(nn.Dropout(0.3), nn.Dropout2d(0.2))),
    "BatchNorm": lambda: problem_of(cnn(nn.BatchNorm2d(4))),
    "BatchNorm's counter": lambda: problem_of(cnn(WarmingUp(4))),
    "local statistics": lambda: problem_of(cnn(nn.BatchNorm2d(4)), buffers="local", client_test=0.1),
    "private head": lambda: problem_of(cnn().append(nn.Linear(3, 3)), private="head", client_test=0.1),
    "class weights": lambda: problem_of(cnn(), class_weights=[1, 2.5, 3], label_smoothing=0.1),
    "balanced classes": lambda: problem_of(cnn(), class_weights="balanced"),
    "a loss of torch": lambda: problem_of(cnn(), loss=nn.CrossEntropyLoss(torch.tensor([1, 2.5, 3]))),
    "bfloat16": lambda: problem_of(cnn(nn.Dropout(0.3)), precision="bfloat16"),
    "channels last": lambda: problem_of(cnn(), channels_last=True),
    "numbers": lambda: problem_of(cnn(outputs=1), y=NUMBERS, loss="huber", targets="numbers"),
    "hazard": lambda: problem_of(cnn(outputs=2), y=SURVIVAL, targets="survival", loss="discrete_hazard", intervals=2),
    "gaps": lambda: problem_of(nn.Embedding(3, 3), TOKENS, GAPS, "sequence"),
    "gaps and an own loss": lambda: problem_of(nn.Embedding(3, 3), TOKENS, GAPS, "sequence", loss=mean_of_labelled),
    "an own class": lambda: problem_of(Tempered()),
    "LSTM": lambda: problem_of(Recurrent(), TOKENS),
    "flattened GRU": lambda: problem_of(Flattening(nn.GRU), TOKENS),
    "transformer": lambda: problem_of(Transformer(8, layers=1, heads=2), TOKENS),
    "BERT with LoRA": lambda: texts("SEQ_CLS"),
    "Llama with LoRA": lambda: texts("CAUSAL_LM"),
}
"""Problems whose gradients are replayed."""
