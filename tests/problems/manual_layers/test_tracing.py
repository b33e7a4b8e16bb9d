"""Users' classes are traced into manual layers, or step aside; either way they agree with autograd."""

from __future__ import annotations

import copy
import pickle
import random
from pathlib import Path
from typing import Any

import pytest
import torch
from support.odd_modules import SEED, prepared, tasks
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.problems.classification import Classification
from fedsim.problems.manual_layers import tracing
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.strategies.fedavg import FedAvg
from fedsim.training.backend import trainer_for

SHAPE = (2, 10, 10)

CLASS = """
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.last, self.conv, self.hidden = nn.Linear(8, 3), nn.Conv2d(2, 4, 3), nn.Linear(64, 8)
        self.pool, self.act, self.drop = nn.MaxPool2d(2, 2), nn.ReLU(), nn.Dropout(0.3)
        self.drop2d, self.calls, self.seen = nn.Dropout2d(), 0, []
        {init}

    def features(self, x):
        count = 1
        for side in x.size()[1:]:
            count *= side
        return count

    def forward(self, x, both=False):
        {first}
        x = {image}
        x = {flat}
        x = {dense}
        if both:
            return x, self.last(x)
        return {end}

    {more}
"""

TRACED = {
    "init": ["pass", "self.drop.eval()", "self.alias = nn.Sequential(self.conv, self.last)"],
    "first": ["pass", "n, c, h, w = x.shape", "x = x.float().flatten(1).view(-1, 2, 10, 10)", "assert x.dim() == 4"],
    "image": [
        "self.pool(F.relu(self.conv(x)))",
        "F.relu(F.max_pool2d(self.drop2d(self.conv(x)), 2))",
        "torch.max_pool2d(torch.tanh(self.conv(x)), (2, 2))",
        "F.dropout2d(F.max_pool2d(self.act(self.conv(x)), 3, stride=2, padding=1), 0.2, self.training)",
        "self.drop(self.pool(self.conv(x).relu_()))",
    ],
    "flat": [
        "x.view(-1, 4 * 4 * 4)",
        "x.view(x.size(0), -1)",
        "torch.reshape(x, (len(x), 4 * SIDE * SIDE))",
        "torch.flatten(x, start_dim=1)",
        "x.contiguous().view(-1, self.features(x))",
        "nn.Flatten()(x)",
    ],
    "dense": [
        "self.act(self.hidden(x))",
        "F.dropout(F.relu(self.hidden(x), inplace=True), training=self.training)",
        "F.tanh(self.drop(self.hidden(x)))",
        "self.drop(self.hidden(x)) if self.training else self.hidden(x)",
    ],
    "end": ["self.last(x)", "F.log_softmax(self.last(x), dim=1)", "self.last(x).log_softmax(-1)"],
    "more": ["pass"],
}

STEPS_ASIDE = {
    "assigns an attribute": {"first": "self.calls += 1"},
    "assigns a global": {"first": "global RATE; RATE = 0.5"},
    "print in": {"first": "print(end='')"},
    "Net.seen": {"first": "self.seen.append(1)"},
    "RATE in": {"first": "x = F.dropout(x, RATE, self.training)"},
    "has a condition": {"first": "x = x.relu() if SIDE == 5 else x"},
    "cannot be traced": {"first": "x = x.relu() if self.training and len(x) > 5 else x"},
    "imports": {"first": "import math"},
    "has a try": {"first": "try: x = x.float()\n        except KeyError: pass"},
    "requires_grad": {"first": "x = x.relu() if x.requires_grad is None else x"},
    "uses mul": {"end": "self.last(x) * 2"},
    "uses sigmoid": {"dense": "torch.sigmoid(self.hidden(x))"},
    "no chain": {"dense": "self.hidden(x); F.relu(x, inplace=True)"},
    "more than dropout": {"dense": "self.hidden(x).relu() if self.training else self.hidden(x)"},
    "not the last": {"dense": "F.log_softmax(self.hidden(x), 1)"},
    "examples apart": {"flat": "x.reshape(-1, 16).reshape(-1, 64)"},
    "property": {"first": "p = self.p", "more": "p = property(lambda self: 0.5)"},
    "Net.p ": {"first": "x = F.dropout(x, self.p, self.training)", "more": "p = 0.5"},
    "overrides __call__": {"more": "def __call__(self, x): return 2 * super().__call__(x)"},
    "overrides train": {"more": "def train(self, mode=True): return super().train(mode)"},
    "hidden has a hook": {"init": "self.hidden.register_forward_hook(lambda _, __, y: 2 * y)"},
    "last has a hook": {"init": "self.last.weight.register_hook(lambda g: 2 * g)"},
    "act has a hook": {"init": "self.act.forward = torch.tanh"},
    "hidden has a hook, a parametrisation": {"init": "nn.utils.parametrizations.weight_norm(self.hidden)"},
    "subclass of ReLU": {"init": "self.act = type('Own', (nn.ReLU,), {'__module__': 'own'})()"},
    "act is a GELU": {"init": "self.act = nn.GELU()"},
    "last.bias is frozen": {"init": "self.last.bias.requires_grad_(False)"},
    "spare.weight is not used": {"init": "self.spare = nn.Linear(2, 2)"},
    "twice.weight is shared": {"init": "self.twice = nn.Linear(8, 8)", "end": "self.last(self.twice(self.twice(x)))"},
    "b.weight is shared": {
        "init": "self.a, self.b = nn.Linear(8, 8), nn.Linear(8, 8); self.b.weight = self.a.weight",
        "end": "self.last(self.b(self.a(x)))",
    },
}
"""Changes of the first traced class, by words of the reason."""


