"""Optimizers and schedules of local steps: against torch.optim and published numbers, alone and under strategies."""

from __future__ import annotations

import copy
import dataclasses
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from support import TESTS, hashes, plain_system
from support.every_strategy import NAMES
from support.local_steps import SEED, classification, curve, quadratic, steps_by_torch, train
from support.small_runs import flat, small
from torch import Tensor

import fedsim
from fedsim import SAM, ConfigError, LocalSGD, Stop, simulate
from fedsim.cli.main import main
from fedsim.client import Context
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import FedsimError
from fedsim.core.randomness import Randomness
from fedsim.devices.compute import LognormalCompute
from fedsim.local_rules import Adversarial
from fedsim.optimizers import (
    MFAC,
    MKOR,
    AdaBelief,
    AdamW,
    CosineDecay,
    ExponentialDecay,
    LayerInputs,
    LinearDecay,
    LocalAdagrad,
    Nesterov,
    Optimizer,
    RefinedDecay,
    RexDecay,
    Schedule,
    StepDecay,
    UpdateNorms,
)
from fedsim.pool import InlinePool
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold
from fedsim.training.batches import Batch
from fedsim.training.engines import ClosedForm

# ---- against torch.optim and published numbers ---------------------------------------------------


@pytest.mark.parametrize(
    ("optimizer", "penalty", "torchs", "settings"),
    [
        (Nesterov(0.8), 0.01, torch.optim.SGD, {"momentum": 0.8, "nesterov": True, "weight_decay": 0.01}),
        (AdamW(weight_decay=0.0), 0.0, torch.optim.Adam, {}),
        (AdamW(0.8, 0.9, 1e-3, 0.0), 0.1, torch.optim.Adam, {"betas": (0.8, 0.9), "eps": 1e-3, "weight_decay": 0.1}),
        (AdamW(weight_decay=0.2), 0.0, torch.optim.AdamW, {"weight_decay": 0.2}),
        (LocalAdagrad(), 0.0, torch.optim.Adagrad, {}),
    ],
    ids=lambda value: getattr(value, "__name__", None),
)
def test_every_step_is_that_of_torch(optimizer: Optimizer, penalty: float, torchs: Any, settings: Any) -> None:
    problem, rule = classification(4, 11), LocalSGD(0.05, batch_size=4, weight_decay=penalty, optimizer=optimizer)
    for steps, expected in enumerate(steps_by_torch(problem, torchs, lr=0.05, **settings), start=1):
        got = problem.initial() + train(rule, problem, 1, steps, nth=2).payload["delta"]
        torch.testing.assert_close(got, expected, rtol=1e-11, atol=1e-13)


def points(optimizer: Optimizer, gradients: list[Any], lr: float, start: Any) -> list[Any]:
    """Where steps with given gradients lead."""
    x = torch.tensor([start], dtype=torch.float64)
    memory, found = optimizer.start(x), []
    for gradient in gradients:
        x = x - lr * optimizer.direction(torch.tensor([gradient], dtype=torch.float64), x, memory)
        found.append(x[0].tolist())
    return found


def test_adabelief_with_a_constant_gradient() -> None:
    """Numbers of the authors' release 0.2.1; with rectification it switches at the sixth step."""
    plain = points(AdaBelief(rectify=False), [[1.0]] * 3, 0.1, [1.0])
    rectified = points(AdaBelief(), [[1.0]] * 6, 0.1, [1.0])
    np.testing.assert_allclose(plain, [[0.888889], [0.772088], [0.649530]], atol=1e-6)
    np.testing.assert_allclose(rectified, [[0.9], [0.8], [0.7], [0.6], [0.5], [0.496383]], atol=1e-6)


def test_the_norm_of_adagrad_is_one_number_per_client() -> None:
    (one, two) = points(LocalAdagrad(norm=True), [[3.0, 4.0], [0.0, 12.0]], 1.0, [0.0, 0.0])
    np.testing.assert_allclose([one, two], [[-0.6, -0.8], [-0.6, -0.8 - 12 / 13]], atol=1e-9)


