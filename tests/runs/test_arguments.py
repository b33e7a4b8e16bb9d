"""Runs whose parts got other arguments are other groups, and cannot resume each other, wherever a part keeps them."""

from __future__ import annotations

import copy
import functools
import pickle
from dataclasses import InitVar, dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from omegaconf import OmegaConf
from torch import nn

import fedsim
from fedsim.data.partitions import Iid
from fedsim.devices.compute import LognormalCompute
from fedsim.runs.grouping.groups import group
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.feddyn import FedDyn

X = np.random.default_rng(0).normal(size=(40, 3)).astype("float32")
DATA = fedsim.Dataset.from_arrays(X, (X[:, 0] > 0).astype(int))


def keeping(base):
    """Return a subclass that keeps its first argument in a private attribute."""

    def construct(self, value=(1,), *args, **kwargs):
        base.__init__(self, *args, **kwargs)
        self._value = value

    return type("Own", (base,), {"__init__": construct, "__module__": __name__})


Own, OwnRule, OwnProblem = keeping(FedAvg), keeping(fedsim.LocalSGD), keeping(fedsim.Classification)


class Forgetting(FedAvg):
    def __init__(self, *values, value=0, **options):
        super().__init__(options.pop("rule", None))
        self.value = 0


class Listing(FedAvg):
    def __init__(self, milestones=(1,), rate=1.0):
        super().__init__()
        self.drops, self.factor = list(milestones), rate


class Mixin:
    def __init__(self, value):
        super().__init__()


class Mixed(Mixin, FedAvg):
    pass


@dataclass
class Fields(fedsim.LocalSGD):
    shape: object = None
    value: InitVar[int] = 0

    def __post_init__(self, value):
        super().__post_init__()


class Named(fedsim.LocalSGD):
    def __init__(self, pull=0, **settings):
        super().__init__(**settings)
        self.pull = float(pull)


class Net(nn.Linear):
    def __init__(self, scale=1):
        super().__init__(3, 2)
        self._scale = scale


class Helper:
    def __init__(self, value):
        self._value = value


def assigned(part, **attributes):
    vars(part).update(attributes)
    return part


def scaled(factor, outputs, targets):
    return factor * nn.functional.cross_entropy(outputs, targets, reduction="none")


def simulate(parts, seed=0, rounds=1, **more):
    parts = parts if isinstance(parts, dict) else {"strategy": parts}
    parts = {"strategy": FedAvg(), "problem": fedsim.Quadratic(), **parts}
    return fedsim.simulate(**parts, stop=fedsim.Stop(rounds=rounds), clients=2, cohort=2, seed=seed, **more)


def classification(*args, kind=fedsim.Classification, model=Net, **settings):
    return {"problem": kind(*args, data=DATA, model=model, **settings)}


CASES = [
    ("milestones=[{}]", lambda v: Listing([v])),
    ("rate={}", lambda v: Listing(rate=v)),
    ("value={}", lambda v: Own(v)),
    ("value={}", lambda v: Own(Path(str(v)))),
    ("value=[{}]", lambda v: Own(torch.tensor([v]))),
    ("value=#", lambda v: Own(np.full(100, v))),
    ("value.a={}", lambda v: Own({"a": v})),
    ("value.a={}", lambda v: Own(SimpleNamespace(a=v))),
    ("value.a={}", lambda v: Own(SimpleNamespace(a=torch.tensor(v)))),
    ("value.a={}", lambda v: Own(type("Config", (), {"a": v}))),
    ("value.a={}", lambda v: Own(type("Config", (), {"a": v})())),
    ("value.a={}", lambda v: FedAvg(Fields(shape=OmegaConf.create({"value": {"a": v}, "unused": "???"})))),
    ("value._value={}", lambda v: Own(Helper(v))),
    ("value.v={}", lambda v: Own(lambda: v)),
    ("value._code_=#", lambda v: Own((lambda: 2) if v == 2 else (lambda: 3))),
    ("alpha={}", lambda v: Own(FedDyn(alpha=v))),
    ("value_given={}", lambda v: Forgetting(value=v)),
    ("values[0]={}", lambda v: Forgetting(v)),
    ("other={}", lambda v: Forgetting(other=v)),
    ("value={}", lambda v: Mixed(v)),
    ("value={}", lambda v: pickle.loads(pickle.dumps(Own(v)))),
    ("drops=[{}]", lambda v: assigned(Listing(), drops=[v])),
    ("local.lr={}", lambda v: Forgetting(rule=fedsim.LocalSGD(lr=v))),
    ("local.value={}", lambda v: FedDyn(copy.deepcopy(OwnRule(v)).replace(lr=0.01))),
    ("local._value={}", lambda v: FedAvg(OwnRule().replace(_value=v))),
    ("local.value={}", lambda v: FedAvg(Fields(value=v))),
    ("local.shape.v={}", lambda v: FedAvg(Fields(shape=lambda: v))),
    ("server.value={}", lambda v: FedAvg(server=keeping(fedsim.PlainStep)(v))),
    ("aggregator.value={}", lambda v: FedAvg(aggregator=keeping(fedsim.Mean)(v))),
    ("compute.value={}", lambda v: {"system": fedsim.System(keeping(LognormalCompute)(v))}),
    ("problem.value={}", lambda v: classification(v, kind=OwnProblem)),
    ("problem.class_weights=[1, {}]", lambda v: classification(kind=OwnProblem, class_weights=[1, v])),
    ("problem.loss.args=[{}]", lambda v: classification(loss=functools.partial(scaled, v))),
    ("partition.value={}", lambda v: classification(partition=keeping(Iid)(v))),
    ("model.v={}", lambda v: classification(model=lambda: Net(v))),
    ("model._scale={}", lambda v: classification(model=Net(v))),
]


