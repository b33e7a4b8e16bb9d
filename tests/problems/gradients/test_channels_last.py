"""``problem.channels_last`` changes the memory format within forward passes, and nothing else."""

from __future__ import annotations

import copy
import pickle
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from support import StopAfter, StoppedError, hashes
from support.deployed import difference, simulated
from support.grids import deployed, grid_of
from support.threaded import all_threads_work, assert_same, run
from support.torchscript import needs_torchscript
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.communication.compression import TopK
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.randomness import Randomness
from fedsim.data import Iid
from fedsim.devices.device_classes import DeviceCompute
from fedsim.local_rules.sam import SAM
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.problems.supervised_state.held_objects import model_of
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.moon import Moon
from fedsim.strategies.scaffold_m import ScaffoldMomentum
from fedsim.training.backend import _vmapped

ON = {"channels_last": True}
X, Y = torch.randn(12, 1, 8, 8, generator=torch.Generator().manual_seed(0)), torch.arange(12) % 3


class Net(nn.Module):
    """Ends with ``view``, as in PyTorch's older tutorials, unless it gets another function."""

    def __init__(
        self, norm: Callable[[int], nn.Module] = nn.BatchNorm2d, flatten: Callable[[Tensor], Tensor] | None = None
    ) -> None:
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(1, 8, 3), norm(8), nn.SiLU(), nn.Conv2d(8, 8, 3, groups=8), nn.Tanh())
        self.head, self.flatten = nn.Linear(128, 3), flatten

    def forward(self, x: Tensor) -> Tensor:
        x = self.body(x)
        return self.head(x.view(-1, 128) if self.flatten is None else self.flatten(x))


def frozen() -> nn.Module:
    module = Net()
    module.body.requires_grad_(False).eval()
    return module


GROUP_NORM = partial(Net, partial(nn.GroupNorm, 2))


def prepared(module: Any, **settings: Any) -> fedsim.Classification:
    problem = fedsim.Classification(fedsim.Dataset(X, Y, X, Y, 3), module, Iid(), validation=0, **settings)
    problem.prepare(1, Randomness(0))
    return problem


@pytest.fixture
def formats(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """Gets for each call of a ``Conv2d`` whether its output has the channels last."""
    found, plain = [], nn.Conv2d._conv_forward

    def noting(*arguments: Any) -> Tensor:
        output = plain(*arguments)
        found.append(not output.is_contiguous())
        return output

    monkeypatch.setattr(nn.Conv2d, "_conv_forward", noting)
    return found


@pytest.mark.parametrize("norm", [nn.BatchNorm2d, partial(nn.GroupNorm, 2), lambda _: nn.Dropout(0.5)])
def test_a_gradient_has_the_bits_of_plain_torch_in_this_format(norm: Any) -> None:
    module = Net(norm)
    problem = prepared(module, **ON)
    gradient = problem.gradient(model_of(problem).initial.clone(), 0, None, 7)
    plain, (x, y) = copy.deepcopy(module).to(memory_format=torch.channels_last), problem.examples(0)
    plain.flatten = nn.Flatten()
    torch.manual_seed(7)
    functional.cross_entropy(plain(x), y).backward()
    expected = torch.cat([each.grad.flatten() for each in plain.parameters()])
    assert torch.equal(gradient[: len(expected)], expected)


def test_a_run_gives_the_model_of_a_plain_loop_in_the_usual_format(tmp_path: Path) -> None:
    module = Net()
    problem = fedsim.Classification(fedsim.Dataset(X, Y, X, Y, 3), module, Iid(), validation=0, **ON)
    strategy = FedAvg(fedsim.LocalSGD(0.1, steps=3, batch_size=None))
    done = fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=2), clients=1, cohort=1, out=tmp_path / "run")
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    for _ in range(6):
        optimizer.zero_grad()
        functional.cross_entropy(module(X), Y).backward()
        optimizer.step()
    saved = fedsim.load(tmp_path / "run")
    for name, expected in module.state_dict().items():
        if expected.is_floating_point():
            torch.testing.assert_close(saved.model[name], expected)
            assert saved.model[name].stride() == expected.stride()
    assert done.metrics["loss"].iloc[-1] == pytest.approx(functional.cross_entropy(module.eval()(X), Y).item(), 1e-5)
    predicted = done.predict(X).filter(like="probability").to_numpy()
    assert predicted == pytest.approx(module(X).softmax(1).detach().numpy(), abs=1e-5)
    assert saved.setting("problem.channels_last") is True


class Direct(fedsim.LocalSGD):
    def client_loss(self, module: nn.Module, batch: Any, client: Any) -> Tensor:
        return functional.cross_entropy(module(batch.inputs), batch.targets)