def test_schedules_follow_their_formulas() -> None:
    def factors(schedule: Schedule) -> list[float]:
        return [schedule(round) for round in range(5)]

    assert factors(Schedule()) == [1.0] * 5
    assert factors(ExponentialDecay(0.5)) == [1, 0.5, 0.25, 0.125, 0.0625]
    assert factors(StepDecay(every=2, factor=0.5)) == [1, 1, 0.5, 0.5, 0.25]
    assert factors(LinearDecay(4)) == [1, 0.75, 0.5, 0.25, 0]
    assert factors(RexDecay(4, bend=1.0)) == factors(LinearDecay(4))
    np.testing.assert_allclose(factors(RexDecay(4)), [1, 6 / 7, 2 / 3, 0.4, 0])
    np.testing.assert_allclose(factors(CosineDecay(4)), [1, 0.853553, 0.5, 0.146447, 0], atol=1e-6)
    assert LinearDecay(4)(9) == 0
    assert LocalSGD(lr=0.2, schedule=LinearDecay(4)).rate(3) == 0.05


def test_refined_decay_follows_the_norms_of_an_earlier_run() -> None:
    equal, falling = RefinedDecay([3.0] * 5), RefinedDecay([1.0, 1.0, 2.0, 2.0], smoothing=0.0)
    np.testing.assert_allclose([equal(round) for round in range(6)], [1, 0.75, 0.5, 0.25, 0, 0])
    np.testing.assert_allclose([falling(round) for round in range(4)], [1, 1 / 3, 1 / 24, 0])
    outlier = RefinedDecay([1.0, 1.0, 9.0, 1.0, 1.0, 1.0], smoothing=0.5)  # the median of three
    np.testing.assert_allclose([outlier(round) for round in range(6)], [1, 0.8, 0.6, 0.4, 0.2, 0])
    seen = UpdateNorms()
    rule, stop = LocalSGD(steps=1), Stop(rounds=6)
    run = simulate(FedAvg(rule), fedsim.Quadratic(), stop=stop, clients=3, cohort=3, observer=seen)
    assert len(seen.norms) == 6
    problem = fedsim.Quadratic()
    problem.prepare(3, Randomness(0))
    first = 0.1 * (problem.curvature * problem.centres).mean(0)
    assert seen.norms[0] == pytest.approx(float(np.linalg.norm(first)))
    assert run.metrics["round"].iloc[-1] == 6


def test_mfac_is_the_inverse_of_the_damped_fisher_matrix() -> None:
    generator = torch.Generator().manual_seed(0)
    optimizer, memory = MFAC(window=4, damping=1e-2), MFAC(window=4).start(torch.zeros(2, 7, dtype=torch.float64))
    gradients: list[Tensor] = []
    for _ in range(7):
        gradients.append(torch.randn(2, 7, generator=generator, dtype=torch.float64))
        found = optimizer.direction(gradients[-1], gradients[-1], memory)
        for client in range(2):
            last = torch.stack([each[client] for each in gradients[-4:]])
            fisher = 1e-2 * torch.eye(7, dtype=torch.float64) + last.T @ last / len(last)
            torch.testing.assert_close(found[client], torch.linalg.solve(fisher, gradients[-1][client]))


@pytest.mark.parametrize("rule", ["release", "exact"])
def test_mkor_preconditions_both_sides_of_a_layer(rule: str) -> None:
    """A toy of one layer with two inputs: the last of them is the 1 of the bias."""
    optimizer, eye = MKOR(rule, decay=0.5), torch.eye(2, dtype=torch.float64)
    g = torch.tensor([[1.0, 2.0], [0.0, 1.0]], dtype=torch.float64)  # the columns of the weight and of the bias
    layers = [LayerInputs(0, 2, 2, torch.tensor([[3.0]], dtype=torch.float64))]
    vector, memory = g.T.reshape(1, 4), optimizer.start(torch.zeros(1, 4))
    left = right = eye
    for _ in range(3):
        found = optimizer.direction(vector, vector, memory, layers)
        (left, right), seen = (left, right), (g[:, 1:], torch.tensor([[3.0], [1.0]], dtype=torch.float64))
        factors = []
        for old, u in zip((left, right), seen, strict=True):
            if rule == "exact":
                factors.append(torch.linalg.inv(0.5 * torch.linalg.inv(old) + 0.5 * u @ u.T))
            else:
                factors.append(torch.linalg.inv(torch.linalg.inv(0.5 * old + 0.5 * eye) + u @ u.T))
        left, right = factors
        expected = left @ g @ right
        torch.testing.assert_close(found.view(2, 2).T, expected * g.norm() / expected.norm())


