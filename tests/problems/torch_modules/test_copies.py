"""A copy of a module trains as the module does, or the run is rejected."""

from __future__ import annotations

import copy
import logging
from argparse import Namespace
from collections import defaultdict
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from omegaconf import OmegaConf
from support import referring_modules
from support.referring_modules import WAYS, Net, uncopyable
from support.threaded import all_threads_work, assert_same, run
from support.torchscript import needs_torchscript
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

import fedsim
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.errors import ConfigError
from fedsim.core.messages.repeats import shown_texts
from fedsim.pool import InlinePool
from fedsim.pool.transport import pack_with_code, unpack_with_code
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.torch_modules.modules import copy_module
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF
from fedsim.strategies.heterofl import HeteroFL

RULE = partial(fedsim.LocalSGD, 0.1, 7, steps=2)
X = torch.randn(5, 1, 8, 8, generator=torch.Generator().manual_seed(0))
AT_SERVER = {"server_examples": 0.3}


def short(model: Any, strategy: Any = None, threads: int = 1, **more: Any) -> fedsim.Run:
    pool = InlinePool(threads=threads, thread_safe=threads > 1)
    return run(pool, model, strategy or FedAvg(RULE()), rounds=2, **more)


def distilled(model: Any) -> fedsim.Run:
    return short(model, FedDF(RULE(), steps=2, lr=0.01), problem=AT_SERVER)


def assert_same_model(one: fedsim.Run, other: fedsim.Run) -> None:
    torch.testing.assert_close(one.model, other.model, rtol=0, atol=0)


def gradients(module: nn.Module) -> list[Any]:
    for each in module.parameters():
        each.data = torch.linspace(-1, 2, each.numel()).view(each.shape)
    module(X).sin().sum().backward()
    return [each.grad for each in module.parameters()]


@pytest.mark.parametrize("way", WAYS)
def test_a_copy_uses_its_own_layers(way: str) -> None:
    original = Net(WAYS[way])
    flat = FlatModule(original)
    sent = copy.copy(flat) if way == "weak reference" else unpack_with_code(pack_with_code(flat))  # it has no pickle
    for other in (copy_module(copy_module(original)), copy.deepcopy(flat).module, sent.module):
        torch.testing.assert_close(gradients(other), gradients(Net()), rtol=0, atol=0)
    assert all(each.grad is None for each in original.parameters())


def test_a_copy_shares_what_does_not_lead_to_the_module(monkeypatch: pytest.MonkeyPatch) -> None:
    net, seen = Net(WAYS["global"]), []
    net.head.register_forward_hook(lambda *_: seen.append(net.training))
    net.scale.register_hook(lambda gradient: seen.append(net.training))
    net.late = eval("lambda: (MODEL, Any)", vars(referring_modules))
    experiment = SimpleNamespace(model=net, temperature=1)
    net.temperature = lambda: experiment.temperature
    other, experiment.temperature = copy_module(net).eval(), 2
    assert other.temperature() == 2
    gradients(other)
    assert seen == [False, False]
    monkeypatch.setattr(referring_modules, "Any", "changed")
    assert other.late() == (other, "changed")


@pytest.mark.parametrize("make", [lambda layers: dict.fromkeys(layers, 0), lambda _: {}, lambda _: defaultdict(int)])
def test_hooks_of_a_copy_record_its_values_under_the_users_layers(make: Any) -> None:
    net = Net()
    layer, scale = net.head, net.scale
    records = make([layer, scale])
    layer.register_forward_hook(lambda *_, layer=layer: records.update({layer: layer.bias[0].item()}))
    scale.register_hook(lambda _: records.update({scale: records.get(scale, 0) + 1}))
    for count in (1, 2):
        gradients(other := copy_module(copy_module(net)))
        assert (len(records), records[layer], records[scale]) == (2, -1, count)
    torch.testing.assert_close(
        gradients(unpack_with_code(pack_with_code(FlatModule(copy_module(other)))).module), gradients(Net())
    )


def test_a_run_records_in_the_variables_of_the_script() -> None:
    net, kept, given = Net(), [], []
    layer, experiment = net.head, SimpleNamespace(calls={net.head: 0})
    names, net.kept = {layer: "head"}, kept
    layer.register_forward_hook(lambda *_: experiment.calls.update({layer: experiment.calls[layer] + 1}))
    layer.register_forward_hook(lambda module, *_: kept.append(names[module]))
    layer.register_forward_hook(partial(lambda to, *_: to.append("head"), given))
    assert_same_model(short(net), short(Net))
    assert min(experiment.calls[layer], kept.count("head"), len(given)) > 8


