"""Which runs use Winograd's algorithm, and that it changes only their rounding."""

import signal
from functools import partial

import numpy as np
import pytest
import torch
from support import hashes
from support.deployed import difference, simulated
from support.grids import deployed, grid_of, killed
from torch import nn
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.core.errors import Interrupted
from fedsim.data.partitions import Natural
from fedsim.local_rules import SAM
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.models import ResNet18, ResNet18Gn, Vgg11, _Residual
from fedsim.runs.preparation import convolutions
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.heterofl import HeteroFL
from fedsim.strategies.local import Local
from fedsim.strategies.scaffold import Scaffold
from fedsim.training import threads
from fedsim.training.native import instruction_sets, winograd

pytestmark = pytest.mark.skipif(not instruction_sets(), reason="the C kernel is not available")


class Own(nn.Module):
    """Without ReLU, which a rounding error could switch."""

    def __init__(self, width=64, **options):
        super().__init__()
        self.first, self.norm = nn.Conv2d(1, width, 3, padding=1), nn.BatchNorm2d(width)
        self.second, self.head = nn.Conv2d(width, width, 3, **{"padding": "same"} | options), nn.Linear(4 * width, 3)

    def forward(self, x):
        x = self.second(self.norm(self.first(x)).sin()).tanh_()
        return self.head(nn.functional.adaptive_avg_pool2d(x, 2).view(len(x), -1))


def block():
    """A small part of the included ResNet."""
    layers = nn.Conv2d(1, 64, 1), nn.Tanh(), _Residual(64, 64, 1, 2), nn.AdaptiveAvgPool2d(1)
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64, 3))


def sequence(middle):
    layers = nn.Conv2d(1, 64, 1), nn.Conv2d(64, 64, 3, padding=1), middle(64), nn.Tanh()
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(64 * 64, 3))


