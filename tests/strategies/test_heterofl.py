"""HeteroFL, FedRolex and federated dropout, against plain loops over small models that are cut out by hand."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from support.every_strategy import run
from support.scripted import hashes, interrupted
from torch import Tensor, nn
from torch.nn import functional

import fedsim
from fedsim import LocalSGD
from fedsim.core.randomness import Randomness
from fedsim.devices import Energy
from fedsim.devices.compute import ConstantCompute, LinearCompute
from fedsim.devices.device_classes import DeviceCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.optimizers import AdamW
from fedsim.pool import InlinePool
from fedsim.problems.base import details_of
from fedsim.problems.gradients.narrowing import Narrowing
from fedsim.problems.models import LeNet, Mlp, ResNet18Gn
from fedsim.problems.uses.trainer_copies import narrow_problem
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.heterofl import FederatedDropout, FedRolex, HeteroFL

State = dict[str, Tensor]
STEPS = LocalSGD(lr=0.02, batch_size=None, steps=2)


def problem_of(model: Any, side: int = 6, classes: int = 3, **more: Any) -> fedsim.Classification:
    """Random images; the weights of a module are drawn again, so that they depend on no other test."""
    rng, n = np.random.default_rng(0), max(40, 5 * classes)
    data = rng.normal(size=(n, 1, side, side)).astype(np.float32), np.arange(n) % classes
    if isinstance(model, nn.Module):
        for each in model.parameters():
            each.data = torch.from_numpy(rng.normal(0, 0.3, each.shape)).to(each.dtype)
    return fedsim.Classification(data, model, **{"partition": fedsim.data.Iid(), "validation": 0.0} | more)


def simulate(strategy: Any, problem: Any, rounds: int = 2, system: Any = None, **more: Any) -> fedsim.Run:
    """Two clients, of which the second is faster."""
    system, stop = system or fedsim.System(LinearCompute()), fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem, system, stop=stop, **{"clients": 2, "cohort": 2, "eval_every": 0} | more)


def narrowing(model: Any, rate: float, **more: Any) -> Narrowing:
    problem = problem_of(model, **more)
    problem.prepare(2, Randomness(0))
    return details_of(problem).narrowed(rate, scaled=True)


# ---- a plain loop --------------------------------------------------------------------------------------


class Net(nn.Module):
    """Its layers are declared in another order than they are called, and ``forward`` states a width."""

    def __init__(self) -> None:
        super().__init__()
        self.last, self.second, self.first = nn.Linear(6, 3), nn.Linear(16, 6), nn.Conv2d(1, 4, 3)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(self.first(x).relu(), 2).view(-1, 16)
        return self.last(self.second(x).tanh())


def sequence(first: dict[str, nn.Module], inputs: int) -> nn.Module:
    module = nn.Sequential()
    for name, layer in (first | {"second": nn.Linear(inputs, 6), "tanh": nn.Tanh(), "last": nn.Linear(6, 3)}).items():
        module.add_module(name, layer)
    return module


def convolution(**norm: nn.Module) -> nn.Module:
    after = {"relu": nn.ReLU(), "pool": nn.MaxPool2d(2), "flat": nn.Flatten()}
    return sequence({"first": nn.Conv2d(1, 4, 3), **norm, **after}, 16)


class Normalised(nn.Module):
    """A class without manual layers, so that its own ``forward`` trains."""

    def __init__(self) -> None:
        super().__init__()
        self.last, self.second, self.first = nn.Linear(6, 3), nn.Linear(16, 6), nn.Conv2d(1, 4, 3)
        self.norm = nn.GroupNorm(2, 4)

    def forward(self, x: Tensor) -> Tensor:
        x = functional.max_pool2d(self.norm(self.first(x)).relu(), 2)
        return self.last(torch.tanh(self.second(x.view(x.size(0), -1))))


class Wired(nn.Module):
    """Linear layers, which a function connects."""

    def __init__(self, wiring: Callable[[Any, Tensor], Any]) -> None:
        super().__init__()
        self.wiring, self.a, self.b, self.c = wiring, nn.Linear(36, 4), nn.Linear(4, 6), nn.Linear(6, 4)
        self.last = nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Any:
        return self.last(self.wiring(self, self.a(x.flatten(1))))


MODELS: dict[str, Callable[[], nn.Module]] = {
    "chain": lambda: sequence({"flat": nn.Flatten(), "first": nn.Linear(36, 4), "relu": nn.ReLU()}, 4),
    "convolution": convolution,
    "class": Net,
    "class with a norm": Normalised,
    "groups": lambda: convolution(norm=nn.GroupNorm(2, 4)),
}


def logits(w: State, x: Tensor, rate: float) -> Tensor:
    """The forward pass of all ``MODELS``, with the scaler."""
    if w["first.weight"].ndim == 2:
        x = (functional.linear(x.flatten(1), w["first.weight"], w["first.bias"]) / rate).relu()
    else:
        x = functional.conv2d(x, w["first.weight"], w["first.bias"])
        x = functional.group_norm(x, 2, w["norm.weight"], w["norm.bias"]) if "norm.weight" in w else x / rate
        x = functional.max_pool2d(x.relu(), 2).flatten(1)
    x = (functional.linear(x, w["second.weight"], w["second.bias"]) / rate).tanh()
    return functional.linear(x, w["last.weight"], w["last.bias"])


def loss_of(x: Tensor, y: Tensor, rate: float, has_class: Tensor, w: State) -> Tensor:
    return functional.cross_entropy(logits(w, x, rate) * has_class, y)


def gradient_of(loss: Callable[[State], Tensor], w: State) -> State:
    w = {name: x.clone().requires_grad_() for name, x in w.items()}
    return dict(zip(w, torch.autograd.grad(loss(w), list(w.values())), strict=True))


def places(model: State, t: int, rate: float) -> dict[str, Any]:
    """FedRolex's indices into each tensor in the round ``t``."""
    one, two = (sorted((t + unit) % width for unit in range(int(rate * width))) for width in (4, 6))
    pixels = model["second.weight"].shape[1] // 4
    columns = [unit * pixels + pixel for unit in one for pixel in range(pixels)]
    special = {"second.weight": np.ix_(two, columns), "second.bias": two, "last.weight": np.ix_(range(3), two)}
    return dict.fromkeys(model, one) | special | {"last.bias": [0, 1, 2]}


