"""Whole runs on a stand-in for a GPU give the results of the CPU, and compute on the device."""

from __future__ import annotations

from collections import UserDict
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from support.second_device import DEVICE, pool_on_device, second_device
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.rnn import pack_padded_sequence

import fedsim
from fedsim.cli import gpu_checks
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.core.tensors.gpu import reproducible
from fedsim.data.partitions import Iid
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.torch_modules.modules import copy_to_device, evaluation_mode
from fedsim.runs.trained import prediction
from fedsim.strategies.fedavg import FedAvg
from fedsim.sweeps.forking.gpus import GpuShares

X, Y = torch.randn(30, 4, generator=torch.Generator().manual_seed(0)), torch.arange(30) % 3
PAIRS, WEIGHTS = list(zip(X, Y.tolist(), strict=True)), torch.tensor([1.0, 2.0, 3.0])


def normalised() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 3))


class Tied(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second, self.last = (
            nn.Linear(4, 4),
            nn.Linear(4, 4),
            nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 3)),
        )
        self.second.weight, self.scale, self.device = self.first.weight, torch.full((4,), 0.5), torch.device("cpu")

    def forward(self, x: Tensor) -> Tensor:
        return self.last(self.second(self.first(x.to(self.device) * self.scale).tanh()))


class Encoded(UserDict):
    """Moves itself in place, as ``BatchEncoding`` and graphs do."""

    def to(self, device: torch.device) -> Encoded:
        self.data = {name: each.to(device) for name, each in self.data.items()}
        return self


class OfObject(nn.Linear):
    def forward(self, batch: Any, unused: Any) -> Tensor:
        return super().forward(batch["x"])