def problem_of(model=block, **more):
    x, y = torch.randn(24, 1, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(24) % 3
    data = fedsim.Dataset(x, y, x[:9], y[:9], 3, train_ids=torch.arange(24) // 12)
    torch.manual_seed(0)
    return fedsim.Classification(data, model(), Natural(), validation=0, **more)


def run(problem, strategy=FedAvg, rule=fedsim.LocalSGD, rounds=1, **more):
    method = strategy(rule(lr=0.02, batch_size=4, steps=1))
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(method, problem, stop=stop, clients=2, cohort=2, eval_every=1, **more)


@pytest.fixture
def batches(monkeypatch):
    """The size of the batch in each call of C."""
    sizes, call = [], winograd._call

    def counted(images, *args, **kwargs):
        sizes.append(len(images))
        call(images, *args, **kwargs)

    monkeypatch.setattr(winograd, "_call", counted)
    return sizes


def without_winograd(monkeypatch):
    monkeypatch.setattr(convolutions, "use_winograd", lambda problem: None)


class Penalty(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        loss = batch.loss(module)
        gradients = torch.autograd.grad(loss, list(module.parameters()), create_graph=True)
        return loss + torch.cat([each.view(-1) for each in gradients]).square().sum()


class Checkpointed(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        return nn.functional.cross_entropy(checkpoint(module, batch.inputs, use_reentrant=False), batch.targets)


class OfOneNorm(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        loss = batch.loss(module)
        return loss * torch.autograd.grad(loss, module[2].body[1].bias, retain_graph=True)[0].norm()


def with_frozen_convolutions():
    module = block()
    for part in module.modules():
        if isinstance(part, nn.Conv2d):
            part.requires_grad_(False)
    return module


OWN = {"model": Own, "channels_last": True}
CASES = {
    "own module": (OWN, {}),
    "included block": ({}, {}),
    "second derivatives": (OWN, {"rule": Penalty}),
    "checkpoint": ({}, {"rule": Checkpointed}),
    "only norms are trained": ({"model": with_frozen_convolutions}, {}),
    "gradient of one norm": ({}, {"rule": OfOneNorm}),
    "second derivatives of the block": ({}, {"rule": Penalty}),
    "SAM": (OWN, {"rule": SAM}),
    "corrections": (OWN, {"strategy": Scaffold}),
    "asynchronous": (OWN, {"strategy": FedBuff}),
    "private norms": (OWN | {"private": "norms", "client_test": 0.3}, {}),
    "no padding": (OWN | {"model": partial(Own, padding="valid")}, {}),
    "reflection": (OWN | {"model": partial(Own, padding=1, padding_mode="reflect")}, {}),
    "submodels": (
        OWN | {"model": partial(sequence, partial(nn.GroupNorm, 1))},
        {"strategy": partial(HeteroFL, rates=[1, 0.5])},
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_run_has_the_model_metrics_and_times_of_torch(case, batches):
    of_problem, of_run = CASES[case]
    expected = run(problem_of(**of_problem), pool=InlinePool(kernel="torch"), **of_run)
    assert not batches
    ours = run(problem_of(**of_problem), **of_run)
    assert 4 in batches
    assert difference(ours.model, expected.model) < 1e-4
    assert ours.metrics["time"].tolist() == expected.metrics["time"].tolist()
    for column in ours.metrics.filter(like="loss"):
        assert ours.metrics[column].tolist() == pytest.approx(expected.metrics[column].tolist(), 1e-4, nan_ok=True)


def test_the_included_resnet_uses_it_in_steps_and_evaluations_but_not_in_predictions(batches, tmp_path):
    finished = run(problem_of(ResNet18Gn), out=tmp_path)
    assert set(batches) == {4, 9}
    assert "by Winograd's algorithm" in (tmp_path / "run.log").read_text()
    batches.clear()
    assert len(finished.predict(torch.randn(8, 1, 8, 8))) == 8
    assert not batches


@pytest.mark.parametrize("model", [ResNet18(), Vgg11(), Vgg11("group")], ids=["resnet18", "vgg11", "vgg11 with groups"])
def test_the_named_models_use_it_by_default(model, batches):
    x, y = torch.randn(8, 1, 16, 16, generator=torch.Generator().manual_seed(0)), torch.arange(8) % 2
    data = fedsim.Dataset(x, y, x[:5], y[:5], 2)
    problem = fedsim.Classification(data, model, validation=0)
    fedsim.simulate(FedAvg(), problem, clients=1, cohort=1, stop=fedsim.Stop(rounds=1))
    assert {8, 5} <= set(batches)


@pytest.mark.parametrize("kernel", ["auto", "torch"])
def test_the_log_denies_the_kernel_to_architectures_only_if_they_do_not_use_it(kernel, batches, tmp_path):
    run(problem_of(lambda: [block(), block()], client_test=0.3), Local, pool=InlinePool(kernel=kernel), out=tmp_path)
    assert bool(batches) == (kernel == "auto")
    assert ("not the kernel" in (tmp_path / "run.log").read_text()) == (kernel == "torch")


UNCHANGED = {
    "own module": ({"model": Own}, True),
    "maps of one pixel": ({"model": lambda: nn.Sequential(nn.AvgPool2d(8), Own())}, True),
    "few channels": ({"model": partial(Own, 48)}, False),
    "manual layers with a norm": ({"model": partial(sequence, nn.BatchNorm2d)}, True),
    "manual layers": ({"model": partial(sequence, nn.Identity)}, False),
    "dropout": ({"model": lambda: block().insert(3, nn.Dropout())}, True),
    "bfloat16": ({"precision": "bfloat16"}, False),
    "stride": (OWN | {"model": partial(Own, padding=4, stride=2)}, False),
    "dilation": (OWN | {"model": partial(Own, dilation=2)}, False),
    "groups": (OWN | {"model": partial(Own, 128, groups=2)}, False),
}


@pytest.mark.parametrize("case", UNCHANGED)
def test_other_models_keep_their_bits_and_the_log_says_if_the_setting_would_help(case, batches, monkeypatch, tmp_path):
    of_problem, would_help = UNCHANGED[case]
    found = run(problem_of(**of_problem), out=tmp_path)
    assert not batches
    assert ("problem.channels_last=true would" in (tmp_path / "run.log").read_text()) == would_help
    without_winograd(monkeypatch)
    assert hashes(found) == hashes(run(problem_of(**of_problem)))


@pytest.mark.parametrize("pool", [partial(InlinePool, threads=2), RayPool])
def test_threads_and_workers_change_no_bit(pool, monkeypatch):
    expected = run(problem_of(), pool=InlinePool(group=1, threads=1))
    monkeypatch.setattr(threads, "LAYER_MULTIPLICATIONS", 1)
    found = run(problem_of(), pool=pool())
    assert hashes(found) == hashes(expected)
    assert found.metrics["loss"].tolist() == expected.metrics["loss"].tolist()


def interrupt(rounds, sim):
    if sim.round == rounds:
        raise Interrupted("test", signal.SIGINT)


def test_a_resumed_run_has_the_same_bits(tmp_path):
    whole = partial(run, problem_of(), rounds=3)  # one problem, which must keep nothing from run to run
    expected = whole()
    with pytest.raises(Interrupted):
        whole(out=tmp_path, observer=partial(interrupt, 1))
    resumed = whole(out=tmp_path, resume=True)
    assert hashes(resumed) == hashes(expected)
    assert resumed.metrics["loss"].tolist() == expected.metrics["loss"].tolist()


def test_a_resumed_deployment_has_the_bits_of_a_simulation(tmp_path, monkeypatch, batches):
    monkeypatch.setattr(ResNet18Gn, "build", lambda self, shape, outputs: block())
    np.savez(tmp_path / "data.npz", x=np.random.default_rng(0).random((45, 8, 8)), y=np.arange(45) % 3)
    words = "problem=classification", "partition=iid", "data=npz", f"data.path={tmp_path / 'data.npz'}"
    grid = grid_of(tmp_path, *words, "model=resnet18_gn", "rounds=2")
    expected = simulated(grid, (0.0, 0.0, 0.0))
    killed(grid, lambda deployment: deployment.round == 1)
    assert difference(deployed(grid).model, expected.model) == 0
    assert batches