def plain_loop(model: State, problem: Any, change: Callable[..., State], mask: bool = False) -> State:
    """Three rounds of FedRolex with the rates 1/2 and 1. ``change`` gets a client, its loss, its model and places."""
    for t in range(3):
        total, holders = ({name: torch.zeros_like(x) for name, x in model.items()} for _ in range(2))
        for client, rate in enumerate((0.5, 1.0)):
            (x, y), at = problem.examples(client), places(model, t, rate)
            has = y.bincount(minlength=3) > 0 if mask else torch.ones(3, dtype=torch.bool)
            loss = partial(loss_of, x, y, rate, has)
            for name, delta in change(client, loss, {name: x[at[name]] for name, x in model.items()}, at).items():
                held = has.view(3, *[1] * (delta.ndim - 1)) if name.startswith("last") else 1
                total[name][at[name]] += held * delta
                holders[name][at[name]] += held
        model = {name: x + total[name] / holders[name].clamp_min(1) for name, x in model.items()}
    return model


def two_steps(client: int, loss: Any, start: State, at: Any) -> State:
    w = start
    for _ in range(2):
        gradient = gradient_of(loss, w)
        w = {name: w[name] - STEPS.lr * gradient[name] for name in w}
    return {name: w[name] - start[name] for name in w}


def assert_is_the_loop(name: str, change: Any, local: LocalSGD = STEPS, problem: Any = None, **more: Any) -> None:
    problem = problem_of(MODELS[name](), **(problem or {}))
    start, mask = copy.deepcopy(problem.model.state_dict()), more.pop("mask", False)
    strategy = FedRolex(local, rates=[1, 0.5], scaler_clip=None, mask_classes=mask)
    done = simulate(strategy, problem, rounds=3, **more)
    torch.testing.assert_close(dict(done.model), plain_loop(start, problem, change, mask))


@pytest.mark.parametrize("way", ["auto", "torch", "autograd"])
@pytest.mark.parametrize("name", MODELS)
def test_rounds_are_those_of_a_plain_loop(name: str, way: str) -> None:
    problem = {"class_weights": [1, 1, 1]} if way == "autograd" else {}
    assert_is_the_loop(name, two_steps, problem=problem, pool=InlinePool(kernel=way.replace("autograd", "auto")))


