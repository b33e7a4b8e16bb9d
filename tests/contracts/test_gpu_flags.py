"""``pool.deterministic``, and the note on an idle GPU. The GPUs are mocks."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from support.second_device import DEVICE, second_device
from torch import Tensor, nn

import fedsim
from fedsim.core.errors import ConfigError, Interrupted
from fedsim.core.messages.repeats import shown_texts
from fedsim.core.process.settings import adopt_settings, process_settings
from fedsim.core.randomness import Randomness
from fedsim.core.tensors.gpu import reproducible
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool, ray_worker
from fedsim.pool.ray import RayPool
from fedsim.pool.ray_actors import Actors
from fedsim.report import make_report
from fedsim.strategies.fedavg import FedAvg

X, Y = torch.randn(30, 4, generator=torch.Generator().manual_seed(0)), torch.arange(30) % 3
CUDNN = torch.backends.cudnn
SEEN: set[tuple[bool, ...]] = set()


@pytest.fixture(autouse=True)
def restored() -> Iterator[None]:
    before = process_settings()
    shown_texts().clear()
    yield
    adopt_settings(before)
    assert process_settings() == before


class Watching(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        if x.device == DEVICE and x.sum().item():  # the value rules out stacks
            is_free = not (CUDNN.deterministic or torch.are_deterministic_algorithms_enabled())
            SEEN.add((self.training, CUDNN.benchmark, CUDNN.allow_tf32, is_free))
        return super().forward(x)


def problem_of(model: nn.Module) -> fedsim.Classification:
    return fedsim.Classification(fedsim.Dataset(X[:24], Y[:24], X[24:], Y[24:], 3), model, Iid(), validation=0)


def simulate(model: nn.Module, **more: Any) -> fedsim.Run:
    strategy = FedAvg(fedsim.LocalSGD(lr=0.001, steps=1))
    return fedsim.simulate(strategy, problem_of(model), stop=fedsim.Stop(rounds=2), clients=2, cohort=2, **more)


def on_device(deterministic: bool) -> InlinePool:
    pool = InlinePool(deterministic=deterministic)
    pool.device = str(DEVICE)
    return pool


def is_marked(run: fedsim.Run) -> bool:
    return any("not deterministic (pool.deterministic=false)" in line for line in make_report([run]).warnings)


@pytest.mark.parametrize("is_free", [False, True])
def test_training_and_evaluation_keep_the_flags_only_on_request(is_free: bool) -> None:
    CUDNN.benchmark = True
    SEEN.clear()
    with second_device():
        run = simulate(Watching(4, 3), pool=on_device(not is_free))
    assert {(training, is_free, True, is_free) for training in (False, True)} == SEEN
    assert is_marked(run) == ("deterministic" in run.manifest["execution"]) == is_free


def test_tf32_follows_the_flags_of_torch_and_is_part_of_a_run(tmp_path: Path) -> None:
    def interrupt(sim: Any) -> None:
        if sim.version:
            raise Interrupted("test", signal.SIGINT)

    model, out = Watching(4, 3), tmp_path / "run"
    with second_device():
        default = simulate(model, pool=on_device(True))
        with pytest.raises(Interrupted):
            simulate(model, pool=on_device(True), out=out, observer=interrupt)
        CUDNN.allow_tf32 = False
        torch.set_float32_matmul_precision("high")
        SEEN.clear()
        other = simulate(model, pool=on_device(True))
        with pytest.raises(ConfigError, match="tf32 conv, rnn -> matmul"):
            simulate(model, pool=on_device(True), out=out, resume=True)
    assert {allows_tf32 for _, _, allows_tf32, _ in SEEN} == {False}
    assert [run.manifest["execution"]["tf32"] for run in (default, other)] == ["conv, rnn", "matmul"]


@pytest.mark.parametrize("first", [False, True])
def test_a_run_is_marked_if_any_part_was_not_deterministic(first: bool, tmp_path: Path) -> None:
    def interrupt(sim: Any) -> None:
        if sim.version:
            raise Interrupted("test", signal.SIGINT)

    model, out = nn.Linear(4, 3), tmp_path / "run"
    with second_device():
        with pytest.raises(Interrupted):
            simulate(model, pool=on_device(first), out=out, observer=interrupt)
        with pytest.raises(ConfigError, match=r"\(deterministic "):
            simulate(model, pool=on_device(not first), out=out, resume=True)
        simulate(model, pool=on_device(not first), out=out, resume=True, allow_changes=True)
    assert is_marked(fedsim.load(out))


@pytest.mark.parametrize(
    ("owner", "flag", "value"), [(CUDNN, "allow_tf32", False), (CUDNN.conv, "fp32_precision", "ieee")]
)
def test_a_worker_gets_the_setting_and_the_flags(owner: Any, flag: str, value: Any, monkeypatch) -> None:
    given, defaults, problem = [], process_settings(), problem_of(nn.Linear(4, 3))
    monkeypatch.setattr(ray_worker, "trainer_for", lambda *_, flags: given.extend(flags) or Mock())
    problem.prepare(2, Randomness(0))
    CUDNN.benchmark = True
    setattr(owner, flag, value)
    actors = Actors(None, RayPool(device="cuda", deterministic=False), False)
    actors.prepare(problem, {"train": fedsim.LocalSGD()}, Randomness(0))
    adopt_settings(defaults)
    assert not CUDNN.benchmark
    assert getattr(owner, flag) != value
    ray_worker.Worker(actors._packed[0], "auto", None, **actors._surroundings)
    assert (given, CUDNN.benchmark, getattr(owner, flag)) == ([False, False, False, False], True, value)


@pytest.mark.parametrize("own", [False, True])
def test_new_tensors_are_not_filled_and_the_programs_flag_returns(own: bool, monkeypatch) -> None:
    monkeypatch.setattr(torch.utils.deterministic, "fill_uninitialized_memory", own)
    with reproducible(DEVICE):
        assert not torch._C._get_deterministic_fill_uninitialized_memory()
    assert torch._C._get_deterministic_fill_uninitialized_memory() == own


def test_a_small_run_on_a_cpu_seeks_no_gpu_and_stays_deterministic(monkeypatch, caplog) -> None:
    monkeypatch.setattr("fedsim.runs.preparation.gpu.torch", None)
    assert not is_marked(simulate(nn.Linear(4, 3), pool=InlinePool(deterministic=False)))
    assert "pool.deterministic=false: has no effect on a CPU" in caplog.text


@pytest.mark.parametrize("gpu", ["cuda", "Apple GPU", None])
def test_an_idle_gpu_is_noted_once(gpu: str | None, monkeypatch, caplog) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpu == "cuda")
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: gpu == "Apple GPU")
    for seed in (0, 1):
        simulate(nn.Sequential(nn.Linear(4, 1024), nn.Linear(1024, 1024), nn.Linear(1024, 3)), seed=seed)
    wanted = [True] if gpu else []
    assert [str(gpu) in line for line in caplog.messages if "trains on the CPU" in line] == wanted
