"""Modules with side effects compute what they compute in a plain loop, by every way of training."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support import checked
from support.module_zoo import CLASSES, MODULES, SHAPE, SparseShift, around, hooks_of, new_module
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import fedsim
from fedsim import LocalSGD
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.local_rules.sam import SAM
from fedsim.optimizers import AdamW
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.pool.transport import pack_with_code, unpack_with_code
from fedsim.problems.supervised_state.held_objects import model_of
from fedsim.strategies.fedavg import FedAvg
from fedsim.training import TaskInput
from fedsim.training.backend import _vmapped
from fedsim.training.trainer import GroupTrainer

LR, STEPS, ROUNDS = 0.3, 3, 2
FULL: dict[str, Any] = {"batch_size": None, "steps": STEPS}


class ReadsDownloaded(LocalSGD):
    """The plain loss, with a pass of the downloaded model between the forward and the backward pass."""

    def client_loss(self, module: nn.Module, batch: Any, client: Any) -> Tensor:
        return client.current.loss + 0 * client.downloaded.loss


SGD = partial(torch.optim.SGD, lr=LR)
WAYS: dict[str, tuple[LocalSGD, Callable[..., torch.optim.Optimizer], str]] = {
    "sgd": (LocalSGD(LR, **FULL), SGD, "auto"),
    "sgd in torch": (LocalSGD(LR, **FULL), SGD, "torch"),
    "momentum": (LocalSGD(LR, momentum=0.5, **FULL), partial(SGD, momentum=0.5), "auto"),
    "adam": (
        LocalSGD(0.02, optimizer=AdamW(eps=1e-3, weight_decay=0), **FULL),
        partial(torch.optim.Adam, lr=0.02, betas=(0.9, 0.999), eps=1e-3),
        "auto",
    ),
    "sam": (SAM(LR, rho=0.05, **FULL), SGD, "auto"),
    "own loss": (ReadsDownloaded(LR, **FULL), SGD, "auto"),
}


def examples(name: str) -> tuple[int, Tensor, Tensor]:
    """A seed for the module, and examples that differ from module to module."""
    seed = zlib.crc32(name.encode())
    return seed, torch.randn(12, *SHAPE, generator=torch.Generator().manual_seed(seed)), torch.arange(12) % CLASSES


def plain_task(module: nn.Module, x: Tensor, y: Tensor, way: str) -> None:
    parameters = list(module.parameters())
    optimizer = WAYS[way][1](parameters)
    for _ in range(STEPS):
        optimizer.zero_grad()
        cross_entropy(module(x), y).backward()
        if way == "sam":
            trained = [each for each in parameters if each.grad is not None]
            before = [each.detach().clone() for each in (*trained, *module.buffers())]
            norm = torch.cat([each.grad.flatten() for each in trained]).norm()
            for each in trained:
                each.data.add_(0.05 * each.grad / norm)
            optimizer.zero_grad()
            cross_entropy(module(x), y).backward()
            for each, values in zip((*trained, *module.buffers()), before, strict=True):
                if each.is_floating_point():
                    each.data.copy_(values)
        optimizer.step()


def floats(state: dict[str, Tensor]) -> dict[str, Tensor]:
    return {name: each.contiguous() for name, each in state.items() if each.is_floating_point()}


def assert_as_plain_loop(name: str, way: str, pool: Any = None, out: Path | None = None) -> None:
    """Compare FedAvg of two clients with a loop that has a new module for each task."""
    seed, x, y = examples(name)
    rule, _, kernel = WAYS[way]
    with hooks_of(name):
        problem = fedsim.Classification(Dataset(x, y, x, y, CLASSES), new_module(name, seed), Iid(), validation=0)
        run = fedsim.simulate(
            FedAvg(rule), problem, stop=fedsim.Stop(rounds=ROUNDS), clients=2, cohort=2, out=out,
            pool=pool or InlinePool(kernel=kernel),
        )  # fmt: skip
        problem.prepare(2, Randomness(0))
        state = floats(new_module(name, seed).state_dict())
        for _ in range(ROUNDS):
            states = []
            for client in range(2):
                module = new_module(name, seed)
                module.load_state_dict(state, strict=False)
                plain_task(module, *problem.examples(client), way)
                states.append(module.state_dict())
            state = {key: (states[0][key] + states[1][key]) / 2 for key in state}
        stored = run if out is None else fedsim.load(out)
        torch.testing.assert_close(floats(stored.model), floats(state), rtol=1e-4, atol=1e-5)
        module.load_state_dict(state, strict=False)
        with torch.no_grad():
            outputs = module.eval()(x)
        assert run.metrics.loss.iloc[-1] == pytest.approx(cross_entropy(outputs, y).item(), rel=1e-4)
        predicted = stored.predict(x, module=new_module(name, seed + 1))
        probabilities = torch.tensor(predicted.iloc[:, -CLASSES:].to_numpy(), dtype=torch.float32)
        torch.testing.assert_close(probabilities, outputs.softmax(1), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("name", MODULES)
def test_a_module_is_trained_evaluated_and_applied_as_in_a_plain_loop(name: str, way: str) -> None:
    assert_as_plain_loop(name, way)


@pytest.mark.parametrize("way", ["sgd", "momentum", "own loss"])
def test_sparse_gradients_train_as_in_a_plain_loop(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(MODULES, "sparse", lambda: around(SparseShift()))
    assert_as_plain_loop("sparse", way)


@pytest.mark.parametrize("name", ["assigned limit", "channels last"])
def test_the_saved_model_is_that_of_a_plain_loop(name: str, tmp_path: Path) -> None:
    assert_as_plain_loop(name, "sgd", out=tmp_path / "run")


@pytest.mark.parametrize("name", MODULES)
def test_the_engine_for_a_gpu_trains_a_module_as_a_plain_loop_or_leaves_it_to_autograd(name: str) -> None:
    seed, x, y = examples(name)
    with hooks_of(name):
        problem = fedsim.Classification(Dataset(x, y, x, y, CLASSES), new_module(name, seed), Iid(), validation=0)
        problem.prepare(2, Randomness(0))
        engines, start = _vmapped(problem, torch.device("cpu")).engines, problem.initial()
        moved = problem.to_device(torch.device("cpu"))
        trainer = GroupTrainer(moved, {"train": WAYS["momentum"][0]}, Randomness(0), engines=engines)
        results = trainer.train([TaskInput(i, i, 0, "train", start, {}, {}, LR, STEPS) for i in range(2)])
        for client, result in enumerate(results):
            module = new_module(name, seed)
            plain_task(module, *problem.examples(client), "momentum")
            trained = problem.state_dict(start + checked(result).payload["delta"])
            for key, each in module.named_parameters():
                torch.testing.assert_close(trained[key], each.detach(), rtol=1e-4, atol=1e-5)


@pytest.mark.usefixtures("cluster", "no_task_is_short")
@pytest.mark.parametrize("name", ["global forward pre-hook", "spectral norm"])
def test_a_worker_trains_a_module_as_a_plain_loop(name: str) -> None:
    assert_as_plain_loop(name, "sgd", RayPool(1))


@pytest.mark.parametrize("name", MODULES)
def test_a_module_keeps_its_gradient_on_the_way_to_a_worker(name: str) -> None:
    seed, x, y = examples(name)
    problem = fedsim.Classification(Dataset(x, y, x, y, CLASSES), new_module(name, seed), Iid(), validation=0)
    problem.prepare(2, Randomness(0))
    gradient = problem.gradient(model_of(problem).initial.clone(), 0, None, 0)
    problem.evaluate(problem.initial())
    sent = unpack_with_code(pack_with_code(problem))
    assert torch.equal(sent.gradient(model_of(problem).initial.clone(), 0, None, 0), gradient)


def test_a_gradient_at_the_downloaded_model_does_not_change_what_the_update_refers_to() -> None:
    class Probing(LocalSGD):
        def begin(self, ctx: fedsim.Context) -> None:
            ctx.grad(ctx.start)

    def trained(rule: LocalSGD) -> dict[str, Tensor]:
        seed, x, y = examples("shrinking")
        problem = fedsim.Classification(Dataset(x, y, x, y, CLASSES), new_module("shrinking", seed), Iid())
        return fedsim.simulate(FedAvg(rule), problem, stop=fedsim.Stop(rounds=1), clients=2, cohort=2).model

    torch.testing.assert_close(trained(Probing(LR, **FULL)), trained(LocalSGD(LR, **FULL)))


def test_a_replaced_parameter_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    shown_texts().clear()
    assert_as_plain_loop("replaced parameter", "sgd")
    assert "replaces the parameter 3.weight, so it is not trained" in caplog.text