def test_absent_classes_are_left_out_of_loss_and_mean() -> None:
    class ByClass(fedsim.data.Iid):
        def holders(self, table: Any, clients: int, randomness: Any) -> Any:
            return (table.labels > 0).astype(np.int64)

    assert_is_the_loop("class", two_steps, problem={"partition": ByClass()}, mask=True)


def test_the_error_feedback_of_a_number_waits_until_its_client_holds_it_again() -> None:
    whole = MODELS["chain"]().state_dict()
    errors = [{name: torch.zeros_like(x) for name, x in whole.items()} for _ in range(2)]

    def larger_half(client: int, loss: Any, start: State, at: Any) -> State:
        wanted = {name: x + errors[client][name][at[name]] for name, x in two_steps(client, loss, start, at).items()}
        sizes = torch.cat([x.abs().flatten() for x in wanted.values()])
        sent = {name: x * (x.abs() >= sizes.topk(round(len(sizes) * 0.4)).values[-1]) for name, x in wanted.items()}
        for name in sent:
            errors[client][name][at[name]] = wanted[name] - sent[name]
        return sent

    assert_is_the_loop("chain", larger_half, compression=fedsim.TopK(0.4))


def test_the_memory_of_a_kept_optimizer_stays_with_its_numbers() -> None:
    whole, adam = MODELS["chain"]().state_dict(), AdamW(eps=0.01, weight_decay=0)
    memory = [{name: torch.zeros(2, *x.shape) for name, x in whole.items()} | {"t": 0} for _ in range(2)]

    def one_step(client: int, loss: Any, start: State, at: Any) -> State:
        own, deltas = memory[client], {}
        own["t"] += 1
        for name, g in gradient_of(loss, start).items():
            means = []
            for kept, beta, new in zip(own[name], (adam.beta1, adam.beta2), (g, g * g), strict=True):
                kept[at[name]] = beta * kept[at[name]] + (1 - beta) * new
                means.append(kept[at[name]] / (1 - beta ** own["t"]))
            deltas[name] = -STEPS.lr * means[0] / (means[1].sqrt() + adam.eps)
        return deltas

    assert_is_the_loop("chain", one_step, STEPS.replace(steps=1, optimizer=adam, keep_optimizer=True))


# ---- laws and counts -----------------------------------------------------------------------------------


@pytest.mark.parametrize("model", [Mlp(5), Mlp(5, batch_norm=True), Net()], ids=["mlp", "batch norm", "class"])
@pytest.mark.parametrize("method", [HeteroFL, FedRolex, FederatedDropout])
def test_with_all_rates_1_it_is_fedavg(method: type[HeteroFL], model: Any) -> None:
    done, fedavg = (
        simulate(each, problem_of(model), clients=3, cohort=3)
        for each in (method(rates=[1], weighting="samples"), FedAvg())
    )
    torch.testing.assert_close(dict(done.model), dict(fedavg.model), rtol=0, atol=0)
    assert done.events.drop(columns="tag").equals(fedavg.events.drop(columns="tag"))


def test_each_number_is_averaged_over_its_holders() -> None:
    fed: Any = SimpleNamespace(model=torch.zeros(4), layout=fedsim.Layout.flat(4, torch.float32))
    updates = torch.tensor([[1.0, 1, 1, 0], [4, 4, 0, 0], [7, 0, 0, 0]])
    replies = [fedsim.Reply(fed, 0, n, {"delta": x, "held": x > 0}) for x, n in zip(updates, (1, 1, 2), strict=True)]
    assert HeteroFL(weighting="samples").aggregate(fed, replies).tolist() == [4.75, 2.5, 1, 0]


def test_running_statistics_come_from_the_widest_holders() -> None:
    problem = problem_of(Mlp(4, batch_norm=True))
    done = simulate(HeteroFL(STEPS.replace(lr=0, steps=1), rates=[0.5, 0.25]), problem, rounds=1)
    outputs = functional.linear(problem.examples(1)[0].flatten(1), done.model["1.weight"], done.model["1.bias"])
    held = torch.tensor([1, 1, 0, 0])
    torch.testing.assert_close(done.model["2.running_mean"], 0.1 * outputs.mean(0) * held)
    torch.testing.assert_close(done.model["2.running_var"], 1 + 0.1 * (outputs.var(0) - 1) * held)


