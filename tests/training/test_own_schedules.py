"""A user's schedule stays as it was written, and has its warm-up wherever its objects go."""

import copy
import importlib
import os
import pickle
import sys
from dataclasses import dataclass

import cloudpickle
import pytest
from support import hashes, interrupted

import fedsim
from fedsim.optimizers import CosineDecay, ExponentialDecay, LinearDecay, RexDecay, Schedule, StepDecay
from fedsim.runs.storage.serialization import Packer, Restorer
from fedsim.strategies.fedavg import FedAvg


class Listed(Schedule):
    pass


class Mixed(Listed, ExponentialDecay):
    pass


class Passing(Listed, ExponentialDecay):
    def __call__(self, round):
        return super().__call__(round)


class Replacing(Listed, ExponentialDecay):
    def __call__(self, round):
        return self.factor**round


class Swapped(ExponentialDecay, Listed):
    pass


class Powers:
    def __init__(self, factor):
        self.factor = factor

    def __call__(self, round):
        return self.factor**round


class Borrowing(Powers, Schedule):
    pass


def factors(schedule):
    return [schedule(round) for round in range(3)]


def simulate(schedule, rounds=4, **more):
    strategy = FedAvg(fedsim.LocalSGD(schedule=schedule))
    return fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=rounds), clients=3, cohort=3, **more)


def test_a_class_without_a_warmup_keeps_its_methods():
    written = {name: vars(Powers)[name] for name in ("__init__", "__call__")}
    kind = type("Own", (Schedule,), written)
    simulate(copy.deepcopy(kind(0.5)))
    assert written.items() <= vars(kind).items()


@pytest.mark.parametrize("kind", [Mixed, Passing, Replacing, Swapped, Borrowing])
def test_methods_are_inherited_in_the_usual_order(kind):
    Listed(warmup=2)
    assert factors(kind(0.5, warmup=4)) == [0.25, 0.25, 0.1875]
    assert factors(kind(0.5)) == factors(Powers(0.5)) == [1, 0.5, 0.25]


def test_an_included_schedule_does_not_hide_a_later_base():
    class Floored(LinearDecay):
        def __call__(self, round):
            return max(super().__call__(round), 0.75)

    assert factors(type("Both", (CosineDecay, Floored), {})(2, warmup=2)) == [0.5, 0.75, 0.75]


def test_a_warmup_leaves_an_inherited_constructor_its_milestones():
    base = dataclass(type("Base", (StepDecay,), {}))
    assert factors(type("Own", (base,), {})(factor=0.25, milestones=[2], warmup=2)) == [0.5, 1, 0.25]


@pytest.mark.parametrize("other", [Schedule(), ExponentialDecay(0.5), CosineDecay(4), RexDecay(4, warmup=3)])
def test_the_attributes_of_a_schedule_are_its_arguments(other):
    assert factors(type(other)(**vars(other))) == factors(other)


SOURCE = """
import math
from fedsim.optimizers import Schedule

class Plain(Schedule):
    def __init__(self):
        self.scale = 1

    def __call__(self, round):
        return self.scale * math.sqrt(1)

class Slotted(Plain):
    __slots__ = ("scale",)

class Restoring(Plain):
    def __setstate__(self, state):
        vars(self).update(state)
"""


@pytest.fixture
def module(tmp_path, monkeypatch):
    (tmp_path / "own_schedules.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("own_schedules")
    del sys.modules["own_schedules"]


@pytest.mark.parametrize("name", ["Plain", "Slotted", "Restoring"])
def test_pickles_and_checkpoints_bring_the_warmup_to_a_new_class(name, module):
    def find_class(_):
        return getattr(module, name)

    schedule = find_class(name)(warmup=2)
    pickled, packed = pickle.dumps(schedule), Packer({}, find_class).pack(schedule)
    importlib.reload(module)
    assert factors(pickle.loads(pickled)) == [0.5, 1, 1]
    importlib.reload(module)
    assert factors(Restorer({}, find_class).restore(packed)) == [0.5, 1, 1]


def test_a_class_that_is_pickled_by_value_has_one_warmup():
    class Own(ExponentialDecay):
        def __call__(self, round):
            return super().__call__(round)

    assert factors(pickle.loads(cloudpickle.dumps(Own(0.5, warmup=2)))) == [0.5, 0.5, 0.25]


@pytest.mark.parametrize(("arguments", "share"), [("", 1), ("warmup=2", 0.5)])
def test_autoreload_applies_an_edit(arguments, share, module, tmp_path, monkeypatch):
    from IPython.core.interactiveshell import InteractiveShell
    from traitlets.config import Config

    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    monkeypatch.setitem(sys.modules, "__main__", sys.modules["__main__"])  # the shell replaces it
    shell, file = InteractiveShell(config=Config(HistoryManager={"enabled": False})), tmp_path / "own_schedules.py"

    def cell(source):
        shell.run_cell(source).raise_error()

    cell("%load_ext autoreload\n%autoreload 1\n%aimport own_schedules")
    create = f"import fedsim\nfrom own_schedules import Plain\nrule = fedsim.LocalSGD(1, schedule=Plain({arguments}))"
    cell(create)
    # IPython patches an edited function in place, and imports the module again after other edits.
    for factor, added in ((2, ""), (3, ""), (4, "for _ in (): pass\n")):
        file.write_text(SOURCE.replace("sqrt(1)", f"sqrt({factor**2})") + added)
        os.utime(file, (file.stat().st_mtime + 10 * factor,) * 2)
        if arguments and added:  # IPython reports that it cannot update the wrapped class
            cell(create)
        cell(f"found = rule.rate(0), Plain({arguments})(0)")
        assert shell.user_ns["found"] == (factor * share,) * 2


def test_a_run_with_a_mixin_and_a_warmup_is_resumed(tmp_path):
    run = interrupted(lambda **more: simulate(Passing(0.5, warmup=4), **more), tmp_path, lambda sim: sim.round == 1)
    assert hashes(run) == hashes(simulate(ExponentialDecay(0.5, warmup=4)))
