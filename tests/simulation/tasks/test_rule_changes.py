"""A task trains with the numbers that its local rule had at its start."""

from argparse import Namespace
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support import interrupted
from support.changing_rules import Changing, Rising, Shrinking, TwoForms, WithJobs
from support.grids import IMAGES, deployed, grid_of
from torch import nn

import fedsim
from fedsim.communication.compression import TopK
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.devices.compute import ConstantCompute
from fedsim.devices.network import NoNetwork
from fedsim.optimizers import MFAC, MKOR, AdamW, ExponentialDecay, LocalAdagrad, Nesterov, Optimizer
from fedsim.pool import InlinePool
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddf import FedDF
from fedsim.strategies.fednova import FedNova
from fedsim.strategies.scaffold import Scaffold

VALUES = {
    "prox": (0.0, np.float32(0.5), 1.0),
    "momentum": (0.0, 0.9),
    "batch_size": (10, 3.0, None),
    "clip": (None, 0.01),
    "strength": (0.0, 0.3),
}


@pytest.fixture
def caplog(caplog):
    caplog.set_level("WARNING")
    return caplog


def simulate(strategy, layer=nn.ReLU, private="none", **more):
    torch.manual_seed(0)
    data = torch.randn(160, 4), torch.arange(160) % 3
    model = nn.Sequential(nn.Linear(4, 6), layer(), nn.Linear(6, 3))
    problem = fedsim.Classification(data, model, private=private, client_test=0.2)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=4), clients=6, cohort=4, eval_every=0, **more)


def run_of(kind, name, *others, **more):
    rule = Shrinking() if name == "strength" else fedsim.LocalSGD(lr=0.1)
    return simulate(kind(rule, name, VALUES[name], *others), **more)


def assert_same(run, other):
    torch.testing.assert_close(run.model, other.model, rtol=0, atol=0)
    assert run.summary["time"] == other.summary["time"]


@pytest.mark.parametrize("name", VALUES)
def test_a_changed_number_acts_like_a_rule_that_was_made_with_it(name, caplog):
    assert_same(run_of(Changing, name), run_of(WithJobs, name))
    assert not caplog.text


@pytest.mark.parametrize(
    "more",
    [
        {"layer": lambda: nn.BatchNorm1d(6)},
        {"private": "head"},
        {"compression": TopK(share=0.5)},
        {"privacy": ExampleNoise(noise_multiplier=1)},
        {"pool": InlinePool(kernel="torch", threads=2)},
    ],
    ids=lambda more: next(iter(more)),
)
def test_with_other_features(more):
    assert_same(run_of(Changing, "prox", **more), run_of(WithJobs, "prox", **more))


@pytest.mark.parametrize("replaces", [False, True])
@pytest.mark.parametrize("name", ["batch_size", "strength"])
def test_after_a_resume(name, replaces, tmp_path, caplog):
    resumed = interrupted(
        lambda **more: run_of(Changing, name, replaces, **more), tmp_path / "run", lambda sim: sim.updates == 7
    )
    assert_same(resumed, run_of(WithJobs, name))
    assert "local." not in caplog.text


def test_a_resume_keeps_the_change_of_an_observer(tmp_path):
    def run(observer=lambda sim: None, **more):
        def change(sim):
            if sim.round == 1:
                sim.strategy.jobs["train"].prox = 1.0
            observer(sim)

        return simulate(FedAvg(), observer=change, **more)

    assert_same(interrupted(run, tmp_path / "run", lambda sim: sim.round == 2), run())


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_on_ray(caplog):
    from fedsim.pool.ray import RayPool

    assert_same(run_of(Changing, "strength", pool=RayPool(1)), run_of(WithJobs, "strength"))
    assert_same(simulate(FedAvg(TwoForms()), pool=RayPool(1)), simulate(FedAvg(fedsim.LocalSGD(lr=0))))


RISING = "strategy._target_=support.changing_rules.Rising", "local.steps=3"


