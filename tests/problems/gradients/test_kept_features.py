"""The features of a frozen backbone are computed once, and only where that gives the model of a plain loop."""

from __future__ import annotations

import copy
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from support import hashes, interrupted
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.problems.gradients import kept_features
from fedsim.problems.preparing import fast_paths
from fedsim.strategies.fedavg import FedAvg

X, Y = torch.randn(60, 1, 6, 6, generator=torch.Generator().manual_seed(0)), torch.arange(60) % 3


def body(*more: nn.Module) -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 2, 3), *more, nn.ReLU(), nn.Flatten(), nn.Linear(32, 8)).requires_grad_(False)


class Net(nn.Module):
    def __init__(self, function: Callable[..., Tensor], backbone: nn.Module | None = None) -> None:
        super().__init__()
        self.body, self.function = backbone or body(), function
        self.adapter, self.head, self.calls = nn.Linear(8, 8), nn.Linear(8, 3), 0

    def forward(self, x: Tensor) -> Tensor:
        return self.function(self, x)


class Residual(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(x)


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(8, 8)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.inner(x)


def in_layers(net: Net, x: Tensor) -> Tensor:
    rows = x.shape[0]
    x = net.body[0](x)
    x += 1
    return net.head(functional.gelu(net.adapter(net.body[-1](functional.relu(x).view(rows, -1))))).log_softmax(1)


def counting(net: Net, x: Tensor) -> Tensor:
    net.calls += 1
    return net.head(net.body(x))


def branching(net: Net, x: Tensor) -> Tensor:
    features = net.body(x)
    return net.head(features) * (2 if features.abs().max() > 100 else 1)


def hooked() -> nn.Module:
    module = nn.Sequential(body(), nn.Linear(8, 3))
    module[0].register_forward_hook(lambda *_: None)
    return module


KEPT: dict[str, Callable[[], nn.Module]] = {
    "sequence": lambda: nn.Sequential(*body(), nn.Linear(8, 3)),
    "two parts": lambda: Net(lambda net, x: net.head(net.body(2 * x))),
    "single layers": lambda: Net(in_layers),
    "fixed statistics": lambda: nn.Sequential(body(nn.BatchNorm2d(2), nn.Dropout()).eval(), nn.Linear(8, 3)),
    "dropout in the head": lambda: nn.Sequential(body(), nn.Dropout(0.3), nn.Linear(8, 3)),
    "statistics in the head": lambda: nn.Sequential(body(), nn.BatchNorm1d(8), nn.Linear(8, 3)),
    "trained block": lambda: nn.Sequential(body(), Block(), Residual(8, 8), nn.Linear(8, 3)),
}
NOT_KEPT: dict[str, Callable[[], nn.Module]] = {
    "is active dropout": lambda: nn.Sequential(body(nn.Dropout()), nn.Linear(8, 3)),
    "BatchNorm": lambda: nn.Sequential(body(nn.BatchNorm2d(2)), nn.Linear(8, 3)),
    "draws random": lambda: Net(lambda net, x: net.head(net.body(-x if net.training and random.random() < 0.1 else x))),
    "depend on its batch": lambda: Net(lambda net, x: net.head(net.body(x - x.mean(0) * net.training))),
    "apart from the inputs": lambda: Net(lambda net, x: net.head((f := net.body(x)) + net.adapter(f))),
    "depend on trained": lambda: Net(lambda net, x: net.head(net.body(x) + net.adapter.bias.detach())),
    "changes attributes": lambda: Net(counting),
    "apart from the": lambda: Net(branching),
    "hooks": hooked,
}  # fmt: skip


def simulate(make: Callable[[], nn.Module], data: Any = None, local: Any = None, **more: Any) -> tuple[fedsim.Run, str]:
    torch.manual_seed(0)
    problem = fedsim.Classification(data or fedsim.Dataset(X[:50], Y[:50], X[50:], Y[50:], 3), make(), Iid())
    strategy = FedAvg(local or fedsim.LocalSGD(lr=0.1, batch_size=8, epochs=2))
    run = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)
    return run, "\n".join(problem.remarks)


def assert_as_without(make: Callable[[], nn.Module], run: fedsim.Run, data: Any = None, **more: Any) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fast_paths, "frozen_weights", lambda _: 0)
        plain, _ = simulate(make, data, **more)
    torch.testing.assert_close(run.model, plain.model, rtol=0, atol=1e-5)
    torch.testing.assert_close(
        run.metrics.to_numpy(float), plain.metrics.to_numpy(float), equal_nan=True, rtol=0, atol=1e-5
    )
    assert run.events.equals(plain.events)