WAYS: dict[str, Callable[[], dict[str, Any]]] = {
    "BatchNorm": lambda: {"model": Net},
    "private layers": lambda: {"model": Net, "problem": {"private": "head", "buffers": "local", "client_test": 0.3}},
    "micro batches": lambda: {"model": GROUP_NORM, "problem": {"micro_batch": 4}},
    "frozen backbone": lambda: {"model": frozen},
    "DP-SGD": lambda: {"model": GROUP_NORM, "privacy": ExampleNoise()},
    "SAM": lambda: {"model": Net, "strategy": FedAvg(SAM())},
    "SCAFFOLD-M": lambda: {"model": GROUP_NORM, "strategy": ScaffoldMomentum()},
    "MOON": lambda: {"model": Net, "strategy": Moon()},
    "own loss": lambda: {"model": Net, "strategy": FedAvg(Direct())},
    "compression": lambda: {"model": GROUP_NORM, "compression": TopK()},
    "asynchronous": lambda: {"model": Net, "strategy": FedBuff(buffer_size=2)},
    "time by outputs": lambda: {"model": Net, "system": fedsim.System(DeviceCompute("pi4"))},
}


def run_with(way: str, pool: Any, is_on: bool = True, **more: Any) -> fedsim.Run:
    settings = WAYS[way]()
    return run(pool, **settings | {"problem": settings.get("problem", {}) | {"channels_last": is_on}}, **more)


@pytest.mark.parametrize("way", WAYS)
def test_only_the_rounding_changes(way: str, formats: list[bool]) -> None:
    usual = run_with(way, InlinePool(), is_on=False)
    assert not any(formats)
    # The last round trains and evaluates, and tries nothing.
    other = run_with(way, InlinePool(), observer=lambda sim: sim.version < 2 and formats.clear())
    assert all(formats)
    assert formats or way == "frozen backbone"
    torch.testing.assert_close(dict(other.model), dict(usual.model))
    assert other.metrics["time"].tolist() == usual.metrics["time"].tolist()


@pytest.mark.parametrize("way", WAYS)
def test_threads_and_groups_change_no_bit(way: str, monkeypatch: pytest.MonkeyPatch) -> None:
    helped = all_threads_work(monkeypatch)
    assert_same(run_with(way, InlinePool(threads=1, group=1)), run_with(way, InlinePool(threads=3)))
    assert "train" in helped or way in ("own loss", "MOON")


def test_workers_change_no_bit() -> None:
    assert_same(run_with("BatchNorm", InlinePool()), run_with("BatchNorm", RayPool(2)))


def test_a_resume_changes_no_bit_and_needs_the_same_format(tmp_path: Path) -> None:
    stored = {"out": tmp_path / "run", "checkpoint": fedsim.CheckpointSchedule(seconds=None, events=3)}
    with pytest.raises(StoppedError):
        run_with("BatchNorm", InlinePool(), observer=StopAfter(3), **stored)
    with pytest.raises(fedsim.ConfigError, match="channels_last"):
        run_with("BatchNorm", InlinePool(), is_on=False, resume=True, **stored)
    resumed, usual = run_with("BatchNorm", InlinePool(), resume=True, **stored), run_with("BatchNorm", None, False)
    assert hashes(resumed) == hashes(run_with("BatchNorm", InlinePool())) != hashes(usual)


def test_the_nodes_of_a_deployment_use_it(tmp_path: Path, formats: list[bool]) -> None:
    settings = "problem=classification", "model=lenet", "problem.label_smoothing=0.1", "local.steps=2", "eval_every=0"
    grid = grid_of(tmp_path, *settings, "partition=iid", "problem.channels_last=true")
    done = deployed(grid, observer=lambda deployment: deployment.version < 1 and formats.clear())
    assert formats
    assert all(formats)
    assert difference(done.model, simulated(grid, (1.0, 1.0, 1.0)).model) <= 1e-6


def test_stacks_of_clients_do_not_ignore_it() -> None:
    assert _vmapped(prepared(GROUP_NORM), torch.device("cpu")).engines
    # vmap cannot convert a stack of weights.
    assert not _vmapped(prepared(GROUP_NORM, **ON), torch.device("cpu")).engines


def test_a_convolution_that_would_damage_memory_keeps_the_usual_format(formats: list[bool]) -> None:
    body = nn.Conv2d(1, 3, 3), nn.Conv2d(3, 4, 1, stride=2), nn.SiLU(), nn.Conv2d(4, 4, 2)
    problem = prepared(nn.Sequential(*body, nn.Flatten(), nn.Linear(16, 3)), **ON)
    formats.clear()
    problem.gradient(problem.initial(), 0, None, 0)
    assert formats == [True, False, True]


def test_a_loss_may_take_a_view_of_the_outputs() -> None:
    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return functional.cross_entropy(outputs.view(len(outputs), -1), targets)

    data = fedsim.Dataset(X, Y, X, Y, 3)
    problem = fedsim.Classification(data, nn.Conv2d(1, 2, 7), Iid(), loss=loss, metrics=[], validation=0, **ON)
    problem.prepare(1, Randomness(0))
    assert problem.gradient(problem.initial(), 0, None, 0).any()