def made(seed: int | None = None, variables: Any = None, **lines: str) -> nn.Module:
    """A class without a source file, as in a notebook; with random lines, or without a seed with the first ones."""
    choose = (lambda options: options[0]) if seed is None else random.Random(seed).choice
    names = {"__name__": "notebook", "torch": torch, "nn": nn, "F": functional, "SIDE": 4, "RATE": 0.5}
    names |= variables or {}
    exec(CLASS.format(**{key: choose(options) for key, options in TRACED.items()} | lines), names)
    with torch_seeded(seed or 0):
        return names["Net"]()


def assert_agrees(problem: Classification, loss: Any = functional.cross_entropy) -> None:
    """Compare the kernel's gradients for two sizes of batches with autograd, and a step with its gradient."""
    trainer: Any = trainer_for(problem, {"train": fedsim.LocalSGD(lr=0.1, batch_size=7)}, Randomness(SEED))
    module, (inputs, labels) = problem.loaded_module(problem.initial()), problem.examples(0)
    trained = [each for each in module.parameters() if each.requires_grad]

    def expected(size: int) -> Tensor:
        problem.loaded_module(problem.initial())
        with torch_seeded(5):
            value = loss(module(inputs[:size]), labels[:size])
        return torch.cat([each.flatten() for each in torch.autograd.grad(value, trained, materialize_grads=True)])

    for size in (1, 7):
        gradient = trainer.problem.gradient(problem.initial(), 0, torch.arange(size), 5)
        torch.testing.assert_close(gradient, expected(size))
    if not problem.draws_random_numbers:
        torch.testing.assert_close(trainer.train(tasks(problem, 1, lr=0.1))[0].payload["delta"], -0.1 * expected(7))


