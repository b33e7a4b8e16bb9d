"""What users override counts on every path: shortcuts around a method are not taken where an object has its own."""

from __future__ import annotations

import inspect
import pickle
import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from support import Scripted
from torch import Tensor, nn

import fedsim
from fedsim.core.errors import ConfigError, SimulationError
from fedsim.core.randomness import Randomness
from fedsim.data import Dataset, Iid
from fedsim.devices import Faults
from fedsim.devices.compute import Compute, ConstantCompute, LognormalCompute
from fedsim.devices.network import ConstantNetwork, Network
from fedsim.local_rules import SAM
from fedsim.pool import InlinePool
from fedsim.problems import Problem
from fedsim.problems.classification import Classification
from fedsim.problems.convex import LeastSquares, LogisticRegression, Quadratic
from fedsim.problems.models import Logistic, Mlp
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategy import Strategy
from fedsim.training.backend import trainer_for

LOCAL = fedsim.LocalSGD(lr=0.1, batch_size=4, steps=2)


def data() -> Dataset:
    generator = torch.Generator().manual_seed(0)
    train, test = (torch.randn(count, 1, 8, 8, generator=generator) for count in (48, 12))
    return Dataset(train, torch.arange(48) % 3, test, torch.arange(12) % 3, 3)


def layers() -> nn.Module:
    """A module whose derivatives are written down layer by layer."""
    return nn.Sequential(nn.Conv2d(1, 2, 3), nn.ReLU(), nn.Flatten(), nn.Linear(72, 3))


class Unknown(nn.Module):
    """A module whose derivatives only autograd can find."""

    def __init__(self) -> None:
        super().__init__()
        self.linear = nn.Linear(64, 3)

    def forward(self, x: Tensor) -> Tensor:
        logits: Tensor = self.linear(x.flatten(1).sin())
        return logits


class Bowls(Quadratic):
    """A problem without mini-batches that accepts the batch size of the rules here."""

    unused_settings = Problem.unused_settings


PROBLEMS: dict[str, tuple[type[Problem], dict[str, Any]]] = {
    "chain": (Classification, {"model": Mlp(5)}),
    "layers": (Classification, {"model": layers}),
    "autograd": (Classification, {"model": Unknown}),
    "logistic regression": (LogisticRegression, {}),
    "least squares": (LeastSquares, {"dimension": 4}),
    "quadratic": (Bowls, {}),
}
"""Every way to a gradient that there is on a CPU."""
KERNELS = ["auto", "torch"]
PATHS = [(problem, kernel) for problem in PROBLEMS for kernel in KERNELS if (problem, kernel) != ("quadratic", "torch")]
"""Without linear layers, both kernels run the same code."""
ONE_ROUND = fedsim.Stop(rounds=1)


def on_data(kind: type[Problem]) -> dict[str, Any]:
    """The arguments of a problem that learns from examples."""
    return {"data": data(), "partition": Iid()} if kind in (Classification, LogisticRegression) else {}


def made(name: str, **methods: Any) -> Problem:
    """A problem of a subclass with these methods."""
    kind, arguments = PROBLEMS[name]
    problem: Problem = type("Mine", (kind,), methods)(**on_data(kind), **arguments)
    return problem


def simulate(strategy: Strategy, problem: Problem, kernel: str = "auto", **more: Any) -> fedsim.Run:
    settings = {"clients": 2, "cohort": 2, "stop": fedsim.Stop(rounds=2), **more}
    return fedsim.simulate(strategy, problem, pool=InlinePool(kernel=kernel), **settings)


# ---- a loss of one's own ---------------------------------------------------------------------------------