def test_mean_inputs_are_those_that_the_module_sees() -> None:
    problem, seen = classification(4, 11), []
    chain = problem.chain()
    assert chain is not None
    module, rows = gradients_of(problem).flat.module, problem.rows(1)[:5]
    hooks = [each.register_forward_pre_hook(lambda _, given: seen.append(given[0])) for each in module[::2]]
    gradients_of(problem).flat.bind(problem.initial())
    module(problem.train_x[rows])
    for hook in hooks:
        hook.remove()
    batch = Batch(rows[None], torch.full((1, 5, 1), 0.2).double())
    found = ClosedForm(chain).mean_inputs(problem.initial().unsqueeze(0), batch)
    assert [(each.weight, each.bias, each.outputs) for each in found] == [(0, 30, 5), (35, 50, 3)]
    for one, other in zip(found, seen, strict=True):
        torch.testing.assert_close(one.mean[0], other.mean(0).detach())


# ---- with the other parts of a rule --------------------------------------------------------------


def test_penalties_clipping_and_ascent_steps_come_before_the_moments() -> None:
    problem, start = quadratic(), torch.full((4,), 4.0, dtype=torch.float64)
    a, b = curve(problem)
    x, velocity = start, torch.zeros(4, dtype=torch.float64)
    for _ in range(3):
        g = a * (x - b)
        g = a * (x + 0.7 * g / g.norm() - b)
        g = g * min(1.0, 2.0 / float(g.norm())) + 0.3 * x + 0.2 * (x - start)
        velocity = 0.5 * velocity + g
        x = x - 0.1 * (g + 0.5 * velocity)
    rule = SAM(0.1, clip=2.0, weight_decay=0.3, prox=0.2, optimizer=Nesterov(0.5), rho=0.7).replace(uploads="model")
    torch.testing.assert_close(train(rule, problem, 0, 3, start=start).payload["model"], x, rtol=1e-12, atol=0)


OPTIMIZERS = [Nesterov(), AdamW(), AdaBelief(), LocalAdagrad(norm=True), MFAC(window=5, damping=0.1)]


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=lambda each: type(each).__name__)
def test_a_kept_optimizer_goes_on_where_the_last_task_ended(optimizer: Optimizer) -> None:
    problem = quadratic()
    kept, fresh = (LocalSGD(0.05, optimizer=optimizer, keep_optimizer=keep) for keep in (True, False))
    first = train(kept, problem, 1, 3)
    second = train(kept, problem, 1, 4, state=first.state, start=problem.initial() + first.payload["delta"])
    whole = train(fresh, problem, 1, 7)
    torch.testing.assert_close(first.payload["delta"] + second.payload["delta"], whole.payload["delta"])
    again = train(fresh, problem, 1, 4, start=problem.initial() + first.payload["delta"])
    assert not torch.allclose(second.payload["delta"], again.payload["delta"], rtol=1e-3)
    assert again.state == {}


@pytest.mark.parametrize("optimizer", [*OPTIMIZERS, MKOR(momentum=0.5)], ids=lambda each: type(each).__name__)
def test_no_grouping_shows(optimizer: Optimizer) -> None:
    def run(group: int) -> fedsim.Run:
        rule = LocalSGD(0.01, steps=3, optimizer=optimizer, keep_optimizer=True, clip=1.0)
        system, pool = plain_system(LognormalCompute(jitter=0.3)), InlinePool(group=group)
        return simulate(FedBuff(rule), small(), system, pool, Stop(rounds=4), SEED, clients=8, cohort=4)

    assert hashes(run(8)) == hashes(run(1))


class Centres(fedsim.Quadratic):
    """Three clients whose optima are 0, 1 and 11."""

    def __init__(self) -> None:
        super().__init__(dimension=1)

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        self.curvature, self.centres = np.ones((3, 1)), np.array([[0.0], [1.0], [11.0]])