@pytest.mark.parametrize("seed", range(20))
def test_random_classes_are_traced_and_agree_with_autograd(seed: int) -> None:
    problem = prepared(made(seed), SHAPE, 7)
    assert gradients_of(problem).layers() is not None, problem.computed_by
    assert_agrees(problem)
    module = problem.module_at(problem.initial())
    expected = functional.cross_entropy(module(problem.test_x), problem.test_y).item()
    assert problem.evaluate(problem.initial())["loss"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize("reason", STEPS_ASIDE)
def test_other_classes_step_aside_with_the_reason(reason: str) -> None:
    problem = prepared(made(**STEPS_ASIDE[reason]), SHAPE, 7)
    assert gradients_of(problem).layers() is None
    assert reason in problem.computed_by
    assert_agrees(problem)


def test_names_count_for_what_they_are_bound_to(monkeypatch: pytest.MonkeyPatch) -> None:
    class Own:
        relu = staticmethod(torch.sigmoid)

    assert "F in Net.forward" in prepared(made(variables={"F": Own}), SHAPE, 7).computed_by
    monkeypatch.setattr(functional, "relu", lambda x, inplace=False: x.tanh())
    problem = prepared(made(), SHAPE, 7)
    assert gradients_of(problem).layers() is not None
    assert_agrees(problem)


def test_the_trial_step_notices_a_wrong_layer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(tracing._OPERATIONS, "relu", lambda x, inplace=False: nn.Tanh())
    assert "trial step" in prepared(made(), SHAPE, 7).computed_by


class Block(nn.Sequential):
    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__(nn.Sequential(nn.Linear(inputs, outputs)), nn.ReLU())


class Deep(nn.Module):
    def __init__(self, outputs: int = 3, end: Any = None) -> None:
        super().__init__()
        self.head, self.end = nn.Linear(6, outputs), end
        self.blocks = nn.ModuleList([Block(200, 9), Block(9, 6)])

    def forward(self, x: Tensor) -> Tensor:
        x = x.view(x.shape[0], -1)
        for block in self.blocks:
            x = block(x)
        return self.head(x) if self.end is None else self.end(self.head(x))


class Same(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.conv, self.head = nn.Conv2d(2, 3, (5, 3), padding="same"), nn.Linear(75, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(functional.max_pool2d(self.conv(x).relu(), 2).flatten(1))


@pytest.mark.parametrize(
    ("end", "loss", "is_chain"),
    [
        (None, nn.CrossEntropyLoss(), True),
        (nn.LogSoftmax(1), functional.cross_entropy, True),
        (nn.LogSoftmax(1), functional.nll_loss, True),
        (nn.LogSoftmax(1), nn.NLLLoss(), True),
        (None, nn.NLLLoss(), False),
        (nn.LogSoftmax(1), nn.NLLLoss(reduction="sum"), False),
        (None, nn.CrossEntropyLoss(label_smoothing=0.1), False),
        (None, nn.CrossEntropyLoss(ignore_index=1), False),
        (None, nn.CrossEntropyLoss(torch.tensor([1.0, 2.0, 3.0])), False),
    ],
)
def test_nested_classes_are_chains_with_torchs_plain_cross_entropy(end: Any, loss: Any, is_chain: bool) -> None:
    with torch_seeded(0):
        problem = prepared(Deep(end=end), SHAPE, 7, loss=loss)
    assert (problem.chain() is not None) == is_chain
    assert_agrees(problem, loss)


def test_a_single_output_may_be_squeezed() -> None:
    with torch_seeded(0):
        problem = prepared(Deep(1, lambda x: x.squeeze(-1)), SHAPE, 7, classes=2, loss="binary")
    assert problem.chain() is not None
    assert_agrees(problem, lambda outputs, labels: functional.binary_cross_entropy_with_logits(outputs, labels.float()))


def test_a_class_has_the_bits_of_its_sequence_also_in_another_process() -> None:
    with torch_seeded(0):
        module = Same()
    conv, head = nn.Conv2d(2, 3, (5, 3), padding=(2, 1)), copy.deepcopy(module.head)
    conv.load_state_dict(module.conv.state_dict())
    twin = prepared(nn.Sequential(conv, nn.ReLU(), nn.MaxPool2d(2), nn.Flatten(), head), SHAPE, 7)
    problem = pickle.loads(pickle.dumps(prepared(module, SHAPE, 7)))
    assert problem.layout.names == tuple(module.state_dict())
    rules = {"train": fedsim.LocalSGD(lr=0.05, batch_size=3)}
    ours, theirs = (trainer_for(each, rules, Randomness(SEED)).train(tasks(each, 4))[0] for each in (problem, twin))
    assert torch.equal(ours.payload["delta"], theirs.payload["delta"])


def test_the_log_names_what_keeps_a_model_off_the_kernel(tmp_path: Path) -> None:
    x, y = torch.zeros(8, *SHAPE), torch.arange(8) % 3
    problem = Classification(fedsim.Dataset(x, y, x, y, 3), made(first="self.calls += 1"), validation=0)
    fedsim.simulate(FedAvg(), problem, clients=1, cohort=1, stop=fedsim.Stop(rounds=1), out=tmp_path / "run")
    assert "not the kernel, because Net.forward assigns an attribute" in (tmp_path / "run" / "run.log").read_text()