def nothing(self: Problem, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
    return torch.zeros_like(x)


STRATEGIES: dict[str, Callable[[], Strategy]] = {
    "fedavg": lambda: FedAvg(LOCAL),
    "momentum": lambda: FedAvg(LOCAL.replace(momentum=0.9, clip=1.0, prox=0.1)),
    "sam": lambda: FedAvg(SAM(lr=0.1, batch_size=4, steps=2)),
    "fedbuff": lambda: FedBuff(LOCAL),
    "scaffold": lambda: Scaffold(LOCAL),
    "peers": lambda: DFedAvg(LOCAL),
}


@pytest.mark.parametrize(("problem", "kernel"), PATHS)
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_gradient_of_ones_own_is_what_everybody_follows(strategy: str, problem: str, kernel: str) -> None:
    still, usual = made(problem, gradient=nothing), made(problem)
    for each, moves in ((still, False), (usual, True)):
        run = simulate(STRATEGIES[strategy](), each, kernel, eval_every=0)
        start = each.state_dict(each.initial())
        assert any(not torch.equal(run.model[name], start[name]) for name in start) == moves


@pytest.mark.parametrize("problem", PROBLEMS)
def test_a_gradient_counts_as_well_if_it_is_assigned(problem: str, monkeypatch: pytest.MonkeyPatch) -> None:
    kind = PROBLEMS[problem][0]
    mine = made(problem)
    mine.gradient = lambda x, client, batch, seed: torch.zeros_like(x)  # type: ignore[method-assign]
    assert trained_nowhere(mine)
    monkeypatch.setattr(kind, "gradient", nothing)
    assert trained_nowhere(made(problem))


def trained_nowhere(problem: Problem) -> bool:
    run = simulate(FedAvg(LOCAL), problem)
    return all(torch.equal(run.model[name], each) for name, each in problem.state_dict(problem.initial()).items())


def test_weighted_classes_weigh_the_same_under_every_rule() -> None:
    """One step of FedAvg on all of one client's examples, by autograd of the weighted loss."""
    weights = torch.tensor([1.0, 5.0, 0.2])

    class Weighted(Classification):
        def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
            images, labels = self.examples(client)
            parts = {name: each.clone().requires_grad_() for name, each in self.layout.split(x).items()}
            logits = images.flatten(1) @ parts["1.weight"].T + parts["1.bias"]
            nn.functional.cross_entropy(logits, labels, weights).backward()
            return torch.cat([each.grad.reshape(-1) for each in parts.values()])  # type: ignore[union-attr]

    found = []
    for strategy in (FedAvg, Scaffold, FedBuff):
        for rule in (fedsim.LocalSGD(lr=0.1, batch_size=None), SAM(lr=0.1, batch_size=None, rho=0.0)):
            problem = Weighted(data(), Logistic(), Iid(), validation=0.0)
            run = simulate(strategy(rule), problem, clients=1, cohort=1, stop=fedsim.Stop(rounds=1))
            found.append(torch.cat([each.reshape(-1) for each in run.model.values()]))
    expected = problem.initial() - 0.1 * problem.gradient(problem.initial(), 0, None, 0)
    for each in found:
        torch.testing.assert_close(each, expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("problem", ["chain", "layers", "autograd", "logistic regression", "least squares"])
def test_examples_of_ones_own_are_what_is_trained_on(problem: str) -> None:
    """With features of zero the first layer's weights cannot move."""

    def examples(self: Any, client: int) -> tuple[Tensor, Tensor]:
        x, y = super(type(self), self).examples(client)
        return torch.zeros_like(x), y

    mine = made(problem, examples=examples)
    run = simulate(FedAvg(LOCAL), mine)
    first, start = next(iter(mine.state_dict(mine.initial()).items()))
    assert torch.equal(run.model[first], start)
    usual = simulate(FedAvg(LOCAL), made(problem))
    assert not torch.equal(usual.model[first], start)


# ---- every hook ------------------------------------------------------------------------------------------


def hooks(kind: type) -> list[str]:
    """The public methods and properties that a class defines."""
    public = {name: each for name, each in vars(kind).items() if not name.startswith("_")}
    return [name for name, each in public.items() if inspect.isfunction(each) or isinstance(each, property)]


def counting(kind: type, name: str, calls: list[str]) -> Any:
    """A subclass that notes each use of one hook and then does what ``kind`` does."""

    def noted(self: Any, *given: Any, **named: Any) -> Any:
        calls.append(name)
        found = getattr(super(mine, self), name)
        return found if isinstance(getattr(kind, name), property) else found(*given, **named)

    mine = type("Mine", (kind,), {name: property(noted) if isinstance(getattr(kind, name), property) else noted})
    return mine


ON_A_GPU = {"to_device", "stackable_module"}
FOR_FEW = {
    "add_metric",
    "change_examples",
    "convex_bound",
    "example_losses",
    "gradient_at",
    "loaded_module",
    "network",
    "read_model",
    "require_example_losses",
    "saved_tensors",
}
"""Hooks that only some attacks, local rules, strategies and starting models call."""
IMAGES = {"chain", "layers", "autograd"}
ONLY_IN_ITS_PLACE = {
    "with_linear": IMAGES - {"chain"},
    "with_layers": IMAGES - {"chain"},
    "evaluate_clients": IMAGES,
    "class_counts": {*IMAGES, "logistic regression"},
}
"""Where a hook of a problem is asked for."""


@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("name", [name for name in hooks(Problem) if name not in ON_A_GPU | FOR_FEW])
def test_every_hook_of_a_problem_is_called_on_every_path(name: str, kernel: str) -> None:
    for problem, (kind, arguments) in PROBLEMS.items():
        if problem not in ONLY_IN_ITS_PLACE.get(name, PROBLEMS) or (problem, kernel) not in PATHS:
            continue
        calls: list[str] = []
        apart = {"client_test": 0.2} if kind is Classification else {}
        mine = counting(kind, name, calls)(**on_data(kind), **apart, **arguments)
        simulate(FedAvg(LOCAL), mine, kernel, stop=ONE_ROUND, client_eval_every=1 if apart else 0)
        assert calls, (name, problem)


@pytest.mark.parametrize("name", sorted(ON_A_GPU))
def test_the_hooks_for_a_gpu_are_called_for_one(name: str) -> None:
    calls: list[str] = []
    mine = counting(Classification, name, calls)(data(), Unknown(), Iid())
    mine.prepare(2, Randomness(0))
    why_not = "of this test" if name == "to_device" else ""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("fedsim.training.engines.Vmapped.why_not_stacked", lambda self: why_not)
        trainer_for(mine, {"train": LOCAL}, Randomness(0), "meta")
    assert calls


NO_HOOKS = {
    "untrained_payload",  # only called with privacy, compression or attacks
    "planned_work",  # only called if time follows from FLOPs
    "wrapping",
    "replace",
    "narrowed",
    "require_zero",
    "require_sgd",
    "require_common_rate",
    "require_known_duration",
    "uses_sgd",
    "trains_alone",
    "training_functions",
    "client_loss",  # needs a torch module, and has tests of its own
    "as_correction",  # only called together with a direction of the same class
}
"""Public methods of a local rule that are for strategies and trainers to call."""


@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("name", [name for name in hooks(fedsim.LocalSGD) if name not in NO_HOOKS])
def test_every_hook_of_a_local_rule_is_called_on_every_path(name: str, kernel: str) -> None:
    for problem in (each for each in ("chain", "layers", "quadratic") if (each, kernel) in PATHS):
        for strategy in (FedAvg, Scaffold):
            calls: list[str] = []
            rule = counting(fedsim.LocalSGD, name, calls)(lr=0.1, batch_size=12)
            if strategy is Scaffold and name == "run":
                with pytest.raises(ConfigError, match="overrides run"):
                    strategy(rule)
                continue
            simulate(strategy(rule), made(problem), kernel, stop=ONE_ROUND, eval_every=0)
            assert calls, (name, problem, strategy)


class Everything(Strategy):
    """Brings about every event that there is."""

    def start(self, fed: fedsim.Federation) -> None:
        fed.timer(1.0, "bell")
        fed.send(0, 1, "hello", x=fed.model)
        fed.exchange(fed.model.repeat(fed.clients, 1), torch.eye(fed.clients, dtype=fed.model.dtype))

    def schedule(self, fed: fedsim.Federation) -> None:
        if len(fed.idle()):
            fed.dispatch(fed.idle())

    def on_reply(self, fed: fedsim.Federation, reply: fedsim.Reply) -> None:
        fed.publish(fed.model + reply["delta"], used=[reply])


NOT_IN_EVERY_RUN = {"rounds", "uses_aggregator", "publishes_noise_alone", "absence_leaves_gap", "weights_on_arrival"}
NOT_IN_EVERY_RUN |= {"kept_units"}  # only with narrow models
NOT_IN_EVERY_RUN |= {"planned_workload"}  # only with privacy.epsilon
NOT_IN_EVERY_RUN |= {"on_samples"}  # only in deployments
NOT_IN_EVERY_RUN |= {"settings_listed_by_client"}  # only if the data number their clients


@pytest.mark.parametrize("assigned", [False, True])
@pytest.mark.parametrize("name", [name for name in hooks(Strategy) if name not in NOT_IN_EVERY_RUN])
def test_every_hook_of_a_strategy_is_called(name: str, assigned: bool) -> None:
    calls: list[str] = []
    mine = (Everything if assigned else counting(Everything, name, calls))(LOCAL)
    if assigned:
        usual = getattr(mine, name)
        setattr(mine, name, lambda *given: (calls.append(name), usual(*given))[1])
    system = fedsim.System(availability=Scripted((0.3, 2, False), (0.6, 2, True)))
    problem = made("chain")
    assert isinstance(problem, Classification)
    problem.client_test, problem.client_parts = 0.2, ("test",)
    fedsim.simulate(mine, problem, system, stop=fedsim.Stop(time_limit=2), clients=4, client_eval_every=1)
    assert calls


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (Network, "down"),
        (Network, "up"),
        (Compute, "durations"),
        (Compute, "draw_seconds_per_step"),
        (Faults, "dropouts"),
    ],
)
def test_every_hook_of_a_device_is_called_for_few_and_for_many(kind: type, name: str) -> None:
    base = {Network: ConstantNetwork, Compute: ConstantCompute, Faults: Faults}[kind]
    for clients in (2, 40):
        calls: list[str] = []
        part = {Network: "network", Compute: "compute", Faults: "faults"}[kind]
        system = fedsim.System(**{part: counting(base, name, calls)()})
        fedsim.simulate(
            FedAvg(LOCAL), fedsim.ScheduleOnly(), system, stop=fedsim.Stop(rounds=1), clients=clients, cohort=clients
        )
        assert calls


