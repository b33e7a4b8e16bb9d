"""A user's attribute or method does not collide with a later name of fedsim, or with one of its first release."""

from __future__ import annotations

import inspect
import re
import warnings
from dataclasses import dataclass

import numpy as np
import pytest
from torch import nn

import fedsim
from fedsim.communication.attacks import SignFlip
from fedsim.data.partitions import Pathological
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.legacy.later_names import NAMES, VALUES
from fedsim.legacy.table import MEMBERS
from fedsim.optimizers import AdamW
from fedsim.runs.grouping.corrections import corrections_since
from fedsim.runs.grouping.groups import group
from fedsim.simulation.selection import Selection
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

X = np.random.default_rng(0).normal(size=(60, 3)).astype("float32")
DATA = fedsim.Dataset.from_arrays(X, (X[:, 0] > 0).astype(int))
DECLARED = {name for each in VALUES.values() for name in each}


def linear():
    return nn.Linear(3, 2)


def problem(kind=fedsim.Classification, **more):
    return {"problem": kind(DATA, linear, **more)}


PARTS = {
    FedAvg: lambda kind: {"strategy": kind()},
    FedBuff: lambda kind: {"strategy": kind(buffer_size=2)},
    fedsim.LocalSGD: lambda kind: {"strategy": Scaffold(kind())},
    AdamW: lambda kind: {"strategy": FedAvg(fedsim.LocalSGD(optimizer=kind()))},
    fedsim.Mean: lambda kind: {"strategy": FedAvg(aggregator=kind())},
    fedsim.Adam: lambda kind: {"strategy": FedAvg(server=kind())},
    fedsim.Classification: problem,
    fedsim.Quadratic: lambda kind: {"problem": kind()},
    Pathological: lambda kind: problem(partition=kind()),
    LognormalCompute: lambda kind: {"system": fedsim.System(compute=kind())},
    ConstantNetwork: lambda kind: {"system": fedsim.System(network=kind())},
    Markov: lambda kind: {"system": fedsim.System(availability=kind())},
    Faults: lambda kind: {"system": fedsim.System(faults=kind())},
    Selection: lambda kind: {"selection": kind()},
    fedsim.TopK: lambda kind: {"compression": kind()},
    SignFlip: lambda kind: {"attack": kind()},
    fedsim.GaussianNoise: lambda kind: {"privacy": kind(), "strategy": FedAvg(weighting="uniform")},
}


def simulate(parts, rounds=2, **more):
    parts = {"strategy": FedAvg(), "problem": fedsim.Quadratic(), **parts}
    return fedsim.simulate(**parts, stop=fedsim.Stop(rounds=rounds), clients=4, cohort=2, **more)


def assert_same(run, other):
    assert run.metrics.equals(other.metrics)
    assert run.events.equals(other.events)


def subclass(base, lines):
    space = {"Base": base, "__name__": __name__}
    exec("class Own(Base):\n" + "".join(f"    {line}\n" for line in lines), space)
    return space["Own"]


def is_code(base, name):
    member = inspect.getattr_static(base, name, None)
    return inspect.isfunction(getattr(member, "__func__", member)) or (
        isinstance(member, property) and member.fset is None
    )


@pytest.mark.parametrize("base", PARTS, ids=lambda each: each.__name__)
def test_every_name_can_be_an_own_method_or_attribute(base):
    expected = simulate(PARTS[base](base))
    names = [name for each in base.__mro__ for name in NAMES.get(each.__name__, "").split()]
    calling = f"def helpers(self): return [{', '.join(f'self.{name}' for name in names)}]"
    methods = subclass(
        base, [calling, *(f"def {name}(self, {', '.join('abcdefghijklmnop')}): return p" for name in names)]
    )
    names_of_attributes = [each for each in names if is_code(base, each) or each[0] == "_" or each in DECLARED]
    assigning = [f"    self.{name} = range(3)" for name in names_of_attributes]
    lines = ["def __init__(self, *args, **more):", "    super().__init__(*args, **more)", *assigning]
    attributes = subclass(base, lines)
    for kind in (methods, attributes):
        assert_same(simulate(PARTS[base](kind)), expected)
    assert {getattr(methods(), name)(*range(16)) for name in names} == {15}
    assert all(getattr(attributes(), name) == range(3) for name in names_of_attributes)


@pytest.mark.parametrize("name", ["tested", "sites"])
def test_a_later_name_is_free_in_a_class_of_type_and_from_outside(name):
    expected, assigned = simulate(problem(fedsim.Classification)), problem(subclass(fedsim.Classification, ["pass"]))
    setattr(assigned["problem"], name, 7)
    assert_same(simulate(assigned), expected)
    assert getattr(assigned["problem"], name) == 7
    assert_same(simulate(problem(type("Own", (fedsim.Classification,), {name: lambda self: 7}))), expected)


def test_a_name_outside_the_list_means_what_python_says(monkeypatch):
    monkeypatch.setattr(FedAvg, "newer", lambda self, fed: 1, raising=False)
    own = subclass(FedAvg, ["def newer(self): pass", "def use(self): self.newer(); self.on_timer = 3"])
    assert inspect.isfunction(vars(own)["newer"])
    assert "on_timer" not in vars(own)


@pytest.mark.parametrize(
    ("base", "method"),
    [
        (fedsim.LocalSGD, "client_loss(self, module, batch): return super().client_loss(module, batch)"),
        (fedsim.LocalSGD, "client_loss(self, module, batch, client, more): pass"),
        (fedsim.LocalSGD, "one_step(self): pass"),
        (fedsim.LocalSGD, "prepare(self): pass"),
        (FedAvg, "metrics(self): pass"),
        (FedBuff, "schedule(self): pass"),
    ],
)
def test_an_override_with_wrong_arguments_fails(base, method):
    own = subclass(base, [f"def {method}", "def show(self, run): return run.metrics"])
    with pytest.raises((TypeError, fedsim.FedsimError), match=rf"Own\.{method.partition('(')[0]}\(\)"):
        simulate({"strategy": FedAvg(own()) if base is fedsim.LocalSGD else own(), **problem()})