def test_at_nodes(tmp_path):
    from support.grids import SMALL

    from fedsim.cli.main import main

    assert main(["run", *SMALL, *RISING, f"out={tmp_path / 'simulated'}"]) == 0
    expected = fedsim.load(tmp_path / "simulated").model
    torch.testing.assert_close(deployed(grid_of(tmp_path, *RISING)).model, expected, rtol=1e-12, atol=1e-12)


def test_a_node_follows_the_direction(tmp_path):
    run = deployed(grid_of(tmp_path, *IMAGES, "local._target_=support.changing_rules.TwoForms", "local.steps=2"))
    assert run.summary["updates"] == 6
    assert run.metrics["loss"].nunique() == 1


def test_numbers_that_cannot_be_right_are_rejected():
    with pytest.raises(fedsim.ConfigError, match="batch_size=9: must stay 10 with privacy=examples"):
        simulate(Rising(), privacy=ExampleNoise(noise_multiplier=1))
    with pytest.raises(fedsim.ConfigError, match=r"momentum=1\.5: must be .*changed after 0 rounds"):
        simulate(Changing(name="momentum", values=[1.5]))


def test_a_term_that_mixes_clients_is_found_when_it_begins_to_act():
    class Normed(Shrinking):
        def direction(self, ctx, x, batch):
            return ctx.grad(x, batch) + self.strength * x / x.norm()

    assert_same(*(simulate(Changing(Normed(), "strength", [1.0]), pool=InlinePool(each)) for each in (1, "auto")))


@dataclass
class Holding(fedsim.LocalSGD):
    args: Namespace | None = None
    mode: str = "a"


@pytest.mark.parametrize(
    ("change", "key"),
    [
        (lambda rule: setattr(rule.args, "mu", 2), "args.mu"),
        (lambda rule: setattr(rule.schedule, "factor", 0.5), None),
    ],
)
def test_other_changes_get_a_warning_unless_they_act_at_the_server(change, key, caplog):
    rule = Holding(lr=0.001, args=Namespace(mu=1), optimizer=AdamW(), schedule=ExponentialDecay())
    simulate(FedAvg(rule), observer=lambda sim: change(rule))
    assert [each.partition(":")[0] for each in caplog.messages] == ([f"local.{key}"] if key else [])
    assert ("message()" in caplog.text) == bool(key)


@pytest.mark.parametrize(("key", "value"), [("mode", "b"), ("anchor", torch.ones(3)), ("optimizer.beta1", 0.5)])
def test_an_assignment_that_the_clients_cannot_get_is_rejected(key, value):
    rule = Holding(lr=0.001, optimizer=AdamW())
    owner, name = rule.optimizer if "." in key else rule, key.rpartition(".")[2]
    with pytest.raises(fedsim.ConfigError, match=rf"^local\.{key}: has changed .*message\(\)"):
        simulate(FedAvg(rule), observer=lambda sim: setattr(owner, name, value))


def test_a_change_of_the_rule_that_a_method_has_wrapped_gets_a_warning(caplog):
    strategy = Scaffold(rule := fedsim.LocalSGD())
    strategy.local = rule
    simulate(strategy, observer=lambda sim: setattr(rule, "prox", 1.0))
    assert 'change self.jobs["train"].prox' in caplog.text


def test_a_number_that_the_rule_lacks_is_rejected():
    with pytest.raises(fedsim.ConfigError, match=r"local\.mu=0\.5: the rule has no such setting"):
        simulate(Changing(name="mu"))


def test_fednova_normalises_by_the_numbers_that_its_tasks_had():
    class Briefly(FedNova):
        def aggregate(self, fed, replies):
            self.jobs["train"].momentum = 0.9
            model = super().aggregate(fed, replies)
            self.jobs["train"].momentum = 0.0
            return model

    assert_same(*(simulate(kind(fedsim.LocalSGD(steps=[1, 2, 5] * 2))) for kind in (Briefly, FedNova)))