# ---- code that draws from the global generators -----------------------------------------------------------


def noise(like: Tensor) -> Tensor:
    """From all three generators."""
    return torch.randn_like(like) + float(np.random.normal()) + random.gauss(0, 1)


class Noisy(fedsim.LocalSGD):
    def direction(self, ctx: fedsim.Context, x: Tensor, batch: Any) -> Tensor:
        return super().direction(ctx, x, batch) + 0.1 * noise(x)


class NoisyModule(Unknown):
    def forward(self, x: Tensor) -> Tensor:
        return super().forward(x + noise(x) if self.training else x)


class NoisyServer(FedAvg):
    def aggregate(self, fed: fedsim.Federation, replies: Any) -> Tensor:
        model = super().aggregate(fed, replies)
        return model + 0.01 * noise(model)


class NoisyData(Iid):
    def holders(self, table: Any, clients: int, randomness: Randomness) -> Any:
        return np.random.permutation(len(table)) % clients


DRAWING: dict[str, Callable[[], tuple[Strategy, Problem]]] = {
    "rule, chain": lambda: (FedBuff(Noisy(steps=2)), Classification(data(), Mlp(5), Iid())),
    "rule, autograd": lambda: (FedBuff(Noisy(steps=2)), Classification(data(), Unknown, Iid())),
    "rule, scaffold": lambda: (Scaffold(Noisy(steps=2)), Classification(data(), Mlp(5), Iid())),
    "module": lambda: (FedBuff(LOCAL), Classification(data(), NoisyModule, Iid())),
    "server": lambda: (NoisyServer(LOCAL), Classification(data(), Mlp(5), Iid())),
    "partition": lambda: (FedAvg(LOCAL), Classification(data(), Mlp(5), NoisyData())),
}