def test_the_cnn_of_the_paper_has_its_numbers_of_parameters() -> None:
    layers: list[nn.Module] = []
    for inputs, width in ((1, 64), (64, 128), (128, 256), (256, 512)):
        layers += [nn.Conv2d(inputs, width, 3, padding=1), nn.BatchNorm2d(width), nn.ReLU()]
    problem = problem_of(nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10)), 2, 10)
    problem.prepare(2, Randomness(0))
    layouts = [details_of(problem).narrowed(2**-level, True).layout for level in range(5)]
    assert [each.size - each.statistics for each in layouts] == [1_556_874, 391_370, 98_922, 25_274, 6_594]


@pytest.mark.parametrize(("method", "share", "visits"), [(FedRolex, 7 / 16, [4] * 16), (HeteroFL, 1 / 16, [16] * 4)])
def test_which_numbers_are_ever_trained(method: type[HeteroFL], share: float, visits: list[int]) -> None:
    counts: list[Tensor] = []

    class Counting(method):  # type: ignore[valid-type, misc]
        def mask(self, fed: Any, reply: Any) -> Tensor:
            counts.append(fed.layout.split(reply["held"])["3.weight"])
            return reply["held"]

    simulate(Counting(STEPS, rates=0.25), problem_of(Mlp([16, 16])), rounds=16, clients=1, cohort=1)
    assert sum(counts).count_nonzero() == share * 256
    assert sum(counts).diagonal()[: len(visits)].tolist() == visits


def test_the_branches_of_a_residual_block_keep_the_same_channels() -> None:
    small = narrowing(ResNet18Gn(), 1 / 64, side=8)
    assert small.widths == [64] * 3 + [128] * 3 + [256] * 3 + [512] * 3  # a stage, and the inside of its two blocks
    units = [
        torch.randperm(width)[:count].sort().values for width, count in zip(small.widths, small.counts, strict=True)
    ]
    held = torch.zeros(small._whole.size, dtype=torch.bool).index_fill(0, small.positions(units), True)
    rows = {name: x.view(len(x), -1).any(1) for name, x in small._whole.split(held).items()}
    assert held.sum() == small.layout.size
    for added in ("0", "3.body.3", "4.body.3"), ("5.body.3", "5.shortcut.0", "5.shortcut.1", "6.body.4"):
        assert all(rows[f"{name}.weight"].equal(rows[f"{added[0]}.weight"]) for name in added)


def test_a_residual_class_computes_what_the_whole_one_does_without_the_other_units() -> None:
    whole = Wired(lambda net, x: functional.gelu(x + net.c(net.b(x).relu())))
    problem = problem_of(whole)
    problem.prepare(2, Randomness(0))
    small, x = details_of(problem).narrowed(0.5, scaled=False), problem.examples(0)[0]
    assert small.widths == [4, 6]
    at, start = small.positions([torch.tensor([1, 3]), torch.tensor([0, 2, 5])]), problem.initial()
    masked = torch.zeros_like(start).index_copy(0, at, start[at])
    narrow = narrow_problem(problem, 0.5, scaled=False)
    torch.testing.assert_close(narrow.loaded_module(start[at])(x), problem.loaded_module(masked)(x))


@pytest.mark.parametrize(
    ("wiring", "reason"),
    [
        (lambda net, x: x + net.c(net.b(x)).flip(1), "Wired.forward uses flip"),
        (lambda net, x: x * net.c(net.b(x)), "Wired.forward uses mul"),
        (lambda net, x: x + net.c(net.b(x)) + net.c.bias, "Wired.forward uses the parameter c.bias"),
        (lambda net, x: x + net.c(net.b(net.c(net.b(x)))), "the layer b is called twice"),
        (lambda net, x: x + net.c(net.b(x).view(-1, 6)), r"Wired.forward states a width .*; use x.flatten\(1\)"),
        (lambda net, x: x + net.c(net.b(x)) if x.isfinite().all() else x, "Wired.forward cannot be traced"),
    ],
)
def test_other_classes_get_one_line(wiring: Any, reason: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=f"^model: cannot be made narrower, {reason}"):
        narrowing(Wired(wiring), 0.5)


# ---- bytes, time and energy ----------------------------------------------------------------------------


