"""Centralized and local training against plain loops of PyTorch."""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from support import hashes
from support.every_strategy import run
from torch import Tensor, nn

import fedsim
from fedsim import LocalSGD
from fedsim.core.randomness import Randomness, torch_seeded
from fedsim.data.partitions import Dirichlet
from fedsim.optimizers import AdamW
from fedsim.runs.reference import is_reference
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.local import Local

CLIENTS, EPOCHS, BATCH = 4, 3, 8
DIGITS = ["data=digits", "model=logistic", "clients=4", "rounds=2"]
OPTIMIZERS: dict[str, tuple[dict[str, Any], Callable[..., torch.optim.Optimizer]]] = {
    "sgd": ({"lr": 0.1}, lambda each: torch.optim.SGD(each, lr=0.1)),
    "momentum": ({"lr": 0.05, "momentum": 0.9}, lambda each: torch.optim.SGD(each, lr=0.05, momentum=0.9)),
    "adam": ({"lr": 0.01, "optimizer": AdamW(weight_decay=0.0)}, lambda each: torch.optim.Adam(each, lr=0.01)),
}


def small_problem(batch_norm: bool, **settings: Any) -> tuple[fedsim.Classification, nn.Module]:
    """Return a problem in double precision whose clients hold out examples, and its initial module."""
    with torch_seeded(0):
        x = torch.randn(160, 5, dtype=torch.float64)
        first = [nn.Linear(5, 6, bias=False), nn.BatchNorm1d(6)] if batch_norm else [nn.Linear(5, 6)]
        module = nn.Sequential(*first, nn.Tanh(), nn.Linear(6, 3)).double()
    y = x[:, :3].argmax(dim=1)
    data = fedsim.Dataset.from_arrays(x[:120], y[:120], x[120:], y[120:])
    return fedsim.Classification(data, module, Dirichlet(alpha=2.0), client_test=0.2, **settings), module


def plain_loop(module: nn.Module, optimizer: str, x: Tensor, y: Tensor, client: int, size: int) -> nn.Module:
    """Return a trained copy of a module. Only the order of the examples is fedsim's."""
    module = copy.deepcopy(module)
    stepper = OPTIMIZERS[optimizer][1](module.parameters())
    for epoch in range(EPOCHS):
        for batch in torch.from_numpy(Randomness(0)("batches", client, epoch, 0).permutation(len(y))).split(size):
            stepper.zero_grad()
            nn.functional.cross_entropy(module(x[batch]), y[batch]).backward()
            stepper.step()
    return module.eval()


def accuracy(module: nn.Module, x: Tensor, y: Tensor) -> float:
    return float((module(x).argmax(dim=1) == y).double().mean())


def assert_is_saved(module: nn.Module, file: Path) -> None:
    saved = load_file(file)
    for name, tensor in module.state_dict().items():
        if tensor.is_floating_point():
            torch.testing.assert_close(saved[name], tensor, rtol=1e-9, atol=1e-9)


@pytest.mark.parametrize("batch_norm", [False, True])
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_centralized_is_a_plain_loop_over_all_training_examples(
    optimizer: str, batch_norm: bool, tmp_path: Path
) -> None:
    problem, module = small_problem(batch_norm)
    strategy = Centralized(LocalSGD(batch_size=BATCH, **OPTIMIZERS[optimizer][0]))
    done = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=EPOCHS), clients=CLIENTS, out=tmp_path / "run")
    rows = problem.training_rows(np.arange(CLIENTS)).sort().values
    expected = plain_loop(module, optimizer, problem.train_x[rows], problem.train_y[rows], 0, BATCH)
    assert_is_saved(expected, tmp_path / "run/model.safetensors")
    assert done.metrics.accuracy.iloc[-1] == pytest.approx(accuracy(expected, problem.test_x, problem.test_y))
    assert done.summary["samples"] == EPOCHS * len(rows) < EPOCHS * 108  # without held-out examples
    assert done.summary["up_bytes"] == done.summary["down_bytes"] == 0
    assert is_reference(done.config)