def test_a_change_reaches_the_clients_of_every_architecture():
    def run(jobs):
        def change(sim):
            for job in jobs or sim.strategy.jobs:
                sim.strategy.jobs[job].weight_decay = 0.1 * sim.round

        torch.manual_seed(0)
        models = [nn.Sequential(nn.Linear(4, width), nn.Linear(width, 3)) for width in (2, 5)]
        problem = fedsim.Classification((torch.randn(160, 4), torch.arange(160) % 3), models, server_examples=0.2)
        return fedsim.simulate(FedDF(steps=1), problem, stop=fedsim.Stop(rounds=4), clients=4, observer=change)

    assert_same(run(["train"]), run(None))


# ---- a value for each client -----------------------------------------------------------------------------

RATES = torch.tensor([0.001, 0.002, 0.004, 0.008, 0.016, 0.032])


class OneByOne(FedAvg):
    """Dispatches each client alone, and assigns a number of the rule at the given place."""

    def __init__(self, name, place):
        super().__init__(fedsim.LocalSGD(steps=1))
        self.name, self.place = name, place

    def assign(self, place, number):
        if place == self.place:
            setattr(self.jobs["train"], self.name, 1 + number if self.name == "steps" else RATES[number].item())

    def dispatch(self, fed, clients):
        tasks, before = [], getattr(self.jobs["train"], self.name)
        self.assign("before all", fed.round)
        self.assign("around all", fed.round)
        for client in clients.tolist():
            self.assign("before each", client)
            tasks += fed.dispatch(client)
        self.assign("after all", fed.round)
        if self.place == "around all":
            setattr(self.jobs["train"], self.name, before)
        return tasks

    def message(self, fed, task):
        self.assign("in message", task.client)
        return {}


@pytest.mark.parametrize(
    ("name", "remedy"), [("lr", "ctx.lr"), ("steps", "steps to fed.dispatch"), ("prox", "message")]
)
@pytest.mark.parametrize("place", ["before each", "around all", "in message"])
def test_a_value_that_no_client_gets_is_rejected(place, name, remedy):
    with pytest.raises(fedsim.ConfigError, match=rf"^local\.{name}=.*{remedy}"):
        simulate(OneByOne(name, place))


@pytest.mark.parametrize("place", ["before all", "after all"])
def test_one_value_for_all_dispatches_is_accepted(place, caplog):
    simulate(OneByOne("lr", place))
    assert not caplog.text


def test_a_decay_with_each_update_goes_on_if_updates_arrive_together(caplog):
    class Decaying(fedsim.Asynchronous):
        def on_reply(self, fed, reply):
            fed.publish(fed.model + reply["delta"], used=[reply])
            self.jobs["train"].lr *= 0.9
            fed.dispatch(reply.client)

    run = simulate(Decaying(fedsim.LocalSGD(steps=1)), system=fedsim.System(ConstantCompute(), NoNetwork()))
    assert run.summary["updates"] >= 16
    assert "has set this value" in caplog.text


class SentRate(fedsim.LocalSGD):
    def begin(self, ctx):
        super().begin(ctx)
        ctx.lr = ctx.message["lr"].to(ctx.lr)


class SendingRates(FedAvg):
    def message(self, fed, task):
        return {"lr": RATES[task.client, None]}


class JobForEach(FedAvg):
    def __init__(self, local):
        super().__init__(local)
        self.jobs |= {str(client): local.replace(lr=lr) for client, lr in enumerate(RATES.tolist())}

    def dispatch(self, fed, clients):
        return [fed.dispatch(client, job=str(client))[0] for client in clients.tolist()]


@pytest.mark.parametrize(
    ("optimizer", "more"),
    [
        *[(kind, {}) for kind in (AdamW, Optimizer, Nesterov, LocalAdagrad, MFAC, MKOR)],
        (Optimizer, {"layer": lambda: nn.BatchNorm1d(6)}),
        (Optimizer, {"private": "head"}),
        (AdamW, {"privacy": ExampleNoise()}),
    ],
)
def test_a_rate_that_begin_assigns_acts_like_a_rule_with_this_rate(optimizer, more, caplog):
    settings = {"lr": 0.01, "steps": 3, "optimizer": optimizer()}
    run = simulate(SendingRates(SentRate(**settings)), **more)
    torch.testing.assert_close(run.model, simulate(JobForEach(fedsim.LocalSGD(**settings)), **more).model)
    assert "has set this value" not in caplog.text