@pytest.mark.parametrize(("keep", "rounds"), [(False, 400), (True, 1000)])
def test_adam_with_single_local_steps_finds_the_median_of_the_clients(keep: bool, rounds: int) -> None:
    """A first step has the length of the rate, however large the gradient is."""

    def end(rule: LocalSGD, rounds: int) -> float:
        return float(
            flat(simulate(FedAvg(rule), Centres(), stop=Stop(rounds=rounds), clients=3, cohort=3, eval_every=0))
        )

    adam = AdamW(weight_decay=0.0)
    assert end(LocalSGD(0.1, steps=1), 150) == pytest.approx(4)
    assert end(LocalSGD(0.02, steps=1, optimizer=adam, keep_optimizer=keep), rounds) == pytest.approx(1, abs=0.1)


# ---- under strategies, and from the command line -------------------------------------------------


def test_scaffold_stores_the_mean_of_the_gradients_under_any_optimizer() -> None:
    """So it reaches the optimum of unlike clients, where local Adagrad alone does not."""

    def distance(strategy: Any) -> float:
        rule = LocalSGD(0.05, steps=5, optimizer=Nesterov(0.5))
        run = simulate(strategy(rule), fedsim.Quadratic(), stop=Stop(rounds=300), clients=5, cohort=5)
        return float(run.metrics.distance.iloc[-1])

    assert distance(Scaffold) < 1e-12
    assert distance(FedAvg) > 1e-4


@pytest.mark.parametrize(
    ("make", "line"),
    [
        (lambda: LocalSGD(momentum=0.5, optimizer=AdamW()), r"local\.momentum=0\.5: must be 0 with AdamW"),
        (lambda: LocalSGD(keep_optimizer=True), r"local\.keep_optimizer=true: has no effect with SGD"),
        (lambda: LocalSGD(optimizer="sgd"), r"local\.optimizer=.*must be an object of fedsim\.optimizers"),
        (lambda: AfaCd(LocalSGD(optimizer=AdamW())), r"local\.optimizer=AdamW: must be SGD, clients upload their mean"),
        (lambda: FedAvgMomentum(LocalSGD(optimizer=Nesterov())), r"local\.optimizer=Nesterov: must be SGD, g is comp"),
    ],
)
def test_what_does_not_go_together_is_rejected(make: Any, line: str) -> None:
    with pytest.raises(ConfigError, match=f"^{line}"):
        make()


@pytest.mark.parametrize("name", [name for name in NAMES if "diloco" not in name])  # these have a schedule
def test_every_strategy_takes_adam_and_other_rules_or_says_why_not(name: str) -> None:
    small = ["clients=5", "cohort=5", "rounds=2", "problem=quadratic", "schedule=linear"]
    config, chosen = compose_run([f"strategy={name}", *small], TESTS)
    needs_sgd = {"afa_cd", "afa_cs", "mofedsam", "fedavg_m", "fedavg_m_vr", "fednova", "scaffold_m", "scaffold_m_vr"}
    needs_sgd.add("anarchic")
    for rule, optimizer, rejecting, line in (
        ("client.LocalSGD", "AdamW", needs_sgd | {"dfedavgm"}, "local.optimizer=AdamW: must be SGD|local.momentum=0.9"),
        ("local_rules.Ditto", "Optimizer", set[str](), ""),
        ("local_rules.GrowingBatches", "Optimizer", needs_sgd, "local._target_=GrowingBatches: makes steps over"),
    ):
        changed = copy.deepcopy(config)
        changed["local"].pop("rho", None)  # of a preset with SAM
        changed["local"]["_target_"] = f"fedsim.{rule}"
        changed["optimizer"] = {"_target_": f"fedsim.optimizers.{optimizer}"}
        if name in rejecting:
            with pytest.raises(ConfigError, match=f"^({line})"):
                Assembly(changed, chosen)
            continue
        made = Assembly(changed, chosen)
        run = simulate(made.strategy, made.problem, made.system, stop=made.stop, clients=5, cohort=5)
        assert np.isfinite(run.metrics.loss.iloc[-1])
        assert "rejected" not in run.summary["outcomes"]


