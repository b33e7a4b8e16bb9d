"""Personal models and growing batches: closed forms on bowls, reductions to FedAvg and to local training, costs."""

from __future__ import annotations

from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import hashes, interrupted, plain_system
from support.local_steps import SEED, batches_of, classification, quadratic, train
from support.small_runs import small
from torch import Tensor

import fedsim
from fedsim import ConfigError, Federation, LocalSGD, Round, Stop, simulate
from fedsim.core.randomness import Randomness
from fedsim.data.partitions import Iid
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.local_rules import (
    APFL,
    Adversarial,
    Ascent,
    Curriculum,
    Ditto,
    GrowingBatches,
    Pacing,
    PFedMe,
    batches_needed,
)
from fedsim.optimizers import MKOR, AdamW, LocalAdagrad
from fedsim.pool import InlinePool
from fedsim.problems.models import Logistic
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedfix import FedFix
from fedsim.strategies.scaffold import Scaffold

A, B = np.array([1.0, 2.0, 4.0]), np.array([0.0, 3.0, 6.0])


class Bowls(fedsim.Quadratic):
    """``f_i = a_i / 2 (x - b_i)^2`` for three clients."""

    def __init__(self) -> None:
        super().__init__(dimension=1)

    def prepare(self, clients: int, randomness: Randomness) -> None:
        super().prepare(clients, randomness)
        self.curvature, self.centres = A[:, None], B[:, None]


class Watched(FedAvg):
    """Notes the personal models at each evaluation."""

    def views(self, fed: Federation) -> Any:
        self.own = [each.item() for each in fed.client_states("own").values()]
        return super().views(fed)


def ends(rule: LocalSGD, rounds: int, eval_every: int = 1000) -> tuple[float, list[float]]:
    """The shared model and the personal ones after some rounds of three clients."""
    strategy = Watched(rule)
    stop = Stop(rounds=rounds)
    run = simulate(strategy, Bowls(), stop=stop, clients=3, cohort=3, eval_every=eval_every)
    return next(iter(run.model.values())).item(), strategy.own


def alone(rate: float, steps: int) -> list[float]:
    """Where local training from 0 ends."""
    found: list[float] = (B * (1 - (1 - rate * A) ** steps)).tolist()
    return found


# ---- closed forms and reductions -----------------------------------------------------------------


def test_ditto_ends_at_its_closed_form() -> None:
    w, own = ends(Ditto(0.1, steps=1, pull=2.0), 400)
    assert w == pytest.approx((A * B).sum() / A.sum())
    np.testing.assert_allclose(own, (A * B + 2 * w) / (A + 2))
    np.testing.assert_allclose([w, *own], [4.285714, 2.857143, 3.642857, 5.428571], atol=1e-6)


def test_pfedme_ends_at_its_closed_form() -> None:
    w, own = ends(PFedMe(0.2, steps=1, pull=2.0, inner_steps=30, inner_lr=0.15), 150)
    h = 2 * A / (A + 2)
    assert w == pytest.approx((h * B).sum() / h.sum())
    np.testing.assert_allclose([w, *own], [3.666667, 2.444444, 3.333333, 5.222222], atol=1e-6)
    assert ends(PFedMe(0.2, steps=1, pull=0.0), 5)[0] == 0
    first, _ = ends(PFedMe(0.2, steps=1, pull=2.0, inner_steps=60, inner_lr=0.15), 1)
    assert first == pytest.approx(0.2 * (h * B).mean())  # a factor of the step does not change where it ends


@pytest.mark.parametrize("rule", [Ditto(0.05, steps=3, pull=0.0), APFL(0.05, steps=3, share=1.0)])
def test_without_a_pull_the_personal_models_are_those_of_local_training(rule: LocalSGD) -> None:
    np.testing.assert_allclose(ends(rule, 4)[1], alone(0.05, 12))


def test_a_mixture_without_a_local_part_is_the_clients_copy_of_the_shared_model() -> None:
    before, _ = ends(LocalSGD(0.05, steps=3), 3)
    np.testing.assert_allclose(ends(APFL(0.05, steps=3, share=0.0), 4)[1], B + (1 - 0.05 * A) ** 3 * (before - B))


