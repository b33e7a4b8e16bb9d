"""The server's passes and DP-SGD follow ``pool.device``, here the stand-in for a GPU."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from support.gpu_runs import network, rule, simulate
from support.second_device import DEVICE, Traffic, second_device
from torch import Tensor, nn

import fedsim
from fedsim.pool.ray import RayPool
from fedsim.problems.models import Architectures
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF
from fedsim.training import private

CPU, AT_SERVER = {"device": "cpu"}, {"server_examples": 0.2}
SEEN: list[tuple[Any, ...]] = []


def flags() -> tuple[bool, bool]:
    return torch.backends.cudnn.deterministic, torch.backends.cuda.flash_sdp_enabled()


class Watching(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        if x.requires_grad and len(x) == 20:  # the server's examples
            x.register_hook(lambda gradient: SEEN.append((gradient.device, *flags())))
        return x.tanh()


class Tuning(FedAvg):
    def aggregate(self, fed: Any, replies: Any) -> Tensor:
        x, examples = super().aggregate(fed, replies).requires_grad_(), fed.server_examples
        (gradient,) = torch.autograd.grad(examples.loss(x) + examples.outputs(x).square().mean(), x)
        assert flags() == (False, True)
        return x.detach() - 0.1 * (gradient + examples.gradient(x))


@pytest.mark.parametrize("kind", ["own", "FedDF", "architectures"])
def test_the_server_computes_on_the_device_with_its_flags(kind: str) -> None:
    def run(pool: dict[str, Any]) -> fedsim.Run:
        SEEN.clear()
        model: Any = network(Watching(), nn.BatchNorm1d(6))
        if kind == "architectures":
            model = Architectures([model, network(Watching())])
        return simulate(model, Tuning(rule()) if kind == "own" else FedDF(rule(), steps=2), AT_SERVER, pool)

    expected = run(CPU)
    with second_device():
        torch.testing.assert_close(run({"fused_attention": True}).model, expected.model)
    assert set(SEEN) == {(DEVICE, True, False)}


class OnHardRows(FedAvg):
    def aggregate(self, fed, replies):
        examples = fed.server_examples
        x = super().aggregate(fed, replies).to(examples.device)
        return x - examples.gradient(x, examples.outputs(x)[:, 0].topk(9).indices)


@pytest.mark.parametrize("loss", [{"class_weights": [1, 2, 9]}, {"loss": nn.CrossEntropyLoss(torch.arange(1.0, 4))}])
def test_micro_batches_do_not_change_a_weighted_loss_of_the_server(loss) -> None:
    settings = {**AT_SERVER, **loss, "micro_batch": 2}
    expected = simulate(network(), OnHardRows(rule()), settings, CPU)
    with second_device():
        torch.testing.assert_close(simulate(network(), OnHardRows(rule()), settings).model, expected.model)


class Recurrent(nn.GRU):
    def forward(self, x):
        if x.device == DEVICE and x.requires_grad:
            SEEN.append((self.training, torch.backends.cudnn.enabled))
        return super().forward(x[None])[0][0]


def test_cudnn_gets_no_backward_pass_of_an_rnn_in_evaluation_mode() -> None:
    SEEN.clear()
    with second_device():
        simulate(network(Recurrent(6, 6)), FedDF(rule(), steps=1), AT_SERVER)
    assert set(SEEN) == {(True, True), (False, False)}


def waits(model: nn.Module, strategy: Any, **more: Any) -> int:
    with second_device(), Traffic() as traffic:
        simulate(model, strategy, **more)
    return traffic.waits.total()


def test_a_step_of_distillation_does_not_wait() -> None:
    assert len({waits(network(), FedDF(rule(), steps=steps), problem=AT_SERVER) for steps in (1, 3)}) == 1


@pytest.mark.parametrize("layer", [nn.ReLU(), nn.GELU(), nn.AlphaDropout()])
def test_a_private_step_does_not_wait(layer: nn.Module) -> None:
    methods = (FedAvg(fedsim.LocalSGD(steps=steps, batch_size=4)) for steps in (1, 2))
    assert len({waits(network(layer), each, privacy=fedsim.ExampleNoise()) for each in methods}) == 1


def test_a_private_batch_is_not_divided_for_a_processors_cache(monkeypatch) -> None:
    monkeypatch.setattr(private, "NUMBERS_AT_ONCE", 100)
    expected = simulate(network(nn.GELU()), pool=CPU, privacy=fedsim.ExampleNoise())
    with second_device() as calls:
        run = simulate(network(nn.GELU()), privacy=fedsim.ExampleNoise())
    assert calls["linalg_vector_norm", True] == run.events["steps"].sum()
    torch.testing.assert_close(run.model, expected.model)


def test_a_server_without_a_gpu_says_so(monkeypatch, caplog) -> None:
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    SEEN.clear()
    with second_device():
        pool = {"_assistance": RayPool(device="cuda")._assistance}
        simulate(network(Watching()), FedDF(rule(), steps=1), AT_SERVER, pool)
    assert {device.type for device, *_ in SEEN} == {"cpu"}
    assert caplog.text.count("the server's passes use the CPU") == 1