@pytest.fixture
def marked() -> Iterator[None]:
    """Generators that have been used, and must come out as they went in."""
    torch.manual_seed(5), np.random.seed(5), random.seed(5)
    half = torch.randn(1), np.random.normal(), random.gauss(0, 1)  # each keeps the second number of a pair
    yield
    after = torch.randn(1), np.random.normal(), random.gauss(0, 1)
    torch.manual_seed(5), np.random.seed(5), random.seed(5)
    again = [(torch.randn(1), np.random.normal(), random.gauss(0, 1)) for _ in range(2)]
    assert (half, after) == tuple(again)


@pytest.mark.parametrize("name", DRAWING)
def test_what_users_draw_is_a_function_of_the_seed(name: str, marked: None) -> None:
    def model(seed: int, group: Any = "auto") -> Tensor:
        np.random.seed(seed + group if isinstance(group, int) else 0)
        torch.manual_seed(seed)
        strategy, problem = DRAWING[name]()
        system = fedsim.System(LognormalCompute(sigma=1.0))
        run = fedsim.simulate(
            strategy, problem, system, InlinePool(group=group), fedsim.Stop(rounds=3), seed, clients=8, cohort=4
        )
        return torch.cat([each.reshape(-1) for each in run.model.values()])

    state = torch.get_rng_state(), np.random.get_state(), random.getstate()
    first = model(0)
    assert torch.equal(model(0, 1), first)
    assert torch.equal(model(0, 3), first)
    assert not torch.equal(model(1), first)
    torch.set_rng_state(state[0]), np.random.set_state(state[1]), random.setstate(state[2])