@pytest.mark.parametrize("rule", [Ditto, APFL])
def test_the_shared_model_is_that_of_fedavg(rule: Any) -> None:
    settings: dict[str, Any] = {"lr": 0.05, "steps": 3, "momentum": 0.5}
    assert ends(rule(**settings), 4)[0] == ends(LocalSGD(**settings), 4)[0]


def test_apfl_follows_its_formulas() -> None:
    problem, rule = quadratic(), APFL(0.1, share=0.3, adapt=True, weight_decay=0.2)
    a, b = (torch.from_numpy(each[0]) for each in (problem.curvature, problem.centres))
    w = v = torch.zeros(4, dtype=torch.float64)
    share, result = 0.3, None
    for _ in range(2):  # two tasks: the second goes on with v and the share
        w = torch.full((4,), 0.5, dtype=torch.float64)
        v = w if result is None else v
        for _ in range(3):
            slope = a * (share * v + (1 - share) * w - b)
            new = v - 0.1 * (share * slope + 0.2 * v)
            share = float(np.clip(share - 0.1 * float((v - w) @ slope), 0, 1))
            v, w = new, w - 0.1 * (a * (w - b) + 0.2 * w)
        state = {} if result is None else {name: each for name, each in result.state.items() if name != "own"}
        result = train(rule, problem, 0, 3, state=state, start=torch.full((4,), 0.5, dtype=torch.float64))
    assert result is not None
    torch.testing.assert_close(result.state["local"], v)
    assert result.state["share"].item() == pytest.approx(share)
    torch.testing.assert_close(result.state["own"], share * v + (1 - share) * w)
    assert share not in (0.3, 0.0, 1.0)


# ---- in company ----------------------------------------------------------------------------------

RULES = [
    Ditto(0.1, steps=4, optimizer=AdamW(), pull=0.5),
    PFedMe(steps=2, inner_steps=3),
    APFL(0.1, steps=4, momentum=0.5, adapt=True),
    GrowingBatches(0.1, epochs=2, batch_size=3, optimizer=LocalAdagrad()),
]


@pytest.mark.parametrize("strategy", [FedBuff, Scaffold])
@pytest.mark.parametrize("rule", RULES, ids=lambda each: type(each).__name__)
def test_no_grouping_shows(rule: LocalSGD, strategy: Any) -> None:
    def run(group: int) -> fedsim.Run:
        system, pool = plain_system(LognormalCompute(jitter=0.3)), InlinePool(group=group)
        return simulate(strategy(rule), small(), system, pool, Stop(rounds=4), SEED, clients=8, cohort=4)

    assert hashes(run(8)) == hashes(run(1))


def test_personal_models_are_evaluated_on_the_clients_examples_and_cost_their_gradients() -> None:
    problem, seconds = fedsim.Classification(client_test=0.2), plain_system(ConstantCompute(1.0))
    rules = {1: LocalSGD(steps=3), 2: Ditto(steps=3), 5: PFedMe(steps=3)}
    for gradients, rule in rules.items():
        run = simulate(FedAvg(rule), problem, seconds, stop=Stop(rounds=2), clients=4, cohort=4, client_eval_every=1)
        assert run.metrics.time.tolist() == [0, 3 * gradients, 6 * gradients]
        assert ("own_client_accuracy" in run.metrics) == (gradients > 1)


def test_a_second_personal_model_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"^local\.keep_model=true: has no effect, this rule keeps a personalized"):
        Ditto(keep_model=True)


# ---- growing batches -----------------------------------------------------------------------------


def test_the_norm_test_counts_mini_batches() -> None:
    gradients = torch.tensor([[1.0, 0.0], [3.0, 0.0], [2.0, 2.0], [2.0, -2.0]])
    assert [batches_needed(gradients, noise) for noise in (0.5, 0.1)] == [4, 84]
    assert batches_needed(gradients[:1], 0.1) == 0
    assert batches_needed(gradients - gradients.mean(0), 0.1) == 0  # a mean of zero says nothing