@pytest.mark.parametrize(("label", "make"), CASES, ids=[f"{index} {each[0]}" for index, each in enumerate(CASES)])
def test_other_arguments_are_another_group_with_a_label(label, make):
    runs = [simulate(make(value), seed) for seed, value in enumerate([2, 2, 3])]
    groups = group(runs)
    assert sorted(groups.values(), key=len) == [runs[2:], runs[:2]]
    for text, members in groups.items():
        assert text.count("=") == 1
        assert label.format(4 - len(members)) in text


def test_equal_arguments_form_one_group_however_they_are_given():
    same = [Own(), Own([1], fedsim.LocalSGD()), Own(value=np.array([1.0]), server=None, server_lr=1.0)]
    rules = [Named(2), Named(1).replace(pull=2.0), Named(pull=2.0, lr=0.1)]
    for strategies in (same, map(FedAvg, rules)):
        assert len(group([simulate(each, seed) for seed, each in enumerate(strategies)])) == 1


def test_what_follows_from_the_seed_or_from_a_run_is_no_argument():
    class Counting(OwnRule):
        def finish(self, ctx, x):
            self._calls = [*getattr(self, "_calls", []), 1]
            return super().finish(ctx, x)

    rule, system, module = Counting(), fedsim.System(keeping(LognormalCompute)()), Net()
    problem = classification(kind=OwnProblem, model=module)

    def factory(number):
        initial = Net()
        return classification(model=lambda: copy.deepcopy(initial) if number >= 0 else None)

    for make in (
        lambda seed: {"strategy": Forgetting(np.random.default_rng(seed), seed=seed, rule=rule), "system": system},
        lambda seed: problem,
        factory,
    ):
        assert len(group([simulate(make(seed), seed) for seed in range(3)])) == 1
    rule._value = 5
    assert len(group([simulate(FedAvg(each), seed) for seed, each in enumerate([rule, rule, Counting()])])) == 2


def test_a_resume_rejects_other_arguments(tmp_path):
    more = {"out": tmp_path, "checkpoint": fedsim.CheckpointSchedule(keep_final=True)}
    simulate(Listing([50]), **more)
    with pytest.raises(fedsim.ConfigError, match=r"strategy\.milestones=\[50\], not \[0\]"):
        simulate(Listing([0]), rounds=2, resume=True, **more)
    assert simulate(Listing((50,)), rounds=2, resume=True, **more).metrics.equals(simulate(Listing([50]), 0, 2).metrics)


def test_a_long_text_is_not_stored_and_any_argument_is_accepted(tmp_path):
    class Raising:
        def __array__(self):
            raise RuntimeError

    token, cycle = "hf_" + "x" * 34, []
    cycle.append(cycle)
    simulate(Forgetting(token, cycle, Raising(), iter([1]), float("nan"), print), out=tmp_path)
    assert "values[5]" in (text := (tmp_path / "manifest.json").read_text())
    assert token not in text


class Seeded(FedAvg):
    def __init__(self, seed):
        super().__init__()
        self._generator = np.random.default_rng(seed)


def test_a_strategy_that_gets_the_seed_of_its_run_is_one_method():
    assert len(group([simulate(Seeded(seed), seed) for seed in (0, 1)])) == 1
    assert len(group([simulate(Seeded(seed + 1), seed) for seed in (0, 1)])) == 2
    assert len(group([simulate(Own(seed), seed) for seed in (0, 1)])) == 2