@pytest.mark.parametrize(("optimizer", "batch_norm"), [*((name, False) for name in OPTIMIZERS), ("momentum", True)])
def test_local_is_each_client_alone(optimizer: str, batch_norm: bool, tmp_path: Path) -> None:
    problem, module = small_problem(batch_norm)
    size = 100 if batch_norm else BATCH  # BatchNorm cannot take a last batch of one example
    done = fedsim.simulate(
        Local(LocalSGD(batch_size=size, **OPTIMIZERS[optimizer][0])), problem, stop=fedsim.Stop(rounds=EPOCHS),
        clients=CLIENTS, client_eval_every=1, checkpoint=fedsim.CheckpointSchedule(own_models=True), out=tmp_path / "a",
    )  # fmt: skip
    on_test, on_own = [], []
    for client in range(CLIENTS):
        expected = plain_loop(module, optimizer, *problem.examples(client), client, size)
        assert_is_saved(expected, tmp_path / f"a/own_models/{client}.safetensors")
        rows = problem.part_rows(np.array([client]), "test")
        on_test.append(accuracy(expected, problem.test_x, problem.test_y))
        on_own.append(accuracy(expected, problem.train_x[rows], problem.train_y[rows]))
    last = done.metrics.iloc[-1]
    assert last.accuracy == pytest.approx(np.mean(on_test))
    assert last.client_accuracy == last.own_client_accuracy == pytest.approx(np.mean(on_own))
    assert done.summary["up_bytes"] == done.summary["down_bytes"] == 0
    assert is_reference(done.config)


def test_private_layers_do_not_change_local_training() -> None:
    results = []
    for settings in ({"private": "head"}, {}):
        problem, _ = small_problem(False, validation=0.0, **settings)
        done = fedsim.simulate(Local(), problem, stop=fedsim.Stop(rounds=2), clients=CLIENTS, client_eval_every=1)
        results.append(done.metrics.client_loss.iloc[-1])
    assert results[0] == pytest.approx(results[1])


def test_centralized_descends_the_objective_of_a_problem_without_a_module() -> None:
    problem = fedsim.Quadratic(dimension=3)
    done = fedsim.simulate(Centralized(LocalSGD(lr=0.2)), problem, stop=fedsim.Stop(rounds=5), clients=30)
    expected = problem.optimum * (1 - (1 - 0.2 * problem.curvature.mean(axis=0)) ** 5)
    np.testing.assert_allclose(done.model["x"].numpy(), expected, rtol=1e-12)


def test_centralized_mixes_the_clients_of_such_a_problem_in_a_batch() -> None:
    problem = fedsim.LeastSquares()
    done = fedsim.simulate(Centralized(LocalSGD(lr=0.01, batch_size=7)), problem, stop=fedsim.Stop(1), clients=3)
    examples = [(client, position) for client in range(3) for position in range(problem.samples[client])]
    x = problem.initial()
    for batch in torch.from_numpy(Randomness(0)("batches", 0, 0, 0).permutation(len(examples))).split(7):
        gradients = [problem.gradient(x, examples[j][0], torch.tensor([examples[j][1]]), 0) for j in batch]
        x = x - 0.01 * torch.stack(gradients).mean(dim=0)
    torch.testing.assert_close(problem.layout.join(done.model), x)


@pytest.mark.parametrize("name", ["centralized", "local"])
def test_devices_do_not_change_a_reference(name: str, tmp_path: Path) -> None:
    unreliable = ["availability=markov", "availability.online_time=1", "faults=dropout", "compute=uniform"]
    plain, other = run(name, *DIGITS, out=tmp_path / "a"), run(name, *DIGITS, *unreliable, out=tmp_path / "b")
    assert plain.metrics.loss.tolist() == other.metrics.loss.tolist()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("compression=topk", "compression=topk: has no effect on a reference"),
        ("privacy=gaussian", "privacy=gaussian: has no effect on a reference"),
        ("server=adam", "server=adam: Centralized combines no updates"),
        ("problem.private=head problem.client_test=0.2", "problem.private: must be none, Centralized trains one model"),
    ],
)
def test_settings_of_a_federation_are_rejected(settings: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(fedsim.ConfigError, match=message):
        run("centralized", *DIGITS, *settings.split(), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_trains_the_pooled_examples_to_the_same_bits(tmp_path: Path) -> None:
    settings = ["centralized", *DIGITS, "local.momentum=0.5"]
    remote = run(*settings, "pool=ray", "pool.workers=1", out=tmp_path / "ray")
    assert hashes(run(*settings, out=tmp_path / "inline")) == hashes(remote)
