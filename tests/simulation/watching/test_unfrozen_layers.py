"""A layer that is unfrozen during a run stops it, and another run can go on from its model."""

import pytest
import torch
from torch import nn

import fedsim
from fedsim.data.partitions import Iid
from fedsim.devices import Faults
from fedsim.pool.ray import RayPool
from fedsim.strategies.fedavg import FedAvg

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))


class Changing(FedAvg):
    def __init__(self, change):
        super().__init__()
        self.change = change

    def aggregate(self, fed, replies):
        self.change(fed.round)
        return super().aggregate(fed, replies)


def net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(3, 3).requires_grad_(False), nn.Tanh(), nn.Linear(3, 3))


def run_of(model, change=lambda _: None, rounds=4, **more):
    problem = fedsim.Classification((X, X.argmax(1)), model, Iid())
    return fedsim.simulate(Changing(change), problem, stop=fedsim.Stop(rounds=rounds), clients=2, cohort=2, **more)


@pytest.mark.parametrize("is_instance", [False, True])
def test_the_run_stops_and_keeps_its_model(is_instance, tmp_path):
    model = net()
    with pytest.raises(fedsim.ConfigError, match=r"0\.weight was unfrozen.*initial=DIR/model\.safetensors"):
        run_of(model if is_instance else lambda: model, lambda round: model[0].requires_grad_(round >= 2), out=tmp_path)
    following = run_of(net().requires_grad_(), initial=tmp_path / "model.safetensors")
    assert following.metrics.loss.iloc[0] == run_of(net(), rounds=2).metrics.loss.iloc[-1]
    assert not following.model["0.weight"].equal(net()[0].weight)


@pytest.mark.parametrize(
    "change",
    [
        lambda model, round: model[0].requires_grad_().requires_grad_(False),
        lambda model, round: model[0].requires_grad_(round == 4),  # no task follows
        lambda model, round: model[2].requires_grad_(),
    ],
)
def test_changes_that_no_task_would_follow_are_allowed(change):
    model = net()
    run = run_of(lambda: model, lambda round: change(model, round))
    torch.testing.assert_close(run.model, run_of(net()).model, rtol=0, atol=0)


@pytest.mark.usefixtures("cluster")
def test_a_worker_stops_the_run_even_if_tasks_may_fail():
    class Thawing(nn.Sequential):
        calls = 0

        def forward(self, x):
            self.calls += self.training and torch.is_grad_enabled()
            self[0].requires_grad_(self.calls > 20)
            return super().forward(x)

    system = fedsim.System(faults=Faults(on_error="drop"))
    with pytest.raises(fedsim.ConfigError, match=r"0\.weight was unfrozen"):
        run_of(lambda: Thawing(*net()), rounds=30, pool=RayPool(1), system=system)