@pytest.mark.parametrize("compute", [ConstantCompute(), DeviceCompute("slow_phone", overhead=1e-6)])
@pytest.mark.parametrize("compression", [None, fedsim.TopK(0.1)], ids=["plain", "topk"])
def test_a_task_costs_what_it_costs_with_the_small_model(compute: Any, compression: Any) -> None:
    def done(strategy: Any, widths: list[int], system: Any) -> fedsim.Run:
        system = fedsim.System(system, ConstantNetwork(), costs=Energy(train_watts=5))
        return simulate(strategy, problem_of(Mlp(widths)), system=system, compression=compression)

    def flops(a: int, b: int) -> int:
        return 2 * 36 * a + 3 * a * b + 3 * b * 3  # the first layer needs no gradient of its input

    scaled = compute if compute.counts_flops else ConstantCompute(0.1 * flops(3, 2) / flops(10, 8))
    narrow, small = done(FedRolex(rates=0.25), [10, 8], compute), done(FedAvg(), [3, 2], scaled)
    for column in "down_bytes", "up_bytes", "down_seconds", "train_seconds", "up_seconds":
        np.testing.assert_allclose(narrow.events[column], small.events[column], rtol=0, atol=1.1e-9)
    assert narrow.summary["joules"] == pytest.approx(small.summary["joules"])


def test_the_work_of_a_convolutional_network_is_that_which_torch_counts() -> None:
    from fedsim.problems.flops.counter import FlopCounter

    problem = problem_of(LeNet(), side=16)
    problem.prepare(2, Randomness(0))
    small, whole = (FlopCounter(narrow_problem(problem, rate, True)).count().per_example for rate in (0.3, 1))
    assert details_of(problem).narrowed(0.3, True).work == pytest.approx(small / whole)


def test_a_run_builds_each_narrow_model_once(monkeypatch: pytest.MonkeyPatch) -> None:
    rates, build = [], Narrowing.__init__
    monkeypatch.setattr(Narrowing, "__init__", lambda *given: rates.append(given[3]) or build(*given))
    fedsim.simulate(HeteroFL(), problem_of(Mlp()), stop=fedsim.Stop(rounds=1), clients=2, cohort=2)
    assert len(rates) == len(set(rates)) > 0


def test_slower_clients_get_smaller_rates() -> None:
    def rates(assign: str) -> list[float]:
        strategy = HeteroFL(STEPS, rates=[0.5, 1, 0.5, 0.25], assign=assign)
        events = simulate(strategy, problem_of(Mlp(4)), rounds=1, clients=8, cohort=8).events
        return events[events.outcome == "applied"].sort_values("client").tag.astype(float).tolist()

    assert rates("speed") == [0.25] * 2 + [0.5] * 4 + [1] * 2 == sorted(rates("random")) != rates("random")


# ---- with other parts ----------------------------------------------------------------------------------

SMALL = ["data=digits", "model.hidden=16", "clients=6", "cohort=3", "rounds=6", "eval_every=6", "local.steps=3"]
OTHERS = [
    "compression=topk compression.feedback=difference optimizer=adamw local.lr=0.01 local.keep_optimizer=true",
    "model.batch_norm=true compression=qsgd compression.bits=6 server=momentum strategy.mask_classes=true",
    "privacy=examples round.partial_work=0.5 availability=markov faults=dropout",
    "privacy=gaussian privacy.noise_by=client attack=sign_flip attack.share=0.2 local=sam model.dropout=0.2",
]


@pytest.mark.parametrize("words", OTHERS, ids=["state", "statistics", "examples", "noise"])
def test_the_bits_depend_on_no_pool_and_no_resume(words: str, tmp_path: Path) -> None:
    once = partial(run, "federated_dropout", *SMALL, *words.split())
    whole = once(out=tmp_path / "whole")
    assert set(whole.events.outcome) <= {"applied", "pending", "dropped", "interrupted"}
    assert hashes(once("pool.group=1", out=tmp_path / "alone")) == hashes(whole)
    assert hashes(interrupted(once, tmp_path / "parts", lambda sim: sim.updates >= 8)) == hashes(whole)