@pytest.mark.parametrize(
    ("layers", "reason"),
    [
        ((nn.Flatten(), nn.Linear(64, 3)), "the model calls no 2-d convolution"),
        ((nn.Conv2d(1, 2, 7), nn.Flatten(), nn.Linear(8, 3)), "fedsim trains this model without autograd"),
    ],
)
def test_a_setting_without_effect_is_reported(layers: Any, reason: str, caplog: pytest.LogCaptureFixture) -> None:
    line = prepared(nn.Sequential(*layers), **ON).remarks[-1]
    assert line.startswith(f"problem.channels_last=true: has no effect, {reason}")
    assert line in caplog.text


def writes_into_view(x: Tensor) -> Tensor:
    x = x + 0
    if torch.is_grad_enabled():  # no trial of the outputs sees this
        x.view(-1, 128)[:, :50] = 0
    return x.flatten(1)


def writes_behind_view(x: Tensor) -> Tensor:
    x = x + 0
    flat = x.view(-1, 128)
    x[:, :3] *= 2
    return flat


def writes_into_one_of_two_views(x: Tensor) -> Tensor:
    y = x + 0
    first, second = y.view(-1, 128), y.view(-1, 2, 64)
    second.add_((x - x.detach()).reshape(-1, 2, 64))  # changes only the gradient
    return first


def activates_view(x: Tensor) -> Tensor:
    return (x + 0).view(-1, 128).relu_()


@pytest.mark.parametrize(
    "flatten", [writes_into_view, writes_behind_view, writes_into_one_of_two_views, activates_view]
)
def test_a_view_shares_writes_with_its_tensor(flatten: Any) -> None:
    module = Net(flatten=flatten)
    problem = prepared(module, **ON)
    gradient = problem.gradient(model_of(problem).initial.clone(), 0, None, 7)
    functional.cross_entropy(module(X), Y).backward()
    expected = torch.cat([each.grad.flatten() for each in module.parameters()])
    torch.testing.assert_close(gradient[: len(expected)], expected)
    with problem.call.without_gradients():
        torch.testing.assert_close(problem.call(module, X, Y).outputs, module(X))


def test_a_view_shares_writes_in_the_gradients_of_single_examples() -> None:
    model = partial(GROUP_NORM, flatten=writes_into_view)
    usual, other = (run(None, model=model, privacy=ExampleNoise(), problem=each) for each in ({}, ON))
    torch.testing.assert_close(dict(other.model), dict(usual.model))


def writes_into_flattened(x: Tensor) -> Tensor:
    x = x + 0
    x.flatten(1).mul_(2)
    return x.flatten(1)


@pytest.mark.parametrize(
    ("flatten", "reason"),
    [
        (writes_into_flattened, "gives other outputs"),
        (partial(checkpoint, nn.Flatten(), use_reentrant=False), "gradient checkpointing"),
        (partial(checkpoint, nn.Flatten(), use_reentrant=True), "gradient checkpointing"),
        pytest.param("script", "TorchScript", marks=needs_torchscript),
    ],
)
@pytest.mark.filterwarnings("ignore")  # of TorchScript, and of checkpoints in evaluations
def test_a_module_that_cannot_use_it_is_rejected(flatten: Any, reason: str) -> None:
    module = Net(flatten=torch.jit.script(nn.Flatten()) if flatten == "script" else flatten)
    prepared(module)
    with pytest.raises(fedsim.ConfigError, match=rf"^problem.channels_last=true: Net .*{reason}.*; leave it out$"):
        prepared(module, **ON)


@pytest.mark.parametrize("settings", [{"channels_last": "often"}, {"compile": True, **ON}])
def test_wrong_settings_are_rejected(settings: dict[str, Any]) -> None:
    with pytest.raises(fedsim.ConfigError, match=r"^channels_last="):
        fedsim.Classification(**settings)


class OwnMeaning(fedsim.Classification):
    def __init__(self, channels_last: bool = True) -> None:
        self.channels_last = channels_last
        super().__init__(fedsim.Dataset(X, Y, X, Y, 3), Net, Iid())


def test_a_subclass_keeps_its_own_attribute(formats: list[bool]) -> None:
    problem = pickle.loads(pickle.dumps(OwnMeaning()))
    problem.prepare(1, Randomness(0))
    problem.gradient(model_of(problem).initial.clone(), 0, None, 0)
    assert problem.channels_last is True
    assert not any(formats)


class DirectGroupNorm(nn.GroupNorm):
    def forward(self, x: Tensor) -> Tensor:
        return torch.group_norm(x, self.num_groups, self.weight, self.bias, self.eps, cudnn_enabled=False)


@pytest.mark.parametrize("norm", [nn.GroupNorm, DirectGroupNorm])
def test_group_norm_is_trained_after_a_frozen_convolution(norm: Any) -> None:
    """Torch alone crashes in this format, because the input of the norm needs no gradient."""
    module = Net(partial(norm, 2, eps=0.1))
    module.body[0].requires_grad_(False)
    problem = prepared(module, **ON)
    trained = [each for each in module.parameters() if each.requires_grad]
    expected = torch.autograd.grad(functional.cross_entropy(module(X), Y), trained)
    gradient = problem.gradient(problem.initial(), 0, None, 0)
    torch.testing.assert_close(gradient, torch.cat([each.flatten() for each in expected]))
