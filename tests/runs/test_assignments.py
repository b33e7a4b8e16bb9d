"""A setting that is assigned after the constructor has the effect of the argument, or is rejected."""

from copy import deepcopy
from functools import partial

import pytest

import fedsim
from fedsim.aggregation.robust import Median
from fedsim.aggregation.server_optimizers import Momentum
from fedsim.devices.availability import Bernoulli
from fedsim.devices.compute import ConstantCompute, UniformCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.optimizers import AdamW, RefinedDecay, StepDecay
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedasync import FedAsync
from fedsim.strategies.fedau import KnownProbability
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.fedexp import FedExP
from fedsim.strategies.heterofl import HeteroFL
from fedsim.strategies.moon import Moon
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum


def outcome(part):
    """Return the model's hash and the time of a run with this part."""
    strategy, problem, system = FedAvg(), fedsim.Quadratic(), {}
    if isinstance(part, fedsim.Strategy):
        strategy = part
    elif isinstance(part, fedsim.Problem):
        problem = part
    elif isinstance(part, fedsim.LocalSGD):
        strategy = FedAvg(part)
    elif isinstance(part, (RefinedDecay, StepDecay)):
        strategy = FedAvg(fedsim.LocalSGD(schedule=part))
    elif isinstance(part, Bernoulli):
        strategy, system = KnownProbability(), {"availability": part}
    else:
        system = {"network" if isinstance(part, ConstantNetwork) else "compute": part}
    run = fedsim.simulate(strategy, problem, fedsim.System(**system), stop=fedsim.Stop(rounds=3), clients=6, cohort=3)
    return run.manifest["model_sha256"], run.summary["time"]


def assigned(kind, settings):
    part = kind()
    for name, value in settings.items():
        setattr(part, name, deepcopy(value))
    return part


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (FedAvg, {"server_lr": 0.5, "server": Momentum()}),
        (FedAvg, {"round": fedsim.Round(over_selection=1.5)}),
        (FedAvg, {"aggregator": Median(), "weighting": "uniform"}),
        (FedBuff, {"buffer_size": 2}),
        (FedAsync, {"alpha": 0.3}),
        (FedCompass, {"server_lr": 0.5}),
        (FedExP, {"server_lr": 9.0}),
        (fedsim.LocalSGD, {"lr": 0.01, "momentum": 0.5}),
        (fedsim.Quadratic, {"noise": 0.5}),
        (partial(UniformCompute, low=1, high=2), {"low": 5, "high": 10}),
        (Bernoulli, {"p": 0.9}),
        (StepDecay, {"warmup": 3}),
        (partial(RefinedDecay, norms=[1, 1, 1]), {"norms": [1, 2, 3, 4]}),
    ],
)
def test_an_assignment_has_the_effect_of_the_argument(kind, settings):
    assert outcome(assigned(kind, settings)) == outcome(kind(**settings)) != outcome(kind())


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [
        (Scaffold, "option", "I"),
        (type("Mine", (Scaffold,), {}), "option", "I"),
        (FedADMM, "rho", 5.0),
        (Moon, "mu", 0.1),
        (FedBuff, "staleness", "constant"),
        (FedCompass, "max_steps", 77),
        (HeteroFL, "scaler", False),
        (ScaffoldMomentum, "beta", 0.77),
        (FedAvg, "local", fedsim.LocalSGD(lr=0.01)),
        (FedAvg, "round", fedsim.Round(sampling="binomial")),
        (fedsim.Quadratic, "dimension", 3),
        (ConstantCompute, "startup", 2.0),
        (ConstantNetwork, "latency", 2.0),
        (ConstantNetwork, "up", 2.0),
    ],
)
def test_an_assignment_without_this_effect_is_rejected(kind, name, value):
    with pytest.raises(fedsim.ConfigError, match=rf"\.{name}: was assigned, .* pass {name}="):
        outcome(assigned(kind, {name: value}))


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [(FedAvg, "server_lr", -1), (partial(fedsim.LocalSGD, lr=0.001, optimizer=AdamW()), "momentum", 0.9)],
)
def test_an_assigned_value_is_checked_like_an_argument(kind, name, value):
    with pytest.raises(fedsim.ConfigError, match=f"{name}={value}: must be"):
        outcome(assigned(kind, {name: value}))


def test_a_subclass_may_assign_in_its_constructor():
    class Own(Scaffold):
        def __init__(self, option):
            super().__init__(option="I")
            self.local, self.option, self.server_lr = self.jobs["train"], option, 0.5

    assert outcome(Own("I")) == outcome(Scaffold(option="I", server_lr=0.5))
    with pytest.raises(fedsim.ConfigError, match=r"strategy\.option: was assigned, .* rename an attribute of your own"):
        outcome(Own("II"))


@pytest.mark.parametrize("local", [None, fedsim.LocalSGD(lr=0.05)])
def test_a_subclass_may_keep_the_rule_from_which_it_derives_its_own(local):
    class Proximal(FedAvg):
        def __init__(self, local):
            super().__init__((local or fedsim.LocalSGD()).replace(prox=0.5))
            self.local = local

    assert outcome(Proximal(local)) == outcome(FedAvg(fedsim.LocalSGD(lr=0.05 if local else 0.1, prox=0.5)))


def test_a_subclass_must_pass_its_rule_on():
    class Forgetful(FedAvg):
        def __init__(self, local):
            super().__init__()
            self.local = local

    with pytest.raises(fedsim.ConfigError, match=r"strategy\.local: was assigned"):
        outcome(Forgetful(fedsim.LocalSGD(lr=0.05)))


def test_a_kept_rule_is_no_assignment_if_the_method_has_its_own_rate():
    class Keeping(AsyncFedAvg):
        def __init__(self):
            super().__init__()
            self.local = self.jobs["train"]

    assert outcome(Keeping()) == outcome(AsyncFedAvg())


def test_a_subclass_may_use_the_name_of_a_setting_for_something_else():
    class Logging(FedBuff):
        def __init__(self):
            super().__init__()
            self.staleness = []

    assert outcome(Logging()) == outcome(FedBuff())


def test_a_part_may_be_changed_between_runs():
    availability = Bernoulli()
    outcome(availability)
    availability.p = 0.9
    assert outcome(availability) == outcome(Bernoulli(0.9))
