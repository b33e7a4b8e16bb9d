"""The clock charges the passes that a local rule requests without declaring them."""

from __future__ import annotations

import inspect
import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import pytest
import torch
from support import TESTS, StopAfter, StoppedError, hashes
from support.every_strategy import SMALLEST, run
from support.grids import deployed, grid_of
from support.second_device import pool_on_device, second_device
from torch import nn
from torch.nn.functional import cosine_similarity, mse_loss

import fedsim
from fedsim import local_rules
from fedsim.calibration.measured import gradients_per_step
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.configuration.choices import choices
from fedsim.core.randomness import torch_seeded
from fedsim.data.partitions import Natural
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.devices.device_classes import DeviceCompute
from fedsim.devices.network import NoNetwork
from fedsim.pool import InlinePool
from fedsim.pool.ray import RayPool
from fedsim.runs.storage.checkpoint import CheckpointSchedule
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedlc import FedLC
from fedsim.strategies.moon import Moon
from fedsim.strategies.scaffold import Scaffold

SIZES = np.array([12, 20, 32])
BATCH, STEPS = 4, 6
LOCAL: dict[str, Any] = {"batch_size": BATCH, "steps": STEPS, "lr": 0.05}


def problem(*middle: nn.Module, **more: Any) -> Any:
    with torch_seeded(0):
        x, y = torch.randn(SIZES.sum(), 5), torch.arange(SIZES.sum()) % 3
        module = nn.Sequential(nn.Linear(5, 8), *middle, nn.ReLU(), nn.Linear(8, 3))
    data = fedsim.Dataset(x, y, x, y, 3, train_ids=np.repeat(np.arange(len(SIZES)), SIZES))
    return fedsim.Classification(data, module, Natural(), validation=0.0, **more)


def simulate(strategy: Any, task: Any = None, compute: Any = None, rounds: int = 3, **more: Any) -> fedsim.Run:
    system = fedsim.System(compute or ConstantCompute(mean=1.0), NoNetwork())
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy, task or problem(), system, stop=stop, clients=3, cohort=3, **more)


def seconds(done: fedsim.Run) -> np.ndarray:
    """Return the training time of the tasks of a synchronous run, ``[rounds, clients]``."""
    applied = done.events.query("outcome == 'applied'").sort_values(["version", "client"])
    return applied.train_seconds.to_numpy().reshape(-1, len(SIZES))


