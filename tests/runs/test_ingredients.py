"""Files that are gone, edited strategies and values in modules, decided without training."""

from __future__ import annotations

import importlib
import json
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest
from support import ROOT

from fedsim.configuration.compose import compose_run
from fedsim.core.user_code.snapshot import Source
from fedsim.runs import Run
from fedsim.runs.grouping.origins import origin_warnings
from fedsim.runs.provenance.code import strategy_files
from fedsim.runs.provenance.ingredients import Difference, Ingredients
from fedsim.sweeps.one_run.inputs import Inputs


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.syspath_prepend(tmp_path / "work")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    yield
    sys.modules.pop("made_of", None)


def planned(*words):
    importlib.invalidate_caches()
    return Inputs().planned(*compose_run(["problem=quadratic", *words], Path.cwd()))


def stored(plan, **entries):
    return Run(None, plan.config, json.loads(json.dumps(plan.identity | entries)))


@pytest.mark.parametrize(
    ("place", "text", "present", "expected"),
    [
        ("plug.py", None, {}, ["plug.py"]),
        ("../plug.py", None, {}, ["plug.py"]),
        ("lib/plug.py", None, {}, ["plug.py"]),
        ("lib/plug.py", "x = 1", {}, []),
        ("lib/plug.py", "x = 2", {}, ["plug.py"]),
        ("plug.py", None, {"renamed.py": Source(b"x = 1").sha256}, []),
        ("../generated/plug.py", None, {}, []),
        (None, None, {}, []),  # a library's file, or a run of 0.9.0
    ],
)
def test_a_source_file_that_is_gone_has_changed(place, text, present, expected):
    if text:
        Path("lib").mkdir()
        Path(place).write_text(text)
    manifest = {"imported_code": {"plug.py": Source(b"x = 1").sha256}, "own_paths": {"plug.py": place}}
    assert Difference(Run(None, {}, manifest), Ingredients({}, {"own_code": present})).edits == expected


def test_a_named_file_that_is_gone_has_changed():
    run = Run(None, {}, {"traces": {"compute.path": "1"}, "files": {"compute.path": "speeds.csv"}})
    assert Difference(run, Ingredients({}, {})).edits == ["speeds.csv"]
    gone = Difference(run, Ingredients({}, {"data_depends_on_seed": True}))
    assert (gone.inputs(), gone.inputs(with_gone=False)) == (["speeds.csv"], [])
    moved = {"traces": {"compute.path": "1"}, "files": {"compute.path": "other.csv"}}
    assert Difference(run, Ingredients({}, moved)).edits == []


@pytest.fixture
def edit_strategy(tmp_path, monkeypatch):
    monkeypatch.setattr(strategy_files, "_FOLDER", shutil.copytree(ROOT / "strategies", tmp_path / "strategies"))

    def edit(name, line="EDITED = True"):
        with (tmp_path / "strategies" / name).open("a") as file:
            print(line, file=file)
        strategy_files.all_strategies.cache_clear()

    yield edit
    strategy_files.all_strategies.cache_clear()


def test_an_edited_strategy_concerns_the_runs_whose_classes_it_defines(edit_strategy):
    Path("made_of.py").write_text("from fedsim.strategies import fedavg, fedau\nclass Ours(fedavg.FedAvg): ...")
    words = ["strategy=fedavg", "strategy._target_=made_of.Ours", "strategy=fedbuff"]
    runs = [stored(planned(each)) for each in words]
    older = stored(planned(), fedsim="0.0.1")

    def seen():
        differences = [Difference(run, planned(each)) for run, each in zip(runs, words, strict=True)]
        return [(each.inputs(), each.has_other_fedsim) for each in differences]

    edit_strategy("fedavg.py", "# why")
    edit_strategy("scaffold.py")
    assert seen() == [([], False)] * 3
    assert origin_warnings({"FedAvg": [runs[0], stored(planned())]}) == []
    edit_strategy("fedau.py")
    assert seen() == [([], False), ([], True), ([], False)]
    edit_strategy("fedavg.py")
    name = "fedsim/strategies/fedavg.py"
    assert seen() == [([name], False), ([name], True), ([], False)]
    upgrade = Difference(older, planned())
    assert (upgrade.inputs(), upgrade.has_other_fedsim) == ([], True)
    assert name in origin_warnings({"FedAvg": [runs[0], stored(planned())]})[0]


def test_a_strategy_that_the_present_run_has_not_loaded_is_read_from_its_file(edit_strategy):
    run = stored(planned("strategy=fedbuff"))
    assert Difference(run, Ingredients({}, {})).edits == []
    edit_strategy("fedbuff.py")
    assert Difference(run, Ingredients({}, {})).edits == ["fedsim/strategies/fedbuff.py"]