class Packing(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.rnn, self.last = nn.RNN(1, 2), nn.Linear(1, 3)

    def forward(self, x: Tensor, lengths: Tensor) -> Tensor:
        packed = pack_padded_sequence(x[..., None], lengths, batch_first=True)
        return self.last(packed.data[: len(x)] / lengths[:, None])


def lazy(collate: Callable[[Tensor], tuple[Any, ...]]) -> fedsim.Dataset:
    def joined(items: list[Any]) -> tuple[Any, ...]:
        return *collate(torch.stack([x for x, _ in items])), torch.tensor([y for _, y in items])

    return fedsim.Dataset.from_examples(PAIRS[:24], PAIRS[24:], collate=joined)


def median_error(outputs: Tensor, targets: Tensor) -> float:
    return float(np.median(outputs.numpy()[:, 0] - targets.numpy()))


KINDS: dict[str, Callable[[], dict[str, Any]]] = {
    "chain": lambda: {"model": nn.Sequential(nn.Linear(4, 3)), "metrics": ["auc", "macro_f1", median_error]},
    "personal": lambda: {"model": normalised(), "private": "head", "client_test": 0.2},
    "tied weights": lambda: {"model": Tied()},
    "frozen": lambda: {"model": nn.Sequential(nn.Linear(4, 5).requires_grad_(False), nn.Linear(5, 3))},
    "loss with weights": lambda: {"model": normalised(), "loss": nn.CrossEntropyLoss(WEIGHTS)},
    "closure": lambda: {"model": normalised(), "loss": lambda x, y: functional.cross_entropy(x, y, WEIGHTS)},
    "object": lambda: {"model": OfObject(4, 3), "data": lazy(lambda x: (Encoded(x=x), x))},
    "lengths": lambda: {"model": Packing(), "data": lazy(lambda x: (x, torch.full((len(x),), 3)))},
}  # fmt: skip


def simulate(settings: dict[str, Any], pool: InlinePool, **more: Any) -> fedsim.Run:
    problem = fedsim.Classification(
        **{"data": fedsim.Dataset(X[:24], Y[:24], X[24:], Y[24:], 3)} | settings, partition=Iid()
    )
    strategy = FedAvg(fedsim.LocalSGD(lr=0.1, batch_size=6))
    return fedsim.simulate(strategy, problem, pool=pool, stop=fedsim.Stop(rounds=1), clients=2, cohort=2, **more)


@pytest.mark.parametrize("kind", KINDS)
def test_a_run_trains_and_evaluates_on_the_device(kind: str) -> None:
    settings = KINDS[kind]()
    expected, pool = simulate(settings, InlinePool()), pool_on_device()
    with second_device() as calls:
        opening = pool.open
        pool.open = lambda *given: (opening(*given), calls.clear())
        found = simulate(settings, pool)
    assert calls["addmm", True]
    assert not calls["addmm", False]
    torch.testing.assert_close(found.model, expected.model, rtol=0, atol=1e-5)
    np.testing.assert_allclose(found.metrics.to_numpy(float), expected.metrics.to_numpy(float), atol=1e-5)


def test_a_module_and_a_loss_may_be_on_the_device_already(monkeypatch: pytest.MonkeyPatch) -> None:
    module, loss = Tied(), nn.CrossEntropyLoss(WEIGHTS)
    expected = simulate({"model": module, "loss": loss}, InlinePool())
    monkeypatch.setattr("fedsim.runs.trained.prediction.available_device", lambda _, name: name or str(DEVICE))
    with second_device() as calls:
        there = copy_to_device(module, DEVICE)
        found = simulate({"model": there, "loss": copy_to_device(loss, DEVICE)}, pool_on_device())
        calls.clear()
        predicted = found.predict(X[24:])
    assert there.first.weight.device == DEVICE
    assert calls["addmm", True] == 3
    torch.testing.assert_close(found.model, expected.model, rtol=0, atol=1e-5)
    np.testing.assert_allclose(predicted, expected.predict(X[24:], device="cpu"), atol=1e-5)


@pytest.mark.parametrize("is_wrong", [False, True])
def test_the_doctor_compares_a_device_with_the_cpu(
    is_wrong: bool, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    for place in ("cli.gpu_checks.available_device", "runs.trained.prediction.available_device"):
        monkeypatch.setattr(f"fedsim.{place}", lambda _, name: name)
    monkeypatch.setattr(
        "fedsim.cli.gpu_checks.InlinePool", lambda device: InlinePool() if device == "cpu" else pool_on_device()
    )
    name = "BatchNorm, examples read in batches"  # the stand-in is too slow for all
    monkeypatch.setattr(gpu_checks, "MODELS", {name: gpu_checks.MODELS[name]})
    for check in ("_packages", "_flower", "_native", "_data", "_same_bits"):
        monkeypatch.setattr(f"fedsim.cli.doctor.{check}", str)
    if is_wrong:
        monkeypatch.setattr(nn.Tanh, "forward", lambda _, x: x.tanh() if x.is_cpu else x.sigmoid())
    with second_device():
        assert main(["doctor", "--device", str(DEVICE)]) == is_wrong, capsys.readouterr().out
    assert ("differ from the CPU's" in capsys.readouterr().out) == is_wrong


def test_a_gpu_may_be_chosen_by_its_number(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr(torch.cuda, "get_device_name", lambda _: "H100")
    assert InlinePool(device="cuda:1").identity() == InlinePool(device="cuda").identity()
    assert RayPool(device="cuda:1").worker_resources({"CPU": 8, "GPU": 2}) == (1, 0)
    for name, reason in (("cuda:2", "finds only 2 GPUs"), ("cuda:-1", "such as cuda:1"), ("cuda:", "such as cuda:1")):
        with pytest.raises(ConfigError, match=f"^device={name}: .*{reason}"):
            InlinePool(device=name)
    assert main(["doctor", "--device", "cuda:2"]) == 2
    assert "--device=cuda:2" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("devices", "jobs", "expected"),
    [
        (["cuda"] * 3 + ["cpu"], None, [0, 1, None]),
        (["cuda:1"] * 3, None, [1]),
        (["cuda:1"] * 4, 3, [1, 1, 1]),
        (["cuda:0"] * 3 + ["cuda:1"] * 3, 4, [0, 0, 1, 1]),
    ],
)
def test_a_sweep_divides_its_members_among_the_gpus(
    devices: list[str], jobs: int | None, expected: list[int | None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr("fedsim.sweeps.forking.gpus.RUNS_PER_GPU", 1)
    shares = GpuShares(devices, jobs)
    assert [shares.take(str(at), each) for at, each in enumerate(devices) if shares.has_room(each)] == expected
    assert not shares.has_room(devices[0])
    shares.release("0")
    assert shares.has_room(devices[0])


def test_either_way_to_set_the_precision_of_convolutions_holds() -> None:
    cudnn, before = torch.backends.cudnn, torch.backends.cudnn.conv.fp32_precision
    try:
        for precision in (before, "ieee"):
            cudnn.conv.fp32_precision = precision
            with reproducible(torch.device("cuda")):
                assert cudnn.conv.fp32_precision == precision
                assert not torch.backends.cuda.mem_efficient_sdp_enabled()
            assert cudnn.conv.fp32_precision == precision
    finally:
        cudnn.conv.fp32_precision = before


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_an_evaluation_gets_an_aligned_copy_of_the_bias_of_attention(dtype: torch.dtype) -> None:
    attention = nn.MultiheadAttention(4, 2, dtype=dtype)
    with second_device():
        there, vector = copy_to_device(attention, DEVICE), torch.arange(14, dtype=dtype).to(DEVICE)
        there.in_proj_bias.data = vector[2:]
        with evaluation_mode(there):
            assert there.in_proj_bias.data_ptr() % (4 * dtype.itemsize) == 0
            assert there.in_proj_bias.tolist() == list(range(2, 14))
        assert there.in_proj_bias.data_ptr() == vector[2:].data_ptr()


@pytest.mark.parametrize(("gpus", "expected"), [(2, "cuda:1"), (1, "cuda"), (0, "cpu")])
def test_a_run_from_python_predicts_on_its_gpu_if_the_machine_has_it(gpus: int, expected: str, monkeypatch) -> None:
    run = simulate({"model": nn.Linear(4, 3)}, InlinePool())
    pool = RayPool(device="cuda:1")
    run.manifest.update(pool=pool.description(), execution=pool.identity())
    run.config.pop("pool", None)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: gpus > 0)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: gpus)
    assert prediction._device_of(run) == expected