class Distil(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        return super().client_loss(module, batch, client) + mse_loss(client.current.outputs, client.downloaded.outputs)


class Contrastive(fedsim.LocalSGD):
    keeps_previous_model = True

    def client_loss(self, module, batch, client):
        z = client.current.features()
        gap = cosine_similarity(z, client.previous.features()) - cosine_similarity(z, client.downloaded.features())
        return client.current.loss + gap.mean()


class ReadsParameters(fedsim.LocalSGD):
    keeps_previous_model = True

    def client_loss(self, module, batch, client):
        models = client.downloaded, client.previous, client.model_at(torch.zeros(75))
        return client.current.loss + sum(each.parameters["0.bias"].sum() for each in models)


class ReadsOneTeacherTwice(ReadsParameters):
    def client_loss(self, module, batch, client):
        of_previous = client.previous.parameters["0.bias"].sum()
        return client.current.loss + of_previous + client.downloaded.loss + client.downloaded.features("0").sum()


class OtherInputs(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        half = batch.inputs[:2]
        return client.current.loss + mse_loss(client.current(half), client.model_at(torch.zeros(75))(half))


class OnlyOtherInputs(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        return client.loss_of(client.current(batch.inputs + 1))


class Extragradient(fedsim.LocalSGD):
    def direction(self, ctx, x, batch):
        return ctx.grad(x - 0.1 * ctx.grad(x, batch), batch)


class LineSearch(fedsim.LocalSGD):
    def direction(self, ctx, x, batch):
        gradient = ctx.grad(x, batch)
        return torch.where(ctx.loss(x - gradient, batch) < ctx.loss(x, batch), gradient, gradient / 2)


class FullPasses(fedsim.LocalSGD):
    def begin(self, ctx):
        ctx.grad(ctx.start)

    def finish(self, ctx, x):
        ctx.loss(x)
        ctx.example_losses(x)
        return super().finish(ctx, x)


class TwoModels(fedsim.LocalSGD):
    def make_steps(self, ctx, x):
        super().make_steps(ctx, ctx.start_copy())
        return super().make_steps(ctx, x)


class Ascends(fedsim.LocalSGD):
    changes_examples = True

    def direction(self, ctx, x, batch):
        return ctx.grad_at(x, batch, lambda examples, gradient: examples + gradient(examples + gradient(examples)))


class Declares(Contrastive):
    gradients_per_step = 1


class BelowDeclaration(Declares):
    def direction(self, ctx, x, batch):
        return ctx.grad(x, batch)


class PlansOnly(FullPasses):
    def planned_work(self, task):
        return [*super().planned_work(task), task.over_all("gradient"), task.over_all("loss", 2)]


class SharpAndLogged(fedsim.SAM):
    def finish(self, ctx, x):
        ctx.loss(x)
        return super().finish(ctx, x)


EPOCH = SIZES / BATCH
GRADIENTS = {
    Distil: 4 / 3 * STEPS,
    Contrastive: 5 / 3 * STEPS,
    ReadsParameters: STEPS,
    ReadsOneTeacherTwice: 4 / 3 * STEPS,
    OtherInputs: (1 + 1 / 2 + 1 / 6) * STEPS,
    OnlyOtherInputs: STEPS,
    Extragradient: 2 * STEPS,
    LineSearch: 5 / 3 * STEPS,
    FullPasses: STEPS + 5 / 3 * EPOCH,
    TwoModels: 2 * STEPS,
    Ascends: 3 * STEPS,
    Declares: STEPS,
    BelowDeclaration: 5 / 3 * STEPS,
    PlansOnly: STEPS + 5 / 3 * EPOCH,
    SharpAndLogged: 2 * STEPS + EPOCH / 3,
}
"""The mini-batch gradients that a task of each rule is worth."""


def assert_gradients(done: fedsim.Run, expected: Any) -> None:
    np.testing.assert_allclose(seconds(done), np.broadcast_to(expected, (3, len(SIZES))), rtol=1e-8)


@pytest.mark.parametrize("kernel", ["auto", "torch"])
@pytest.mark.parametrize("rule", GRADIENTS, ids=lambda rule: rule.__name__)
def test_every_task_takes_the_time_of_its_passes(rule: Any, kernel: str) -> None:
    done = simulate(FedAvg(rule(**LOCAL)), pool=InlinePool(kernel=kernel))
    assert_gradients(done, GRADIENTS[rule])
    in_round = np.broadcast_to(GRADIENTS[rule], len(SIZES)).sum() * BATCH
    assert done.metrics.example_gradients.tolist() == pytest.approx(in_round * np.arange(4), abs=0.01)


@pytest.mark.parametrize("rule", [Contrastive, LineSearch, FullPasses, TwoModels], ids=lambda rule: rule.__name__)
@pytest.mark.parametrize("place", ["cpu", "micro_batch", "gpu"])
def test_the_count_holds_with_running_statistics(rule: Any, place: str) -> None:
    task = problem(nn.BatchNorm1d(8), micro_batch=None) if place != "micro_batch" else problem(micro_batch=3)
    if place != "gpu":
        assert_gradients(simulate(FedAvg(rule(**LOCAL)), task), GRADIENTS[rule])
        return
    with second_device():
        pool = pool_on_device()
        done = simulate(FedAvg(rule(**LOCAL)), task, pool=pool)
    assert ("by CUDA graphs" in pool.how_trained) == (rule is not Contrastive)
    assert_gradients(done, GRADIENTS[rule])


def test_clients_with_fewer_steps_are_not_charged_those_of_their_stack() -> None:
    class AfterAllBatches(fedsim.LocalSGD):
        def make_steps(self, ctx, x):
            for batch in list(ctx.batches()):
                x = x - 0.1 * (ctx.grad(x, batch) + ctx.grad(ctx.start, batch))
            return x

    done = simulate(FedAvg(AfterAllBatches(batch_size=BATCH)))
    assert done.events.group.max() == len(SIZES)
    assert_gradients(done, 2 * EPOCH)


@pytest.mark.parametrize(
    ("strategy", "gradients"),
    [
        (lambda: Moon(fedsim.LocalSGD(**LOCAL)), 5 / 3),
        (lambda: Moon(fedsim.LocalSGD(**LOCAL), mu=0), 1),
        (lambda: Moon(fedsim.SAM(**LOCAL)), 10 / 3),
        (lambda: Moon(local_rules.Adversarial(**LOCAL, ascent_steps=2, test_steps=1)), 2 + 5 / 3),
        (lambda: FedAvg(Distil.wrapping(fedsim.SAM(**LOCAL))), 8 / 3),
        (lambda: Scaffold(Distil(**LOCAL), option="I"), 4 / 3 + EPOCH / STEPS / 3),  # the teacher of the full gradient
        (lambda: Scaffold(fedsim.LocalSGD(**LOCAL), option="I"), 1),
    ],
)
def test_combined_rules_are_charged_what_their_declarations_lack(strategy: Any, gradients: Any) -> None:
    assert_gradients(simulate(strategy()), gradients * STEPS)


def test_a_function_that_is_assigned_to_a_rule_is_counted() -> None:
    rule = fedsim.LocalSGD(**LOCAL)
    rule.direction = lambda ctx, x, batch: ctx.grad(x - ctx.grad(x, batch), batch)
    assert_gradients(simulate(FedAvg(rule)), 2 * STEPS)


@pytest.mark.parametrize("rule", ["SAM", "Ditto", "APFL", "PFedMe", "Curriculum"])
@pytest.mark.parametrize("compute", [ConstantCompute, lambda: DeviceCompute("middle_phone")], ids=["steps", "flops"])
def test_a_loss_without_further_passes_changes_no_time(rule: str, compute: Any) -> None:
    plain, counted = (
        simulate(kind(getattr(local_rules, rule)(batch_size=5)), problem(client_test=0.2), compute())
        for kind in (FedAvg, FedLC)
    )
    assert np.array_equal(seconds(plain), seconds(counted))


@pytest.mark.parametrize(("rule", "losses"), [(Distil, 1), (Contrastive, 2), (LineSearch, 2), (Declares, 0)])
def test_with_flops_a_forward_pass_costs_its_own(rule: Any, losses: int) -> None:
    plain, done = (
        simulate(FedAvg(kind(**LOCAL)), compute=DeviceCompute("middle_phone")) for kind in (fedsim.LocalSGD, rule)
    )
    forward = 2 * (5 * 8 + 8 * 3)
    gradient = 2 * forward + 2 * 8 * 3  # the first layer needs no gradient of its inputs
    np.testing.assert_allclose(seconds(done) / seconds(plain), 1 + losses * forward / gradient, rtol=1e-3)


@pytest.mark.parametrize("compute", sorted(choices("compute", TESTS).keys() - {"devices", "trace"}))
def test_every_compute_model_charges_moon_five_thirds(compute: str, tmp_path: Path) -> None:
    settings = [*SMALLEST["moon"], f"compute={compute}", "rounds=1", "eval_every=0"]
    moon, plain = (run(name, *settings, out=tmp_path / name).events.train_seconds[:2] for name in ("moon", "fedavg"))
    assert (moon / plain).tolist() == pytest.approx([5 / 3] * 2)


def test_a_compute_model_for_whole_steps_gets_fractions_too() -> None:
    class Nanoseconds(ConstantCompute):
        def durations(self, clients, steps, nth):
            return steps * 10**9

    assert_gradients(simulate(FedAvg(Distil(batch_size=BATCH, steps=5)), compute=Nanoseconds()), 20 / 3)


@pytest.mark.parametrize("batch_size", [1, BATCH])
def test_the_time_of_private_steps_does_not_depend_on_the_drawn_batches(batch_size: int) -> None:
    privacy = ExampleNoise(noise_multiplier=1.0)
    done = simulate(FedAvg(Distil(**LOCAL | {"batch_size": batch_size})), privacy=privacy)
    assert_gradients(done, GRADIENTS[Distil])


@dataclass
class LateTeacher(fedsim.LocalSGD):
    def client_loss(self, module, batch, client):
        if client.message["round"] < 2:
            return client.current.loss
        return client.current.loss + mse_loss(client.current.outputs, client.downloaded.outputs)


class SendsRound:
    def message(self, fed, task):
        return {"round": torch.tensor(fed.round)}


class Rounds(SendsRound, FedAvg):
    pass


class Buffered(SendsRound, FedBuff):
    pass


def test_a_teacher_that_begins_late_is_charged_once_its_tasks_have_arrived() -> None:
    done = simulate(Rounds(LateTeacher(**LOCAL)), rounds=5)
    assert seconds(done).tolist() == [[STEPS] * 3] * 3 + [[4 / 3 * STEPS] * 3] * 2


@pytest.mark.parametrize("rounds", [(0,), (2, 4), (0, 2, 4)])
def test_the_computation_has_the_passes_that_were_made(rounds: tuple[int, ...]) -> None:
    class Sometimes(fedsim.LocalSGD):
        def begin(self, ctx):
            if ctx.message["round"].max() in rounds:
                ctx.grad(ctx.start)

    done = simulate(Rounds(Sometimes(**LOCAL)), rounds=5)
    of_steps = len(SIZES) * STEPS * BATCH
    expected = np.cumsum([0] + [of_steps + SIZES.sum() * (each in rounds) for each in range(5)])
    assert done.metrics.example_gradients.tolist() == pytest.approx(expected)
    assert done.summary["gradients_per_step"] == pytest.approx(expected[-1] / (5 * of_steps))


def asynchronous(**more: Any) -> fedsim.Run:
    strategy = Buffered(LateTeacher(**LOCAL), buffer_size=2)
    return simulate(strategy, compute=LognormalCompute(sigma=0.4), rounds=6, **more)


def assert_same_run(one: fedsim.Run, other: fedsim.Run) -> None:
    assert hashes(one) == hashes(other)
    assert one.metrics.example_gradients.tolist() == other.metrics.example_gradients.tolist()
    assert one.summary["gradients_per_step"] == other.summary["gradients_per_step"]


def test_asynchronous_times_do_not_depend_on_groups() -> None:
    done = asynchronous()
    arrived = done.events.dropna(subset="arrived")
    steps = arrived.train_seconds / done.clients.seconds_per_step[arrived.client].to_numpy()
    assert (steps.iloc[0], steps.iloc[-1]) == pytest.approx((STEPS, 4 / 3 * STEPS))
    assert_same_run(done, asynchronous(pool=InlinePool(group=1)))


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_workers_give_the_same_times() -> None:
    assert_same_run(asynchronous(), asynchronous(pool=RayPool(workers=1)))


@pytest.mark.parametrize("instants", [2, 8, 11])
def test_a_resumed_run_has_the_same_times(instants: int, tmp_path: Path) -> None:
    saved = {"out": tmp_path, "checkpoint": CheckpointSchedule(events=1)}
    with pytest.raises(StoppedError):
        asynchronous(**saved, observer=StopAfter(instants))
    assert_same_run(asynchronous(**saved, resume=True), asynchronous())


def test_the_trial_trains_no_task_twice() -> None:
    class Spy(InlinePool):
        def submit(self, tasks):
            submitted.extend(task.id for task in tasks)
            super().submit(tasks)

    submitted: list[int] = []
    done = simulate(FedAvg(Extragradient(**LOCAL)), pool=Spy())
    assert submitted == list(range(9))
    declaring = type("Declaring", (Extragradient,), {"gradients_per_step": 2})
    assert hashes(done) == hashes(simulate(FedAvg(declaring(**LOCAL))))


def test_expected_durations_have_the_passes_before_the_first_task() -> None:
    class Expects(FedAvg):
        def start(self, fed):
            super().start(fed)
            expected.append(fedsim.expected_task_seconds(fed, self.jobs["train"]))

    for rule in (Contrastive, FullPasses):
        expected: list[np.ndarray] = []
        done, plain = (simulate(kind(rule(**LOCAL)), problem(nn.BatchNorm1d(8))) for kind in (Expects, FedAvg))
        assert_gradients(done, expected[0])
        assert hashes(done) == hashes(plain)


def test_a_failed_trial_only_loses_its_task() -> None:
    class FailsOnFirst(Extragradient):
        def begin(self, ctx):
            assert 0 not in ctx.clients

    system = fedsim.System(ConstantCompute(mean=1.0), NoNetwork(), faults=fedsim.devices.Faults(on_error="drop"))
    stop = fedsim.Stop(rounds=1)
    done = fedsim.simulate(FedAvg(FailsOnFirst(**LOCAL)), problem(), system, stop=stop, clients=3, cohort=3)
    assert done.events.outcome[:3].tolist() == ["failed", "applied", "applied"]
    assert done.events.train_seconds[:3].tolist() == [2 * STEPS] * 3


def test_the_computation_has_the_parts_of_lost_and_running_tasks() -> None:
    system = fedsim.System(LognormalCompute(), faults=fedsim.devices.Faults(dropout=0.3))
    strategy, stop = FedBuff(fedsim.SAM(**LOCAL), buffer_size=2), fedsim.Stop(rounds=5)
    done = fedsim.simulate(strategy, problem(), system, stop=stop, clients=3, cohort=3)
    events = done.events
    gradients = events.train_seconds / done.clients.seconds_per_step[events.client].to_numpy()
    assert {"dropped", "pending"} <= set(events.outcome[(gradients > 0) & (gradients < 2 * STEPS - 0.01)])
    assert done.summary["example_gradients"] == pytest.approx(BATCH * gradients.sum(), abs=0.01)
    assert done.metrics.example_gradients.iloc[-1] == pytest.approx(BATCH * gradients.sum(), abs=0.01)
    assert done.metrics.example_gradients.is_monotonic_increasing
    assert done.summary["gradients_per_step"] == 2


COPIED = {
    "scaffold": ["problem=quadratic", "clients=4", "strategy.option=I"],
    "rerce": ["problem=least_squares", "problem.dimension=8", "clients=3", "strategy.solver=exact"],
    "spiderboost": ["data=digits", "partition=iid", "clients=3"],
    **{name: SMALLEST[name] for name in ("svrs", "dadao", "masha2", "gc", "fzoos", "moon", "fedit", "fedpg")},
}


@pytest.mark.parametrize("name", COPIED)
def test_the_copy_of_a_method_takes_the_time_of_the_original(name: str, tmp_path: Path, monkeypatch: Any) -> None:
    settings = [*COPIED[name], "rounds=3"]
    original = run(name, *settings, out=tmp_path / "original")
    module, _, kind = original.config["strategy"]["_target_"].rpartition(".")
    monkeypatch.setitem(sys.modules, "copied", ModuleType("copied"))
    exec(inspect.getsource(import_module(module)), vars(sys.modules["copied"]))
    copied = run(name, *settings, f"strategy._target_=copied.{kind}", out=tmp_path / "copy")
    assert copied.events.train_seconds.tolist() == original.events.train_seconds.tolist()


def test_a_deployment_gets_the_passes_from_its_nodes(tmp_path: Path) -> None:
    speeds = (0.25, 0.625, 1.125)
    settings = ["strategy=moon", "problem=classification", "data=digits", "partition=iid", "local.steps=3", "rounds=2"]
    done = deployed(grid_of(tmp_path, *settings, "cohort=3", speeds=speeds))
    examples = done.events.query("outcome == 'applied'").samples.sum()
    assert done.summary["example_gradients"] == pytest.approx(5 / 3 * examples)
    assert gradients_per_step(done) == pytest.approx(5 / 3)  # by which a calibration divides the measured times