# ---- rules that are not of one client alone --------------------------------------------------------------


class Normalised(fedsim.LocalSGD):
    """Follows ``g / ||g||``, but takes the norm of whatever there is."""

    def direction(self, ctx: fedsim.Context, x: Tensor, batch: Any) -> Tensor:
        gradient = super().direction(ctx, x, batch)
        return gradient / gradient.norm()


@pytest.mark.parametrize("group", [1, 3])
@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("problem", ["chain", "autograd"])
def test_a_norm_over_the_whole_stack_is_that_of_one_client(problem: str, kernel: str, group: int) -> None:
    """One step of length 0.1 for every client: the mean of three unit vectors, not of parts of one."""
    mine = made(problem)
    rule = Normalised(lr=0.1, batch_size=None, steps=1)
    pool, stop = InlinePool(kernel=kernel, group=group), fedsim.Stop(rounds=1)
    run = fedsim.simulate(FedAvg(rule, weighting="uniform"), mine, pool=pool, stop=stop, clients=3, cohort=3)
    start = mine.initial()
    slopes = [mine.gradient(start, client, None, 0) for client in range(3)]
    expected = start - 0.1 * sum(slope / slope.norm() for slope in slopes) / 3
    torch.testing.assert_close(mine.layout.join(run.model), expected, rtol=0, atol=1e-6)