@pytest.fixture
def convolved(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of examples in each call of a convolution."""
    sizes, convolve = [], functional.conv2d
    monkeypatch.setattr(functional, "conv2d", lambda x, *more: sizes.append(len(x)) or convolve(x, *more))
    return sizes


@pytest.mark.parametrize("name", KEPT)
def test_each_example_passes_the_backbone_once(
    name: str, convolved: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    opening = InlinePool.open
    monkeypatch.setattr(InlinePool, "open", lambda *given: (opening(*given), convolved.clear()))
    run, remarks = simulate(KEPT[name], pool=InlinePool(threads=1))
    assert "not kept" not in remarks
    assert sum(convolved) == len(X)
    assert_as_without(KEPT[name], run)


@pytest.mark.parametrize("reason", NOT_KEPT)
def test_features_that_may_change_are_not_kept(reason: str) -> None:
    run, remarks = simulate(NOT_KEPT[reason])
    assert reason in remarks.partition("not kept in training")[2]
    assert_as_without(NOT_KEPT[reason], run)


SETTINGS = {"scale": 1.0}


class Scaled(Net):
    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.body(SETTINGS["scale"] * x))


def test_features_follow_a_global_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    def observer(sim: Any) -> None:
        monkeypatch.setitem(SETTINGS, "scale", 1.0 + sim.round % 2)

    run, remarks = simulate(lambda: Scaled(print), observer=observer)
    assert "not kept" not in remarks
    assert_as_without(lambda: Scaled(print), run, observer=observer)


class Noisy(list):
    def __getitem__(self, at: Any) -> Any:
        x, y = super().__getitem__(at)
        return x + 0.1 * torch.randn(()), y


def test_augmentation_excludes_kept_features_and_the_log_says_so(tmp_path: Path) -> None:
    pairs = list(zip(X, Y.tolist(), strict=True))
    flipped = fedsim.Dataset(X[:50], Y[:50], X[50:], Y[50:], 3, augment=("flip",))
    cases = {
        "flip": flipped,
        "noise": fedsim.Dataset.from_examples(Noisy(pairs[:50]), pairs[50:]),
        "lazy": fedsim.Dataset.from_examples(pairs[:50], pairs[50:]),
    }
    for name, data in cases.items():
        run, _ = simulate(KEPT["two parts"], data, out=tmp_path / name)
        log = (tmp_path / name / "run.log").read_text()
        assert ("(augmentation)" in log) == (name != "lazy") == ("from kept features" not in log)
        assert_as_without(KEPT["two parts"], run, data)


@pytest.mark.parametrize("local", [fedsim.LocalSGD(batch_size=7, momentum=0.5), fedsim.LocalSGD(batch_size=2, steps=2)])
def test_memory_threads_and_a_resume_change_no_bit(local: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_features, "BLOCK", 5)
    monkeypatch.setattr("fedsim.training.threads.LAYER_MULTIPLICATIONS", 1)

    def run(threads: int = 1, **more: Any) -> fedsim.Run:
        return simulate(KEPT["sequence"], local=copy.copy(local), pool=InlinePool(threads=threads), **more)[0]

    expected = run()
    others = [run(2), interrupted(run, tmp_path / "run", lambda sim: sim.round == 1)]
    for budget in (0, 4000):
        monkeypatch.setattr(kept_features, "budget", lambda budget=budget: budget)
        others.append(run())
    for other in others:
        assert hashes(other) == hashes(expected)
        assert other.metrics.equals(expected.metrics)


@pytest.mark.parametrize("kind", ["Bert", "DistilBert", "Roberta"])
def test_padded_texts_of_a_pretrained_model(kind: str) -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = getattr(transformers, f"{kind}Config")(vocab_size=20, num_labels=3, **sizes)

    def make() -> nn.Module:
        model = transformers.AutoModelForSequenceClassification.from_config(config).train()
        model.base_model.requires_grad_(False).eval()
        return model

    tokens = [[2 + (at * step) % 17 for step in range(3 + at % 7)] for at in range(60)]
    rows = [{"input_ids": x, "attention_mask": [1] * len(x), "labels": at % 3} for at, x in enumerate(tokens)]
    data = fedsim.Dataset.from_examples(rows[:50], rows[50:])
    run, remarks = simulate(make, data)
    assert "not kept" not in remarks
    assert_as_without(make, run, data)


def test_weights_are_unfrozen_by_another_run(tmp_path: Path) -> None:
    def unfreezing(net: Net, x: Tensor) -> Tensor:
        net.calls += net.training
        net.body.requires_grad_(net.calls > 8)
        return net.head(net.body(x))

    with pytest.raises(fedsim.ConfigError, match=r"body\.0\.weight was unfrozen during the run"):
        simulate(lambda: Net(unfreezing), out=tmp_path)
    first = load_file(tmp_path / "model.safetensors")
    second, _ = simulate(
        lambda: Net(lambda net, x: net.head(net.body(x))).requires_grad_(), initial=tmp_path / "model.safetensors"
    )
    assert not second.model["body.0.weight"].equal(first["body.0.weight"])