@pytest.mark.parametrize("noise", [1e6, 0.3])
def test_steps_follow_the_mean_over_several_mini_batches(noise: float) -> None:
    problem, size, sizes = classification(4, 22), 2, []
    rule = GrowingBatches(0.3, batch_size=2, noise=noise)
    x, waiting = problem.initial(), list[Tensor]()
    for step, batch in enumerate(batches_of(1, 0, 22, 2, 11)):
        waiting.append(problem.gradient(x, 1, batch, 0))
        if len(waiting) == size or step == 10:
            x = x - 0.3 * torch.stack(waiting).mean(0)
            size, waiting = min(max(size, batches_needed(torch.stack(waiting), noise)), 11), []
            sizes.append(size)
    result = train(rule, problem, 1, 11, state=rule.initial_state(problem.layout))
    torch.testing.assert_close(problem.initial() + result.payload["delta"], x)
    assert result.state["batches"].item() == size
    assert (max(sizes) > 2) == (noise < 1)


def growing(**settings: Any) -> fedsim.Run:
    rule, system = GrowingBatches(0.1, batch_size=5, **settings), plain_system(ConstantCompute(1.0))
    return simulate(FedAvg(rule), small(), system, stop=Stop(rounds=3), clients=6, cohort=3)


def test_with_epochs_larger_steps_leave_the_time_of_a_task_as_it_is() -> None:
    usual = simulate(
        FedAvg(LocalSGD(batch_size=5)), small(), plain_system(ConstantCompute(1.0)), stop=Stop(rounds=3), clients=6,
        cohort=3,
    )  # fmt: skip
    columns = ["client", "steps", "samples", "computed"]
    assert growing().events[columns].equals(usual.events[columns])


def test_with_steps_tasks_last_longer_as_batches_grow() -> None:
    events = growing(steps=2, noise=1e6).events
    assert set(events.steps) == {4}  # two steps over two mini-batches
    events = growing(steps=2, noise=0.01).events.dropna(subset="computed")
    np.testing.assert_allclose(events.computed - events.started, events.steps)
    assert events.steps.max() > 4
    assert events.groupby("client").steps.is_monotonic_increasing.all()


def test_growing_batches_reject_what_they_cannot_compute() -> None:
    for settings, line in (
        ({"batch_size": None}, r"^local\.batch_size=null: must be a number"),
        ({"optimizer": MKOR()}, r"^local\.optimizer=MKOR: needs one mini-batch for each step"),
    ):
        with pytest.raises(ConfigError, match=line):
            GrowingBatches(**settings)
    with pytest.raises(ConfigError, match=r"^local\._target_=GrowingBatches: makes steps over several mini-batches"):
        AfaCd(GrowingBatches())
    for strategy, settings in ((AsyncFedAvg, {}), (FedFix, {}), (FedBuff, {"unbiased": True, "staleness": "constant"})):
        with pytest.raises(ConfigError, match=r"^local\.steps=2: must be null, .* for the weights of updates$"):
            strategy(GrowingBatches(steps=2), **settings)
    with pytest.raises(ConfigError, match=r"^local\.steps=2: must be null, .* for round\.partial_work$"):
        FedAvg(GrowingBatches(steps=2), round=Round(partial_work=0.5))


# ---- curricula -----------------------------------------------------------------------------------------