class Hoarding(fedsim.LocalSGD):
    """Keeps in itself what belongs into a client's state."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.seen: list[int] = []

    def direction(self, ctx: fedsim.Context, x: Tensor, batch: Any) -> Tensor:
        self.seen.append(1)
        return super().direction(ctx, x, batch) * len(self.seen)


class HoardingProblem(Classification):
    """The same in a gradient."""

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        self.seen: list[int] = []

    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        self.seen.append(1)
        return super().gradient(x, client, batch, seed) * len(self.seen)


def test_what_a_rule_or_a_problem_keeps_between_tasks_ends_the_run() -> None:
    rule = Hoarding(lr=0.1, batch_size=4)
    for mine, local in ((made("chain"), rule), (made("autograd"), rule), (HoardingProblem(data(), Mlp(5)), LOCAL)):
        with pytest.raises(SimulationError, match="keeps something between tasks"):
            simulate(FedAvg(local), mine)


# ---- what hooks give back --------------------------------------------------------------------------------


def test_batches_per_epoch_of_ones_own_are_what_is_trained_on() -> None:
    """Without the last, smaller batch of each epoch: 24 examples in batches of 10 are two."""

    class Whole(fedsim.LocalSGD):
        def batches_per_epoch(self, samples: Any) -> Any:
            return samples // 10

    class Noted(Classification):
        def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
            assert batch is not None
            sizes.add(len(batch))
            return super().gradient(x, client, batch, seed)

    rule, models, sizes = Whole(lr=0.1, batch_size=10, epochs=3), [], set[int]()
    for kind in (Classification, Noted):
        problem = kind(data(), Mlp(5), Iid(), validation=0.0)
        run = simulate(FedAvg(rule), problem, stop=fedsim.Stop(rounds=1))
        assert run.events["samples"].tolist()[:2] == [60, 60]
        models.append(problem.layout.join(run.model))
    assert sizes == {10}
    torch.testing.assert_close(*models, rtol=0, atol=1e-6)


def test_a_setting_in_the_body_of_a_plain_class_is_refused() -> None:
    class Fast(fedsim.LocalSGD):
        lr = 0.5

    with pytest.raises(ConfigError, match=r"Fast.lr=0.5: has no effect"):
        Fast()

    @dataclass
    class Faster(fedsim.LocalSGD):
        lr: float = 0.5

    assert Faster().lr == 0.5


WRONG: dict[str, tuple[type, str, Any]] = {
    "no views": (FedAvg, "views", None),
    "a view of another size": (FedAvg, "views", {"global": torch.zeros(3)}),
    "a message that is no dict": (FedAvg, "message", [1]),
    "half a step": (fedsim.LocalSGD, "local_steps", 1.5),
    "a rate below 0": (fedsim.LocalSGD, "rate", -1.0),
    "a state that is no dict": (fedsim.LocalSGD, "initial_state", None),
    "no metrics": (Classification, "evaluate", None),
    "a metric that is no number": (Classification, "evaluate", {"f1": [1, 2]}),
    "a metric by the name of a column": (Classification, "evaluate", {"round": 1.0}),
    "seconds": (ConstantCompute, "durations", np.array([1.5, 1.5])),
    "speeds below 0": (ConstantCompute, "draw_seconds_per_step", np.array([-1.0, 1.0])),
    "clients that there are not": (Iid, "holders", np.arange(48)),
    "too few holders": (Iid, "holders", np.zeros(3, dtype=np.int64)),
    "no spread": (Iid, "spread", [[1], [2]]),
}


@pytest.mark.parametrize("name", WRONG)
def test_what_a_hook_must_not_give_is_one_line(name: str) -> None:
    kind, hook, value = WRONG[name]
    mine = type("Mine", (kind,), {hook: lambda self, *given: value})
    parts = {
        each: mine if each is kind else each for each in (FedAvg, fedsim.LocalSGD, Classification, ConstantCompute, Iid)
    }
    problem = parts[Classification](data(), Mlp(5), parts[Iid](), validation=0.0)
    system = fedsim.System(parts[ConstantCompute]())
    with pytest.raises(fedsim.FedsimError, match=r"^(Mine\.|metric 'round'|compute: Mine|partition: Mine)"):
        simulate(parts[FedAvg](parts[fedsim.LocalSGD](batch_size=4)), problem, system=system)


@pytest.mark.parametrize(
    ("given", "line"),
    [
        ({"system": ConstantCompute()}, "system="), ({"stop": 3}, "stop=3"), ({"pool": "ray"}, "pool='ray'"),
        ({"problem": Classification}, "problem="),
    ],
)  # fmt: skip
def test_parts_of_another_kind_are_refused(given: dict[str, Any], line: str) -> None:
    with pytest.raises(ConfigError, match=f"^{line}.*must be a"):
        fedsim.simulate(FedAvg(LOCAL), **given)
    for wrong in ({"local": fedsim.LocalSGD}, {"server": fedsim.Momentum}):
        with pytest.raises(ConfigError, match="must be a"):
            FedAvg(**wrong)  # type: ignore[arg-type]


@pytest.mark.parametrize("validation", [0.0, 0.2])
def test_a_target_metric_of_ones_own_is_what_ends_the_run(validation: float) -> None:
    class Scored(Classification):
        target_metric = ("bleu", "above")

        def evaluate(self, x: Tensor) -> dict[str, float]:
            return {**super().evaluate(x), "bleu": 30.0}

    for target, why in ((29.0, "target"), (31.0, "rounds")):
        problem = Scored(data(), Mlp(5), Iid(), validation=validation)
        assert simulate(FedAvg(LOCAL), problem, stop=fedsim.Stop(rounds=2, target=target)).summary["stopped"] == why


def test_views_do_not_hide_each_others_metrics() -> None:
    class Two(FedAvg):
        def views(self, fed: fedsim.Federation) -> dict[str, Tensor]:
            return {"global": fed.model, "val": torch.zeros_like(fed.model)}

    with pytest.raises(SimulationError, match="metric 'val_loss' of the view 'val'"):
        simulate(Two(LOCAL), made("chain"))


@pytest.mark.parametrize(("name", "source"), [("time", r"Named.metrics\(\)"), ("loss", "the strategy or the clients")])
def test_metrics_of_a_strategy_have_names_of_their_own(name: str, source: str) -> None:
    class Named(FedAvg):
        def metrics(self, fed: fedsim.Federation) -> dict[str, float]:
            return {name: 1.0}

    with pytest.raises(SimulationError, match=f"metric '{name}' of {source}: the table metrics already has a column"):
        simulate(Named(LOCAL), made("chain"))


@pytest.mark.parametrize("wrong", [np.array([False, True]), [0.5]])
def test_clients_and_steps_are_whole_numbers(wrong: Any) -> None:
    class Asking(Everything):
        def schedule(self, fed: fedsim.Federation) -> None:
            with pytest.raises(ValueError, match="among: must be whole numbers"):
                fed.pick(1, among=wrong)
            with pytest.raises(ValueError, match="clients: must be whole numbers"):
                fed.dispatch(wrong)
            with pytest.raises(ValueError, match="steps: must be whole numbers"):
                fed.dispatch([0], steps=wrong)
            fed.stop("seen")

    assert simulate(Asking(LOCAL), made("chain")).summary["stopped"] == "seen"


def test_a_cut_download_counts_by_the_time_that_it_takes() -> None:
    """Ten seconds by a model of one's own, cut after five: half of the bytes."""

    class Slow(ConstantNetwork):
        def down(self, clients: Any, nbytes: Any) -> Any:
            return np.full(len(clients), 10 * 10**9)

    system = fedsim.System(network=Slow(latency=0))
    problem = made("chain")
    run = simulate(FedAvg(LOCAL), problem, system=system, stop=fedsim.Stop(time_limit=5))
    assert run.events["down_bytes"].tolist() == [problem.layout.nbytes // 2] * 2


# ---- modules ---------------------------------------------------------------------------------------------


def masked() -> nn.Module:
    """A linear layer whose weights must not move."""
    module = nn.Sequential(nn.Flatten(), nn.Linear(64, 3))
    module[1].weight.register_hook(torch.zeros_like)
    return module


def test_hooks_on_parameters_go_wherever_the_module_goes() -> None:
    for model in (masked, masked()):
        problem = Classification(data(), model, Iid())
        run = simulate(FedAvg(LOCAL), problem)
        start = problem.state_dict(problem.initial())
        assert torch.equal(run.model["1.weight"], start["1.weight"])
        assert not torch.equal(run.model["1.bias"], start["1.bias"])
        assert problem.stackable_module() is None  # which would go round them
        sent = pickle.loads(pickle.dumps(problem))  # as to a worker
        slope = problem.layout.split(sent.gradient(problem.initial(), 0, None, 0))
        assert not slope["1.weight"].any()
        assert slope["1.bias"].any()


def test_modules_that_cannot_be_copied_or_are_not_new_are_refused() -> None:
    locked, used = masked(), masked()
    locked.lock = threading.Lock()
    with pytest.raises(ConfigError, match=r"Sequential cannot be copied .* give a function"):
        simulate(FedAvg(LOCAL), Classification(data(), locked, Iid()))
    simulate(FedAvg(LOCAL), Classification(data(), lambda: used, Iid()))
    with pytest.raises(ConfigError, match="trained before; it must make a new one"):
        simulate(FedAvg(LOCAL), Classification(data(), lambda: used, Iid()))
