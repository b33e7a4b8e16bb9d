"""A user's attribute of a strategy keeps its value and its effect, or the run is rejected before it writes a file."""

import ast
import importlib
import inspect
import pkgutil

import pytest

import fedsim
import fedsim.strategies
from fedsim.core.user_code.introspection import argument_defaults
from fedsim.optimizers import ExponentialDecay
from fedsim.simulation.checks.method_attributes import state_names
from fedsim.strategies.async_fedavg import AsyncFedAvg
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedat import FedAT
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.fedexp import FedExP
from fedsim.strategies.scaffold_m import ScaffoldMomentum


def bits(strategy, **more):
    run = fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=2), clients=6, cohort=6, **more)
    return run.manifest["model_sha256"]


def with_attribute(base, name, value, where="constructor"):
    """Return a subclass that sets an attribute in its constructor, in ``start``, or in its body."""

    class Own(base):
        def __init__(self, **settings):
            super().__init__(**settings)
            if where == "constructor":
                setattr(self, name, value)

        def start(self, fed):
            super().start(fed)
            if where == "start":
                setattr(self, name, value)

    if where == "class":
        setattr(Own, name, value)
    return Own


@pytest.mark.parametrize(
    ("base", "name"),
    [
        (FedCompass, "p"), (FedADMM, "theta"), (ScaffoldMomentum, "momentum"), (DFedAvg, "gossip_steps"),
        (FedBuff, "K"), (FedAT, "M"), (FedExP, "server_rate"), (FedAvg, "rate"),
    ],
)  # fmt: skip
def test_a_number_under_a_name_of_the_method_is_rejected(base, name, tmp_path):
    with pytest.raises(fedsim.ConfigError, match=rf"^Own\.{name}=2: .* rename your attribute"):
        bits(with_attribute(base, name, 2)(), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()
    assert bits(with_attribute(base, f"own_{name}", 2)()) == bits(base())


def test_a_hyperparameter_of_zero_is_no_placeholder():
    class Heavy(ScaffoldMomentum):
        def __init__(self, momentum):
            super().__init__()
            self.momentum = momentum

    with pytest.raises(fedsim.ConfigError, match=r"^Heavy\.momentum=0"):
        bits(Heavy(0))


@pytest.mark.parametrize("where", ["class", "start"])
def test_an_own_rate_is_found_wherever_it_is_set(where):
    with pytest.raises(fedsim.ConfigError, match=r"^Own\.rate=0\.5: each round replaces it"):
        bits(with_attribute(FedAvg, "rate", 0.5, where)())


def test_a_rate_that_only_begins_like_the_clients_is_rejected():
    with pytest.raises(fedsim.ConfigError, match=r"^Own\.rate=0\.1"):
        bits(with_attribute(FedAvg, "rate", 0.1)(local=fedsim.LocalSGD(schedule=ExponentialDecay(0.5))))


@pytest.mark.parametrize(
    ("base", "name", "value"),
    [
        (FedAvg, "rate", None), (FedAvg, "rate", 0.1), (FedBuff, "rate", 0.5), (FedAvg, "momentum", 0.9),
        (FedAvg, "lr", 0.5), (ScaffoldMomentum, "momentum", 0), (ScaffoldMomentum, "momentum", None),
        (FedBuff, "buffer", []), (DFedAvg, "hub", 0), (FedCompass, "alpha", 0.1),
    ],
)  # fmt: skip
def test_other_attributes_of_a_subclass_change_nothing(base, name, value):
    assert bits(with_attribute(base, name, value)()) == bits(base())


@pytest.mark.parametrize(
    ("kind", "name", "setting", "value"),
    [
        (FedAvg, "lr", "lr", 0.001), (FedBuff, "learning_rate", "lr", 0.001), (FedAvg, "local_epochs", "epochs", 3),
        (DFedAvg, "momentum", "momentum", 0.5), (FedAvg, "mu", "prox", 0.5), (AsyncFedAvg, "lr", "lr", 0.1),
    ],
)  # fmt: skip
def test_a_setting_of_the_rule_that_is_assigned_to_a_method_is_rejected(kind, name, setting, value):
    setattr(method := kind(), name, value)
    with pytest.raises(fedsim.ConfigError, match=rf"^strategy\.{name}=.* local=fedsim\.LocalSGD\({setting}={value}\)"):
        bits(method)


def test_a_method_may_carry_notes_and_the_numbers_of_an_assigned_function():
    method = FedAvg(fedsim.LocalSGD(lr=0.05))
    method.name, method.trial, method.lr = "baseline", 3, 0.05
    assert bits(method) == bits(FedAvg(fedsim.LocalSGD(lr=0.05)))
    method = FedAvg()
    method.momentum, method.metrics = 0.9, lambda fed: {"momentum": method.momentum}
    assert bits(method) == bits(FedAvg())


def test_the_table_has_all_attributes_of_the_included_methods():
    documented = {"jobs", "job", "sampling", "sends_model", "start_model", "measures_statistics"}
    missing = {}
    for each in pkgutil.iter_modules(fedsim.strategies.__path__):
        module = importlib.import_module(f"fedsim.strategies.{each.name}")
        for node in ast.parse(inspect.getsource(module)).body:
            kind = getattr(module, node.name) if isinstance(node, ast.ClassDef) else object
            if issubclass(kind, fedsim.Strategy):
                stored = (one for one in ast.walk(node) if isinstance(one, ast.Attribute))
                texts = (ast.unparse(one) for one in stored if isinstance(one.ctx, ast.Store))
                names = {text.split(".")[1] for text in texts if text.startswith("self.") and text.count(".") == 1}
                names -= {*documented, *argument_defaults(kind), *state_names(object.__new__(kind))}
                missing |= {name: kind for name in names if name.isidentifier() and not name.startswith("_")}
    assert not missing


@pytest.mark.parametrize("name", ["rounds", "schedule", "metrics"])
def test_an_attribute_that_hides_a_method_is_rejected(name):
    with pytest.raises(fedsim.ConfigError, match=f"Own.{name}: hides the method"):
        bits(with_attribute(FedAvg, name, 3)())


def test_a_run_without_evaluations_may_have_its_own_metrics():
    assert bits(with_attribute(FedAvg, "metrics", [])(), eval_every=0) == bits(FedAvg())
