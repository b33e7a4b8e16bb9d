"""Classes without a file, as those of a notebook, can be swept and tuned."""

import importlib
import re
import sys
import threading
import types

import pytest
import torch

import fedsim
from fedsim.runs.provenance.code.given_code import given_code
from fedsim.studies.classes import with_classes

CELL = """
import dataclasses
import fedsim

@dataclasses.dataclass
class Rule(fedsim.LocalSGD):
    unused: float = 0.25

SHIFT = 0.5
def scaled(x):
    return SHIFT * x

class Damped(fedsim.Synchronous):
    def __init__(self, local=None, factor: float = 1.0):
        super().__init__(local)
        self.factor = factor

    def aggregate(self, fed, replies):
        return fed.model + self.factor * scaled(fedsim.mean_update(replies, "samples"))
"""


def defined(cell=CELL, file="<cell 1>", name="Damped", **names):
    names = {"__name__": "__main__", **names}
    exec(compile(cell, file, "exec"), names)
    return names[name]


def sha256(cls):
    with with_classes({"strategy": cls}) as named:
        assert named == {"strategy": "Damped"}
        return given_code().definitions["__main__.Damped"].version.sha256


def test_the_hash_follows_what_a_class_computes():
    used = defined()
    before = sha256(used)
    fedsim.simulate(used(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=2, cohort=2)
    assert before == sha256(used) == sha256(defined("# a comment\n" + CELL, "<cell 9>", model=1, factor=2))
    for old, new in (("0.5", "0.6"), ("SHIFT * x", "x * SHIFT"), ("= 1.0", "= 2.0"), ('"samples"', '"uniform"')):
        assert sha256(defined(CELL.replace(old, new))) != before
    assert given_code() is None


def test_what_cannot_be_sent_or_named_is_rejected(tmp_path):
    locked = defined(CELL.replace("return SHIFT * x", "return lock and x"), lock=threading.Lock())
    for settings, message in (
        ({"strategy": locked}, "Damped: cannot be sent"),
        ({"strategy": [defined(), defined()]}, "two different definitions"),
        ({"problem.loss": lambda outputs, targets: 0}, "needs a name"),
    ):
        with pytest.raises(fedsim.ConfigError, match=message):
            fedsim.sweep(settings, out=tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_a_study_tunes_a_class_and_runs_it_again_when_it_changes(tmp_path):
    def study(cell):
        methods = {
            "Mine": {
                "strategy": defined(cell),
                "local": defined(cell, name="Rule"),
                "grid": {"strategy.factor": [0.1, 1]},
            }
        }
        settings = {"problem": "quadratic", "clients": 4, "cohort": 2}
        content = {"settings": settings, "budget": {"rounds": 3}, "seeds": [0], "methods": methods}
        return fedsim.compare(content, out=tmp_path, jobs=2).groups["Mine"][0]

    first = study(CELL)
    alone = fedsim.simulate(defined()(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=4, cohort=2)
    assert first.manifest["model_sha256"] == alone.manifest["model_sha256"]
    assert study(CELL).manifest == first.manifest
    assert study(CELL.replace("SHIFT * x", "0.6 * x")).manifest["model_sha256"] != alone.manifest["model_sha256"]


def test_spawned_processes_get_the_classes_and_give_the_hashes_of_a_single_run(tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.core.process.processes.can_fork", lambda: False)  # as on macOS
    methods = {"Mine": {"strategy": defined(), "local": defined(name="Rule")}}
    content = {"settings": {"clients": 4, "cohort": 2}, "budget": {"rounds": 2}, "seeds": [0, 1], "methods": methods}
    runs = fedsim.compare(content, out=tmp_path, jobs=2).groups["Mine"]
    assert len(runs) == 2
    for run in runs:
        alone = fedsim.simulate(defined()(), stop=fedsim.Stop(rounds=2), clients=4, cohort=2, seed=run.manifest["seed"])
        for key in ("model_sha256", "events_sha256"):
            assert run.manifest[key] == alone.manifest[key]


def test_members_get_the_default_dtype_but_no_assigned_value(tmp_path, monkeypatch):
    (tmp_path / "tuned_values.py").write_text("class Of:\n    shift = 0.5\n")
    monkeypatch.syspath_prepend(tmp_path)
    values = importlib.import_module("tuned_values")
    body = "import torch, tuned_values\n    assert torch.ones(1).dtype is torch.float64\n    return x"
    strategy, values.Of.shift = defined(CELL.replace("return SHIFT * x", body)), 0.25
    torch.set_default_dtype(torch.float64)
    try:
        with pytest.raises(fedsim.ConfigError, match=r"tuned_values.Of.shift 0.5 -> 0.25"):
            fedsim.sweep({"strategy": strategy}, problem="quadratic", rounds=1, out=tmp_path / "sweep")
        values.Of.shift = 0.5
        (run,) = fedsim.sweep({"strategy": strategy}, problem="quadratic", rounds=1, out=tmp_path / "sweep")
    finally:
        torch.set_default_dtype(torch.float32)
        del sys.modules["tuned_values"]
    assert run.finished


def test_a_later_call_names_the_numbers_that_the_program_has_assigned(tmp_path, monkeypatch):
    (tmp_path / "of_plots.py").write_text("WIDTH = 1\n")
    (tmp_path / "assigned.py").write_text(
        "from fedsim.strategies.fedavg import FedAvg\ncfg = {'factor': 1.0, 'built': 0}\n"
        "class Ours(FedAvg):\n    def check(self, clients):\n        cfg['built'] += 1\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    used, unused = map(importlib.import_module, ("assigned", "of_plots"))
    study = {"settings": {"problem": "quadratic"}, "budget": {"rounds": 1}, "methods": {"A": {"strategy": used.Ours}}}
    lines = []
    try:
        for factor in (1.0, 0.1, 0.1, 1.0):
            used.cfg["factor"] = unused.WIDTH = factor
            try:
                fedsim.compare(study, out=tmp_path / "out", dry_run=True)
                lines.append("")
            except fedsim.ConfigError as error:
                lines.append(str(error).partition("(")[2].partition(")")[0])
    finally:
        del sys.modules["assigned"], sys.modules["of_plots"]
    assert used.cfg["built"] >= 4
    assert lines == ["", *["assigned.cfg.factor 1.0 -> 0.1"] * 2, ""]


@pytest.mark.parametrize(
    ("again", "held", "warned"),
    [
        (CELL, "Damped", []),
        (CELL.replace("self.factor * ", ""), "Damped", ["Damped"]),
        (CELL.replace("self.factor * ", ""), "Ablated", ["Damped"]),
        ("def scaled(x):\n    return x", "scaled", ["scaled"]),
        ("Damped = Damped()", "Damped", []),
        ("scaled = functools.wraps(scaled)(lambda x: x)", "scaled", []),
    ],
)
def test_a_definition_that_was_replaced_by_other_code_gets_a_warning(again, held, warned, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "__main__", main := types.ModuleType("__main__"))
    exec(f"import functools\n{CELL}\nclass Ablated(Damped):\n    pass", vars(main))
    settings = {"problem.loss" if held == "scaled" else "strategy": vars(main)[held]}
    exec(again, vars(main))
    with with_classes(settings):
        assert re.findall(r"(\w+): has been defined anew", caplog.text) == warned