def test_mkor_needs_linear_layers() -> None:
    for problem in (fedsim.Quadratic(), fedsim.LeastSquares(dimension=4)):
        with pytest.raises(ConfigError, match=r"^optimizer=mkor: needs a model of linear layers"):
            simulate(FedAvg(LocalSGD(optimizer=MKOR())), problem, stop=Stop(rounds=1))
    with pytest.raises(ConfigError, match=r"^optimizer=mkor: does not work with Adversarial, which changes examples$"):
        simulate(FedAvg(Adversarial(optimizer=MKOR())), fedsim.Classification(), stop=Stop(rounds=1))


def test_a_rule_must_say_that_it_changes_examples() -> None:
    class Undeclared(LocalSGD):
        def direction(self, ctx: Context, x: Tensor, batch: Any) -> Tensor:
            return ctx.grad_at(x, batch, lambda inputs, gradient: inputs)

    with pytest.raises(FedsimError, match=r"a rule that uses Context.grad_at\(\) must set changes_examples = True"):
        simulate(FedAvg(Undeclared()), fedsim.Classification(), stop=Stop(rounds=1))


def test_both_are_groups_of_the_command_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    quick = ["run", "problem=quadratic", "clients=4", "cohort=2", "rounds=3", f"out={tmp_path / 'run'}"]
    assert main([*quick, "optimizer=adabelief", "optimizer.beta1=0.5", "schedule=cosine", "local.lr=0.01"]) == 0
    config = yaml.safe_load((tmp_path / "run/config.yaml").read_text())
    assert (config["optimizer"]["beta1"], config["schedule"]["rounds"]) == (0.5, 3)
    capsys.readouterr()
    for words, line in {
        "optimizer=adam optimizer.beta1=2": "optimizer.beta1=2: must be a number >= 0 and < 1",
        "optimizer=adam local.momentum=0.9": "local.momentum=0.9: must be 0 with AdamW",
        "schedule=cosine schedule.rounds=0": "schedule.rounds=0: must be a whole number >= 1",
        "local.optimizer=adam": "local.optimizer=adam: unknown key, did you mean optimizer=adam?",
    }.items():
        assert main([*quick, *words.split()]) == 2
        assert line in capsys.readouterr().err


def test_a_users_optimizer_may_draw_and_is_reproducible() -> None:
    class Noisy(Optimizer):
        def direction(self, gradient: Tensor, x: Tensor, memory: Any) -> Tensor:
            return gradient + 0.1 * torch.randn_like(gradient)

    def model(group: int) -> Tensor:
        rule, pool = LocalSGD(steps=2, optimizer=Noisy()), InlinePool(group=group)
        return flat(simulate(FedBuff(rule), small(), pool=pool, stop=Stop(rounds=3), clients=8, cohort=4))

    assert torch.equal(model(1), model(4))


def test_milestones_are_those_of_torch() -> None:
    schedule, optimizer = StepDecay(factor=0.5, milestones=[5, 2, 5]), torch.optim.SGD([torch.zeros(1)], lr=1.0)
    theirs = torch.optim.lr_scheduler.MultiStepLR(optimizer, [5, 2, 5], gamma=0.5)
    for round in range(35):
        assert [schedule(round)] == theirs.get_last_lr()
        optimizer.step()
        theirs.step()
    for wrong in ({"milestones": 5}, {"milestones": [0.5]}, {"milestones": [-1]}, {"milestones": [5], "every": 2}):
        with pytest.raises(fedsim.ConfigError, match="milestones"):
            StepDecay(**wrong)


def test_milestones_are_a_field_like_any_other():
    @dataclasses.dataclass
    class Warm(StepDecay):
        warmup: int = 0

    schedule = StepDecay(30, 0.1, [2])
    assert dataclasses.asdict(schedule) == {"every": 30, "factor": 0.1, "milestones": [2]}
    for each in (schedule, Warm(30, 0.1, 7, milestones=[2]), type("Plain", (StepDecay,), {})(milestones=[2])):
        assert [dataclasses.replace(each, factor=0.5)(round) for round in (1, 2)] == [1, 0.5]
        assert dataclasses.replace(each, milestones=[1])(1) == 0.1