def test_pacing_functions_admit_as_many_items_as_the_formulas_of_the_paper_say() -> None:
    n, total, a, b = 500, 510, 0.8, 0.2
    end, first = a * total, b * n
    formulas = {
        "linear": lambda s: first + (n - first) / end * s,
        "quad": lambda s: first + (n - first) / end**2 * s**2,
        "root": lambda s: first + (n - first) / end**0.5 * s**0.5,
        "step": lambda s: first + n * (s // end),
        "exp": lambda s: first + (n - first) / (np.exp(10) - 1) * (np.exp(10 * s / end) - 1),
        "log": lambda s: first + (n - first) * (1 + np.log(s / end + np.exp(-10)) / 10),
    }
    for name, formula in formulas.items():
        pace = Pacing(name, a, b)
        for step in range(total):
            assert pace(n, step / total) == int(np.clip(formula(step) + 1e-9, 1, n)), (name, step)
    assert Pacing(first_share=1.0)(7, 0.0) == 7
    assert Pacing(first_share=0.0)(7, 0.0) == 1


def curriculum_by_hand(problem: fedsim.Classification, teacher: Tensor, order: str, steps: int) -> tuple[Tensor, int]:
    """Train client 1 on mini-batches of 4, with b = 0.3 and a = 0.8; return the model, and how many examples it saw."""
    x, (inputs, targets) = problem.initial(), problem.examples(1)
    outputs = problem.module_at(teacher)(inputs).detach().numpy()
    outputs = outputs - outputs.max(1, keepdims=True)
    losses = np.log(np.exp(outputs).sum(1)) - outputs[np.arange(len(targets)), targets]
    ranks = np.argsort(losses if order == "easy" else -losses)
    step = epoch = seen = 0
    while step < steps:
        share = 0.3 + 0.7 * min(1, step / (0.8 * steps))
        admitted = np.sort(ranks[: int(share * len(targets))])
        shuffled = admitted[Randomness(SEED)("batches", 1, 0, epoch).permutation(len(admitted))]
        for begin in range(0, len(shuffled), 4):
            if step < steps:
                batch = torch.from_numpy(shuffled[begin : begin + 4])
                x = x - 0.3 * problem.gradient(x, 1, batch, 0)
                step, seen = step + 1, seen + len(batch)
        epoch += 1
    return x, seen


@pytest.mark.parametrize("order", ["easy", "hard"])
def test_a_curriculum_admits_more_and_more_examples_in_the_order_of_their_loss(order: str) -> None:
    problem, steps = classification(4, 22), 17
    rule = Curriculum(0.3, batch_size=4, order=order, first_share=0.3)
    expected, seen = curriculum_by_hand(problem, problem.initial(), order, steps)
    result = train(rule, problem, 1, steps)
    torch.testing.assert_close(problem.initial() + result.payload["delta"], expected, rtol=1e-12, atol=1e-13)
    assert rule.examples(np.array([steps, 0]), np.array([22, 0])).tolist() == [seen, 0]
    own = problem.initial().flip(0)
    result = train(rule.replace(teacher="own"), problem, 1, steps, state={"own": own})
    expected, _ = curriculum_by_hand(problem, own, order, steps)
    torch.testing.assert_close(problem.initial() + result.payload["delta"], expected, rtol=1e-12, atol=1e-13)
    torch.testing.assert_close(result.state["own"], expected, rtol=1e-12, atol=1e-13)


def test_a_curriculum_of_all_examples_is_plain_sgd() -> None:
    system, stop = plain_system(LognormalCompute()), Stop(rounds=2)
    for strategy in (FedAvg, Scaffold):
        plain, curriculum = (
            simulate(strategy(rule), small(), system, stop=stop, clients=6, cohort=3)
            for rule in (LocalSGD(epochs=3), Curriculum(epochs=3, first_share=1.0))
        )
        assert hashes(plain) == hashes(curriculum)


def test_a_teacher_may_be_a_file_and_sorting_takes_time(tmp_path: Path) -> None:
    file = tmp_path / "teacher/model.safetensors"
    teacher = simulate(FedAvg(), small(6), clients=1, cohort=1, stop=Stop(rounds=2), out=file.parent).model

    def run(rule: LocalSGD, **settings: Any) -> fedsim.Run:
        system = plain_system(ConstantCompute(1.0))
        return simulate(FedAvg(rule), small(6), system, clients=6, cohort=3, stop=Stop(rounds=4), **settings)

    rule, problem = Curriculum(epochs=2, teacher=str(file)), small(6)
    problem.prepare(6, Randomness(0))
    rule.prepare(problem)
    assert rule.teacher_model is not None
    assert torch.equal(rule.teacher_model, problem.layout.join(teacher))
    for name, each, models in (("file", rule, 1), ("both", rule.replace(teacher="both"), 2)):
        straight = run(each)
        known = sha256(file.read_bytes()).hexdigest() if name == "file" else None  # a resumed run compares it
        assert straight.manifest["traces"].get("Curriculum") == known
        assert hashes(straight) == hashes(interrupted(partial(run, each), tmp_path / name, lambda sim: sim.round == 2))
        events = straight.events.dropna(subset="computed")
        batches = events.steps / 2  # in a pass over all examples
        np.testing.assert_allclose(events.computed - events.started, events.steps + np.ceil(models * batches / 3))


def test_a_curriculum_rejects_unknown_teachers_and_problems_without_examples() -> None:
    with pytest.raises(ConfigError, match=r"^local\.teacher=gloabl: must be global, own, both or a file$"):
        simulate(FedAvg(Curriculum(teacher="gloabl")), small(), stop=Stop(rounds=1))
    with pytest.raises(ConfigError, match=r"^problem: ScheduleOnly has no losses of single examples$"):
        simulate(FedAvg(Curriculum()), fedsim.ScheduleOnly(), stop=Stop(rounds=1))


# ---- hostile examples ----------------------------------------------------------------------------------


def test_an_ascent_stays_near_the_examples_and_raises_the_loss() -> None:
    x, ascent = torch.linspace(-1, 1, 12, dtype=torch.float64).view(3, 4), Ascent(0.2, 0.05, 10)
    found = ascent(x, lambda each: 2 * each, torch.zeros_like(x))  # the loss is the sum of squares
    torch.testing.assert_close(found, (x + 0.2 * x.sign()).clamp(-1, 1))


def test_a_linear_model_trains_and_is_tested_on_the_worst_examples_within_the_radius() -> None:
    x = torch.randn(60, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    y, radius = (x[:, 0] > x[:, 1]).long(), 0.3
    module = torch.nn.Linear(3, 2, bias=False).double()
    module.weight.data = torch.tensor([[-0.5, 0.4, 0.1], [0.5, -0.3, 0.2]], dtype=torch.float64)

    def worst(weight: Tensor, x: Tensor, y: Tensor) -> Tensor:
        """With two classes, that is the corner of the box that lies towards the other class."""
        return (x + radius * (weight[1 - y] - weight[y]).sign()).clamp(x.min(), x.max())

    loss = torch.nn.functional.cross_entropy(module(worst(module.weight.data, x[:20], y[:20])), y[:20])
    expected = module.weight.data - 0.5 * torch.autograd.grad(loss, module.weight)[0]
    problem = fedsim.Classification(fedsim.Dataset(x[:20], y[:20], x[20:], y[20:], 2), module, Iid(), validation=0)
    rule = Adversarial(lr=0.5, batch_size=None, steps=1, radius=radius, ascent_steps=8, test_steps=4)
    run = simulate(FedAvg(rule), problem, stop=Stop(rounds=1), clients=1, cohort=1)
    torch.testing.assert_close(run.model["weight"], expected)
    right = (worst(expected, x[20:], y[20:]) @ expected.T).argmax(1) == y[20:]
    assert run.metrics.robust_accuracy.iloc[-1] == pytest.approx(right.double().mean().item())
    assert 0 < run.metrics.robust_accuracy.iloc[-1] < run.metrics.accuracy.iloc[-1]


def test_hostile_examples_teach_resistance() -> None:
    def run(rule: LocalSGD) -> fedsim.Run:
        problem = fedsim.Classification(model=Logistic(), partition=Iid())
        return simulate(FedAvg(rule), problem, clients=5, cohort=5, stop=Stop(rounds=6), eval_every=6)

    more = {"lr": 0.03, "batch_size": 100, "steps": 10}
    robust = run(Adversarial(radius=0.3, ascent_steps=3, **more))
    plain = run(Adversarial(radius=0.0, ascent_steps=1, **more))
    assert robust.metrics.robust_accuracy.iloc[-1] > 0.3
    assert plain.metrics.robust_accuracy.iloc[-1] == plain.metrics.accuracy.iloc[-1]
    assert robust.summary["time"] == pytest.approx(2 * plain.summary["time"], rel=0.2)
    with pytest.raises(ConfigError, match=r"^problem: Quadratic has no test examples with classes for robust"):
        simulate(FedAvg(Adversarial()), fedsim.Quadratic(), stop=Stop(rounds=1))