@pytest.mark.parametrize("make", [dict, Namespace, SimpleNamespace, lambda **values: OmegaConf.create(values)])
def test_a_copy_sees_changed_settings(make: Any) -> None:
    net, settings = Net(), make(heat=1)
    state = {"model": net, "heat": 1}
    net.settings, net.read = settings, lambda: (settings, state["heat"], state["model"])
    net.args, net.counts = Namespace(heat=1), {"calls": 0}
    other, state["heat"] = copy_module(copy_module(net)), 2
    assert other.read()[1:] == (2, other)
    assert other.read()[0] is other.settings is settings
    assert other.args is net.args
    assert other.counts is not net.counts


def test_copies_beside_each_other_keep_their_activations_apart() -> None:
    net = Net(WAYS["scratch"])
    assert copy_module(net).kept is not net.kept
    net.kept.update(output=X, calls=1)
    assert copy_module(net).kept is not net.kept


@pytest.mark.parametrize("way", ["closure of parts", "hook", "global"])
def test_every_use_of_a_copy_trains_all_layers(way: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    helped, make, expected = all_threads_work(monkeypatch), partial(Net, WAYS[way]), short(Net)
    instance = make()
    assert_same_model(stored := short(instance, out=tmp_path / "run"), expected)
    torch.testing.assert_close(instance.state_dict(), Net().state_dict(), rtol=0, atol=0)
    assert stored.predict(X, module=instance).equals(stored.predict(X, module=Net))
    assert_same_model(short(make, threads=3), expected)
    assert helped == {"train", "forward"}
    assert_same_model(distilled(make), distilled(Net))
    assert_same_model(short([make, Net], FedDF(RULE(), steps=0)), short([Net, Net], FedDF(RULE(), steps=0)))


def test_private_steps_train_a_parameter_in_a_closure() -> None:
    def private(way: Any) -> fedsim.Run:
        net = Net(way)
        net.norm = nn.Identity()
        return short(net, privacy=ExampleNoise(clip=1.0, noise_multiplier=0.01))

    torch.testing.assert_close(private(WAYS["closure of parts"]).model, private(None).model)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@needs_torchscript
def test_a_layer_in_torchscript_is_trained_in_its_copies() -> None:
    net = Net()
    net.inner = torch.jit.script(net.inner)
    torch.testing.assert_close(distilled(net).model, distilled(Net).model)
    assert net.inner.weight.grad is None


class Stack(nn.Module):
    def __init__(self, is_behind: bool = False) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first, self.inner, self.head = nn.Linear(64, 8), nn.Linear(8, 8), nn.Linear(8, 3)
        self.behind = (lambda h: self.inner(h)) if is_behind else None

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        h = self.first(x.flatten(1)).relu()
        return self.head(h + (self.behind or self.inner)(h))


def test_a_narrow_model_trains_a_layer_behind_a_lambda() -> None:
    assert_same_model(short(partial(Stack, True), HeteroFL(RULE())), short(Stack, HeteroFL(RULE())))


@pytest.mark.parametrize("is_reentrant", [False, True])
def test_the_server_trains_through_a_checkpoint(is_reentrant: bool) -> None:
    def checkpointed(net: Any) -> Any:
        return lambda h: checkpoint(partial(Net.block, net), h, use_reentrant=is_reentrant and h.requires_grad)

    results = []
    for make in (Net, partial(Net, checkpointed)):
        found: list[Any] = []
        short(make, problem=AT_SERVER, observer=found.append)
        examples, x = found[0].server_examples, found[0].model.clone().requires_grad_()
        (examples.outputs(x) * examples.outputs(x + 1)).sum().backward()  # two models before one backward pass
        results.append((x.grad, examples.gradient(x), distilled(make).model))
    torch.testing.assert_close(*results)


def test_hooks_on_gradients_hold_at_the_server() -> None:
    def masked() -> nn.Module:
        net = Net()
        net.head.bias.register_hook(torch.zeros_like)
        net.scale.register_post_accumulate_grad_hook(lambda scale: [scale.grad.zero_(), None][1])
        return net

    model = distilled(masked).model
    assert model["head.bias"].equal(Net().head.bias)
    assert not model["scale"].any()


def test_a_module_whose_copy_differs_is_rejected_only_where_a_copy_is_needed(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    all_threads_work(monkeypatch)
    expected = short(Net)
    shown_texts().clear()
    with caplog.at_level(logging.WARNING, "fedsim"):
        assert_same_model(short(uncopyable, threads=3), expected)
    assert "one thread all the same, because a copy of Named" in caplog.text
    given = uncopyable()
    assert expected.predict(X, module=given).equals(expected.predict(X))
    torch.testing.assert_close(given.state_dict(), Net().state_dict(), rtol=0, atol=0)
    for attempt in (
        lambda: short(uncopyable()),
        lambda: distilled(uncopyable),
        lambda: short(uncopyable, HeteroFL(RULE())),
        lambda: short([Net, uncopyable], FedDF(RULE(), steps=0)),
    ):
        with pytest.raises(ConfigError, match="a copy of Named gets another"):
            attempt()


def test_a_loss_that_names_the_instance_is_rejected() -> None:
    net = Net()

    def penalised(outputs: torch.Tensor, targets: torch.Tensor) -> torch.Tensor:
        return cross_entropy(outputs, targets) + 0.01 * net.head.weight.square().sum()

    with pytest.raises(ConfigError, match="a copy of Net gets another"):
        short(net, problem={"loss": penalised})
    assert net.head.weight.grad is None


class Forgetful(Net):
    factor = 1.0

    def __init__(self) -> None:
        super().__init__()
        self.factor = 2.0

    def __getstate__(self) -> dict[str, Any]:
        return {name: each for name, each in vars(self).items() if name != "factor"}

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return super().forward(x) * self.factor


def test_threads_neither_train_nor_evaluate_a_copy_that_differs(monkeypatch: pytest.MonkeyPatch) -> None:
    all_threads_work(monkeypatch)
    assert_same(short(Forgetful, threads=3), short(Forgetful))


CALLS = 0


def test_the_check_changes_no_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    def outcome() -> Any:
        seen, count, generator = [], 0, torch.Generator().manual_seed(0)

        class Counting(Net):
            of_class = of_object = 0

            def forward(self, x: torch.Tensor) -> torch.Tensor:
                global CALLS
                nonlocal count
                CALLS, count, self.of_object, Counting.of_class = CALLS + 1, count + 1, 1, Counting.of_class + 1
                seen.append(len(x))
                return super().forward(x)

        net, before = Counting(), CALLS
        net.first = nn.LazyLinear(6)
        net.scale.register_hook(lambda gradient: gradient + 0 * torch.rand(6, generator=generator))
        model = short(net).manifest["model_sha256"]
        left = type(net.first), type(net.first.weight), net.of_object, net.norm.running_mean.tolist(), net.scale.grad
        return (
            model,
            seen,
            count,
            CALLS - before,
            Counting.of_class,
            left,
            torch.rand(()).item(),
            generator.get_state().tolist(),
        )

    checked = outcome()
    monkeypatch.setattr("fedsim.problems.checks.copy_checks.copy_fault", lambda *_: "")
    assert checked == outcome()


def test_compiled_architectures_stay_on_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.problems.checks.argument_checks.check_compiler", lambda: None)
    monkeypatch.setattr(torch, "compile", lambda module, **_: module)
    helped = all_threads_work(monkeypatch)
    short([Stack, Stack], FedDF(RULE(), steps=0), threads=3, problem={"compile": True})
    assert "train" not in helped


def _rare(h: torch.Tensor) -> torch.Tensor:
    return h * (torch.rand(len(h), 1) < 0.97)


def _in_checkpoint(is_reentrant: bool, net: Any) -> Any:
    def block(h: torch.Tensor) -> torch.Tensor:  # no trial has a batch of this size
        h = Net.block(net, h)
        return checkpoint(_rare, h, use_reentrant=is_reentrant) if net.training and len(h) > 4 else h

    return block


def _with_own_seed(net: Any) -> Any:
    def block(h: torch.Tensor) -> torch.Tensor:
        with torch.random.fork_rng():
            torch.manual_seed(1)
            return _rare(Net.block(net, h)) if net.training else Net.block(net, h)

    return block


@pytest.mark.parametrize("architectures", [1, 2])
@pytest.mark.parametrize("way", [partial(_in_checkpoint, False), partial(_in_checkpoint, True), _with_own_seed])
def test_code_that_restores_the_generator_stays_on_one_thread(
    way: Any, architectures: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    all_threads_work(monkeypatch)
    model = partial(Net, way) if architectures == 1 else [Net, partial(Net, way)]
    shown_texts().clear()
    with caplog.at_level(logging.WARNING, "fedsim"):
        assert_same(*(short(model, FedDF(RULE(), steps=0), threads) for threads in (1, 3)))
    assert "needs the global random generators" in caplog.text
