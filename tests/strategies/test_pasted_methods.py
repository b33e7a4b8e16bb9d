"""The body of an included method gives the same results after it was pasted into a subclass."""

import ast
import inspect
import sys
from functools import cache
from pathlib import Path

import pytest

import fedsim
from fedsim.devices.availability import Markov
from fedsim.strategies import afa, dfedavg, fedadmm, fedau, fedavg, fedbuff, fedcompass, scaffold, scaffold_m

SETTINGS = {
    fedavg.FedAvg: {"round": fedsim.Round(over_selection=1.5)},
    fedau.FedAU: {},
    dfedavg.DFedAvg: {"gossip": 3, "mix_online_only": True},
    fedadmm.FedADMM: {"rho": 1.0},
    afa.AfaCd: {"max_steps": 2, "pause": 0.1},
    afa.AfaCs: {"max_steps": 2},
    fedcompass.FedCompass: {"min_steps": 1, "max_steps": 3},
    scaffold.Scaffold: {},
    scaffold_m.ScaffoldMomentum: {},
    fedbuff.FedBuff: {"unbiased": True, "staleness": "constant"},
}


def pasted(kind, name, old="", new=""):
    """Return a subclass with the text of one method, and the imports of the file that has it."""
    method = getattr(kind, name)
    text = inspect.getsource(method)
    assert old in text
    names = {**vars(sys.modules[method.__module__]), "__name__": __name__, "Included": kind}
    exec(f"class Mine(Included):\n{text.replace(old, new)}", names)
    return names["Mine"]


def result(kind, included):
    strategy, seen = kind(**SETTINGS[included]), []
    run = fedsim.simulate(
        strategy, fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=6, cohort=2, eval_every=0,
        system=fedsim.System(availability=Markov()), observer=seen.append,
    )  # fmt: skip
    strategy.on_samples(seen[0], seen[0].samples * [0, 1, 1, 1, 1, 1])
    return run.manifest["model_sha256"], run.summary["time"], strategy.planned_workload(3, 2, range(6), None)


@cache
def original(kind):
    return result(kind, kind)


def public_methods(kind):
    """Return the names of a class's methods, without those that it shares with an earlier class in `SETTINGS`."""
    earlier = list(SETTINGS)[: list(SETTINGS).index(kind)]
    methods = inspect.getmembers_static(kind, inspect.isfunction)
    new = [name for name, method in methods if all(getattr(each, name, None) is not method for each in earlier)]
    return [name for name in new if not name.startswith("_")]


@pytest.mark.parametrize("kind", SETTINGS, ids=lambda kind: kind.__name__)
def test_each_public_method_can_be_pasted(kind):
    assert public_methods(kind)
    for name in public_methods(kind):
        assert result(pasted(kind, name), kind) == original(kind), name


@pytest.mark.parametrize(
    ("kind", "name", "formula"),
    [(scaffold_m.ScaffoldMomentum, "aggregate", "mean_direction("), (afa.AfaCs, "on_reply", "widened(")],
)
def test_the_included_method_does_not_undo_an_edit(kind, name, formula):
    assert result(pasted(kind, name, formula, f"0.5 * {formula}"), kind) != original(kind)


def test_a_second_base_class_is_still_called():
    class Halved(fedavg.FedAvg):
        def aggregate(self, fed, replies):
            return fed.model + 0.5 * fedsim.mean_update(replies, "uniform")

    class Both(scaffold.Scaffold, Halved):
        pass

    assert result(Both, scaffold.Scaffold) == result(lambda: scaffold.Scaffold(server_lr=0.5), scaffold.Scaffold)


def test_no_strategy_uses_a_name_that_python_renames():
    files = [file for module in (fedavg, fedsim.strategy) for file in Path(module.__file__).parent.glob("*.py")]
    names = {getattr(node, "attr", "") for file in files for node in ast.walk(ast.parse(file.read_text()))}
    assert [name for name in names if name.startswith("__") and not name.endswith("__")] == []


@pytest.mark.parametrize("kind", SETTINGS, ids=lambda kind: kind.__name__)
def test_the_main_files_have_no_private_protocol(kind):
    private = {name for name in dir(fedsim.Strategy) if name.startswith("_") and not name.startswith("__")}
    text = inspect.getsource(sys.modules[kind.__module__])
    assert [name for name in ("_fedsim", *private) if name in text] == []