def test_different_data_count_even_without_a_path_or_an_edit():
    run = Run(None, {}, {"data_sha256": "1"})
    for sha256, expected in (("1", []), ("2", ["the data"])):
        present = Ingredients({}, {"data_sha256": sha256, "data_depends_on_seed": False})
        assert Difference(run, present).inputs() == expected


def test_a_python_that_prints_statements_differently_edits_no_strategy(monkeypatch):
    run = stored(planned())
    monkeypatch.setattr(Source, "statements", "other")
    assert Difference(run, planned()).edits == []


MODULE = """
import argparse, json, pathlib
from fedsim.strategies.fedavg import FedAvg
args = argparse.Namespace(**json.loads(pathlib.Path("flags.json").read_text()))
import collections, numpy, omegaconf
hydra, scalar = omegaconf.OmegaConf.create({"lr": args.lr, "later": "???"}), numpy.float32(args.lr)
named = collections.namedtuple("Named", "lr key")(args.lr, args.key)
class Proxy:
    __dict__ = property(lambda self: 1 / 0)
unbound = Proxy()
class Ours(FedAvg):
    built = 0
    def __init__(self, **more):
        super().__init__(**more)
        Ours.built += 1
"""
FLAGS = {"lr": 0.1, "on": True, "clip": None, "steps": [*range(20)], "key": "secret", "login": [1, "secret"]}
FLAGS["words"] = {f"secret{number}": number for number in range(300)}


def with_flags(**flags):
    sys.modules.pop("made_of", None)
    Path("made_of.py").write_text(MODULE)
    Path("flags.json").write_text(json.dumps(FLAGS | flags))
    return planned("strategy._target_=made_of.Ours")


def test_numbers_in_modules_are_compared_and_texts_are_not_stored():
    run = stored(with_flags(words=0))
    assert Difference(run, planned("strategy._target_=made_of.Ours")).program == []  # after more constructors
    flags = {"lr": 0.2, "on": False, "clip": 1, "steps": [*range(19), 0], "new": 1}
    difference = Difference(run, with_flags(**flags, key="other", words=0))
    names = [*(f"args.{name}" for name in flags), "hydra.lr", "scalar", "named.lr"]
    changes = {each.name: each for each in difference.program}
    assert changes.keys() == {f"made_of.{name}" for name in (*names, "args.key", "named.key")}
    assert (changes["made_of.args.lr"].text, difference.inputs()) == ("made_of.args.lr 0.1 -> 0.2", [])
    large = stored(with_flags())
    assert "secret" not in json.dumps([run.manifest, large.manifest])
    (change,) = Difference(large, with_flags(words=FLAGS["words"] | {"secret299": 0})).program
    assert change.name == "made_of.args"


def test_the_numbers_of_a_class_are_recorded():
    assert '"made_of.Ours.built": "0"' in json.dumps(with_flags().identity)


@pytest.mark.parametrize("body", ["step(?)", "x.mul_(?)", "f'{step(?)}'", "'doc'; step(?)", "return '?'", "x = '?'"])
@pytest.mark.parametrize("head", ["", "def f(): ", "class A: ", "async def f(): "])
def test_the_first_statement_counts_unless_it_is_a_docstring(head, body):
    assert len({Source(f"{head}{body}; pass".replace("?", digit).encode()).statements for digit in "12"}) == 2


@pytest.mark.parametrize(
    "words",
    [
        "data=table data.path=1.csv data.label=y data.folds=3 data.fold=? clients=2 cohort=2 partition=iid",
        "data=table data.path=?.csv data.label=y clients=2 cohort=2 partition=iid",
        "problem=quadratic problem.dimension=?",
        "problem=quadratic clients=? cohort=1",
    ],
)
def test_runs_share_the_hash_of_their_data_only_with_equal_settings(words):
    for digit in (1, 2):
        rows = np.c_[np.random.default_rng(digit).normal(size=40), np.arange(40) % 2]
        np.savetxt(f"{digit}.csv", rows, fmt="%g", delimiter=",", header="x,y", comments="")
    runs, inputs = [compose_run(words.replace("?", digit).split(), Path.cwd()) for digit in "12"], Inputs()
    shared = [inputs.of(*each)["data_sha256"] for each in runs]
    assert shared == [Inputs().of(*each)["data_sha256"] for each in runs]
    assert shared[0] != shared[1]


def test_runs_share_a_prepared_problem_only_if_their_local_rules_need_the_same():
    inputs = Inputs()
    runs = [compose_run(["data=digits", f"local.batch_size={size}"], Path.cwd()) for size in (8, 4, 1)]
    eight, four, single = (inputs.problem_of(inputs.assembly(*each)) for each in runs)
    assert four is eight
    assert single is not eight
