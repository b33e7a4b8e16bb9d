"""A resume restores the attributes of the model that the run has changed."""

from __future__ import annotations

from argparse import Namespace

import numpy as np
import pytest
import torch
from support.stored_runs import stop
from torch import nn
from torch.nn.utils import prune

import fedsim
from fedsim.pool.ray import RayPool
from fedsim.problems.architectures import each_model
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.local import Local

pytestmark = pytest.mark.usefixtures("signals")


class Net(nn.Module):
    def __init__(self, step=None):
        super().__init__()
        torch.manual_seed(0)
        self.body = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.1))
        self.head, self.step = nn.Linear(6, 2), step
        self.temperature, self.calls, self.args, self.seen = 2.0, 0, Namespace(gain=1.0), [0.0]
        self.register_buffer("mask", torch.ones(6))
        self.scale = nn.Parameter(torch.ones(()), requires_grad=False)
        self.rng = np.random.default_rng(0)

    def forward(self, x):
        hidden = self.body(x) * self.mask * self.scale * self.args.gain * getattr(self, "late", 1)
        if self.step is not None:
            hidden = self.step(self, hidden)
        return self.head(hidden.abs()) / self.temperature


class Changing(FedAvg):
    """Reaches the modules through the problem, so that they are none of its arguments."""

    def __init__(self, change):
        super().__init__()
        self.change = change

    def aggregate(self, fed, replies):
        if fed.round < 2:
            self.change(fed.problem.loaded_module(fed.model))
        return super().aggregate(fed, replies)


def simulate(strategy, model, rounds=6, **more):
    x = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).long()
    problem = fedsim.Classification(fedsim.Dataset(x[:90], y[:90], x[90:], y[90:], 2), model=model)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=rounds), clients=2, cohort=2, **more)


def results(run):
    return run.manifest["model_sha256"], run.metrics["loss"].tolist()


def check_resume(run, out, restores=True):
    """Stop a run twice, and compare it with one without stops."""
    for resume in (False, True):
        with pytest.raises(KeyboardInterrupt):
            run(out=out, observer=stop, resume=resume)
    assert results(run(out=out, resume=True)) == results(run())
    log = (out / "run.log").read_text()
    assert ("run resumed at" in log) == restores
    assert ("cannot be saved" in log) != restores
    assert "not restored" not in log


def cool(net):
    net.temperature *= 0.5


def count(net, hidden):
    net.calls += net.training
    return hidden * (1 + net.calls // 30 / 10)  # the first calls must be alike, or the model is rejected


def remember(net, hidden):
    if net.training:
        net.seen.append(hidden.mean())
    return hidden + float(net.seen[20].detach()) if len(net.seen) > 30 else hidden


def keep_distribution(net, hidden):
    net.posterior, net.features = torch.distributions.Normal(hidden, 1.0), {"hidden": hidden}
    return net.posterior.mean


def move_distribution(net, hidden):
    before = net.prior.mean if hasattr(net, "prior") else torch.zeros(())
    if net.training:
        net.prior = torch.distributions.Normal(before + 1, 1.0)
    return hidden + before // 30


CHANGES = {
    "number": cool,
    "dropout": lambda net: setattr(net.body[2], "p", net.body[2].p + 0.2),
    "mode": lambda net: net.body[2].eval(),
    "new": lambda net: setattr(net, "late", 0.5),
    "settings": lambda net: setattr(net.args, "gain", net.args.gain / 2),
    "buffer": lambda net: net.mask.data.mul_(0.5),
    "replaced buffer": lambda net: setattr(net, "mask", net.mask / 2),
    "frozen number": lambda net: net.scale.mul_(0.5),
}
MODELS = {"function": lambda step: lambda: Net(step), "instance": Net}


@pytest.mark.parametrize("name", CHANGES)
def test_a_change_by_the_strategy_is_restored(name, tmp_path):
    check_resume(lambda **more: simulate(Changing(CHANGES[name]), Net, **more), tmp_path)


@pytest.mark.parametrize("given", MODELS)
@pytest.mark.parametrize("step", [count, remember, keep_distribution])
def test_what_forward_keeps_is_restored(step, given, tmp_path):
    model = MODELS[given](step)  # the same objects for each start, as in a notebook
    check_resume(lambda **more: simulate(Changing(cool), model, **more), tmp_path)


@pytest.mark.parametrize("step", [None, count, keep_distribution])
def test_each_of_several_architectures_is_restored(step, tmp_path):
    def cool_all(sim):
        for own, _ in each_model(sim.problem):
            own.loaded_module(own.initial()).temperature -= 0.1 * (sim.round == 1)

    def run(observer=lambda sim: None, **more):
        models = [Net(step), lambda: Net(step)]
        return simulate(Local(), models, observer=lambda sim: (cool_all(sim), observer(sim)), **more)

    check_resume(run, tmp_path)


UNSAVED = {
    "generator": (lambda net: setattr(net, "late", net.rng.random()), None),
    "distribution": (None, move_distribution),
    "hook": (lambda net: net.head.register_forward_hook(lambda *args: args[2] / 2), None),
    "layer": (lambda net: net.body.__setitem__(2, nn.Tanh()), None),
}


@pytest.mark.parametrize("name", UNSAVED)
def test_a_run_whose_model_cannot_be_restored_starts_again(name, tmp_path):
    change, step = UNSAVED[name]
    check_resume(lambda **more: simulate(Changing(change or cool), lambda: Net(step), **more), tmp_path, restores=False)


class Holding(FedAvg):
    def __init__(self, net):
        super().__init__()
        self.net = net

    def aggregate(self, fed, replies):
        self.net.temperature *= 0.9
        return super().aggregate(fed, replies)


@pytest.mark.parametrize("step", [count, keep_distribution])
def test_the_strategy_may_hold_the_model(step, tmp_path):
    check_resume(lambda **more: simulate(Holding(net := Net(step)), lambda: net, **more), tmp_path)


def test_a_larger_budget_continues_with_the_attributes(tmp_path):
    more = {"out": tmp_path, "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    simulate(Changing(cool), Net(count), 3, **more)
    longer = simulate(Changing(cool), Net(count), resume=True, **more)
    assert results(longer) == results(simulate(Changing(cool), Net(count)))


@pytest.mark.usefixtures("cluster")
def test_a_run_with_workers_is_restored(tmp_path):
    check_resume(lambda **more: simulate(Changing(cool), Net, pool=RayPool(1), **more), tmp_path)


class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(4, 2), nn.utils.spectral_norm(nn.Linear(2, 2))
        self.register_buffer("graph", torch.sparse_coo_tensor([[0], [0]], [1.0], (10**6, 10**6), check_invariants=True))

    def forward(self, x):
        return self.head(self.lstm(x[None])[0][0])


def pruned():
    net = Net()
    prune.l1_unstructured(net.head, "weight", 0.5)
    return net


@pytest.mark.parametrize("model", [Net, Recurrent, pruned, None])
def test_weights_and_statistics_are_not_saved_twice(model, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        simulate(FedAvg(), model, out=tmp_path, observer=stop, eval_every=2)
    with max(tmp_path.glob("checkpoint/checkpoint-*")).open("rb") as file:
        file.seek(32)
        assert torch.load(file, weights_only=True)["given"] == []