def test_workers_give_the_same_bits(tmp_path: Path) -> None:
    once = partial(run, "fedrolex", *SMALL, "model.dropout=0.2", *OTHERS[0].split())
    assert hashes(once("pool=ray", "pool.workers=1", out=tmp_path / "ray")) == hashes(once(out=tmp_path / "inline"))


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("model=logistic", "model: cannot be made narrower, it has no hidden layer"),
        ("model=hypernetwork", "model: cannot be made narrower, "),
        ("problem=quadratic", "problem: Quadratic has no torch module"),
        ("aggregator=median", "aggregator=.*: HeteroFL averages each number"),
        ("privacy=gaussian", "privacy.noise_by=server: HeteroFL averages each number"),
        ("compression=topk compression.direction=both", "compression.direction=both: must be up"),
        ("problem.private=head problem.client_test=0.2", "problem: the clients of HeteroFL train parts"),
        ("local.keep_model=true", "local: the clients of HeteroFL train parts"),
        ("attack=alie", "attack=.*: needs the whole updates"),
        ("strategy.rates=[1,0]", "strategy.rates=0: must be"),
        ("strategy.rates=[]", r"strategy.rates=\[\]: give at least one"),
    ],
)
def test_what_cannot_work_is_rejected_before_the_run(words: str, line: str, tmp_path: Path) -> None:
    with pytest.raises(fedsim.ConfigError, match=f"^{line}"):
        run("heterofl", *([] if "quadratic" in words else ["data=digits"]), *words.split(), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("layers", "reason"),
    [
        ([nn.Conv2d(1, 4, 1), nn.Conv2d(4, 4, 6, groups=2), nn.Flatten()], "the convolution 1 has groups"),
        ([nn.Flatten(), nn.Linear(36, 4), nn.PReLU()], "the layer 2 is a PReLU"),
        ([nn.Flatten(), nn.Linear(36, 8), nn.GLU()], "the layer 2 is a GLU"),
        ([nn.Flatten(), nn.Linear(36, 4).requires_grad_(False)], "1.weight is frozen"),
        ([nn.Flatten(2), nn.Linear(36, 4), nn.Flatten()], r"Linear\(.*\) gets inputs of shape \[1, 36\]"),
    ],
)
def test_other_modules_get_one_line(layers: list[nn.Module], reason: str) -> None:
    with pytest.raises(fedsim.ConfigError, match=f"^model: cannot be made narrower, {reason}.*; take mlp"):
        narrowing(nn.Sequential(*layers, nn.Linear(4, 3)), 0.5)


@pytest.mark.parametrize("method", [FedRolex, FederatedDropout])
def test_without_a_whole_client_the_model_is_evaluated_and_saved_with_its_own_statistics(
    method: type[HeteroFL], tmp_path: Path
) -> None:
    layers = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Flatten(), nn.Dropout(0.5)
    model = nn.Sequential(*layers, nn.Linear(64, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 3))
    problem = problem_of(model)
    done = fedsim.load(simulate(method(STEPS, rates=[0.5, 0.25]), problem, eval_every=1, out=tmp_path / "run").path)
    model.eval().load_state_dict(done.model)
    with torch.no_grad():
        first, second = model[:1](problem.train_x), model[:6](problem.train_x)
        loss = functional.cross_entropy(model(problem.test_x), problem.test_y)
    torch.testing.assert_close(done.model["1.running_mean"], first.mean((0, 2, 3)))
    torch.testing.assert_close(done.model["1.running_var"], first.var((0, 2, 3)))
    # While it is measured, the first norm divides by the biased variance of its 512 or more values.
    torch.testing.assert_close(done.model["6.running_var"], second.var(0), atol=0, rtol=1 / 512)
    assert done.metrics["loss"].iloc[-1] == pytest.approx(float(loss))


def test_measured_statistics_depend_on_no_evaluation_or_resume(tmp_path: Path) -> None:
    def narrow(**more: Any) -> fedsim.Run:
        return simulate(FedRolex(STEPS, rates=0.5), problem_of(Mlp(4, batch_norm=True)), 3, **more)

    resumed = interrupted(partial(narrow, eval_every=1), tmp_path / "run", lambda sim: sim.round == 1)
    assert hashes(resumed) == hashes(narrow())


@pytest.mark.parametrize(("method", "widest"), [(HeteroFL, 0.5), (HeteroFL, 1), (FedRolex, 1)])
def test_other_runs_keep_the_statistics_of_their_clients(
    method: type[HeteroFL], widest: float, caplog: pytest.LogCaptureFixture
) -> None:
    done = simulate(method(STEPS.replace(steps=1), rates=[widest, 0.25]), problem_of(Mlp(4, batch_norm=True)), 1)
    assert done.model["2.running_var"].min() >= 0.9  # one step with the momentum 0.1
    assert ("no client trains the whole width" in caplog.text) == (widest < 1)