@pytest.mark.parametrize(
    "declaration",
    [
        "drop_last: bool = True",
        "drop_last = True",
        "def __init__(self, **more): super().__init__(**more); self.drop_last = True",
        "def __init__(self, **more): self.drop_last = True; super().__init__(**more)",
    ],
)
def test_an_own_drop_last_drops_one_batch(declaration):
    dropping = "def batches_per_epoch(self, n): return super().batches_per_epoch(n) - (self.drop_last & (n % 4 > 0))"
    own = subclass(fedsim.LocalSGD, [declaration, dropping])
    rule = (dataclass(own) if "bool" in declaration else own)(batch_size=4)
    for each in (rule, *Scaffold(rule).jobs.values()):
        assert each.local_steps(np.arange(2), np.array([12, 14])).tolist() == [3, 3]
    if declaration != "drop_last = True":
        assert rule.replace(drop_last=False).batches_per_epoch(np.array([14])) == 4


@pytest.mark.parametrize(("release", "is_own", "count"), [("0.5.0", True, 1), ("0.5.0", False, 0), ("0.4.0", True, 0)])
def test_only_runs_that_may_have_lost_a_batch_are_marked(release, is_own, count):
    rule = subclass(fedsim.LocalSGD, ["pass"]) if is_own else fedsim.LocalSGD
    run = simulate({"strategy": FedAvg(rule(drop_last=True)), **problem()})
    run.manifest["fedsim"] = release
    assert sum("drop_last" in each.text for each in corrections_since(run)) == count


def test_a_subclass_can_change_the_default_of_drop_last():
    own = dataclass(
        subclass(fedsim.LocalSGD, ["drop_last: bool = True", "def run(self, ctx): return super().run(ctx)"])
    )
    assert subclass(own, ["pass"])(batch_size=4).batches_per_epoch(np.array([14])) == 3


def test_own_state_under_a_later_name_is_resumed_and_is_no_setting(tmp_path):
    class Logging(FedAvg):
        def start(self, fed):
            self.metrics = []

        def aggregate(self, fed, replies):
            self.metrics.append(fed.round)
            return super().aggregate(fed, replies)

    class WithProxySet(fedsim.Classification):
        def prepare(self, clients, randomness):
            super().prepare(clients, randomness)
            self.server_examples = self.val_x[:2]

    more = {"out": tmp_path, "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    simulate({"strategy": Logging()}, **more)
    assert_same(simulate({"strategy": (strategy := Logging())}, 4, resume=True, **more), simulate({}, 4))
    assert strategy.metrics == [1, 2, 3, 4]
    assert len(group([simulate(problem(WithProxySet), seed=seed) for seed in (0, 1)])) == 1


def test_overrides_still_override_and_a_helper_in_their_place_is_reported(caplog):
    class Assigning(FedAvg):
        def __init__(self):
            super().__init__()
            self.metrics = lambda fed: {"answer": 42.0}

    class Helped(FedAvg):
        def show(self):
            return self.metrics()

        def metrics(self):
            return {"answer": 42.0}

    @dataclass
    class Field(fedsim.LocalSGD):
        planned_work: int = 3

    assert simulate({"strategy": Assigning()}).metrics["answer"].iloc[-1] == 42
    assert "Helped.metrics: has other arguments" in caplog.text
    assert Field(planned_work=4).planned_work == 4
    assert_same(simulate({"strategy": FedAvg(Field())}), simulate({}))


@pytest.mark.parametrize(
    ("base", "member", "user"),
    [
        (FedAvg, "def settle(self, fed): pass", "on_online"),
        (FedBuff, "everybody = True", "on_online"),
        (FedAvg, "unsaved = 'results'", "on_online"),
        (FedAvg, "steps_by = 'epoch'", "on_online"),
        (fedsim.LocalSGD, "measured = True", "check"),
        (fedsim.LocalSGD, "unread = ('control',)", "check"),
        (LognormalCompute, "def speeds(self, clients, draw): pass", "prepare"),
        (Markov, "def shares(self): pass", "prepare"),
        (Markov, "def meet(self, counts): pass", "prepare"),
        (fedsim.Quadratic, "def on(self, day): pass", "prepare"),
    ],
)
def test_a_name_of_the_first_release_can_be_a_helper(base, member, user):
    old = re.findall(r"\w+", member.removeprefix("def "))[0]
    new = next(each[old] for each in MEMBERS.values() if old in each)
    using = [f"def {user}(self, *args):", f"    self.{old}", f"    return super().{user}(*args)"]
    with warnings.catch_warnings(action="error"):
        own = subclass(base, [member, *using])
    with pytest.warns(DeprecationWarning, match=f"overriding {old}"):
        overriding = subclass(base, [member])
    assert getattr(own, new) is getattr(subclass(overriding, using), new) is getattr(base, new)
    assert getattr(overriding, new) is getattr(overriding, old)


@pytest.mark.parametrize("body", ["super().settle(fed)", "self.refill(fed)"])
def test_an_old_handler_that_its_class_also_calls_stays_a_handler(body):
    refill = ["def refill(self, fed):", "    fed.dispatch(fed.idle())"]
    with pytest.warns(DeprecationWarning, match="overriding settle"):
        old = subclass(
            FedBuff, [f"def settle(self, fed): {body}", "def on_timer(self, fed, timer): self.settle(fed)", *refill]
        )
    assert old.schedule is old.settle
