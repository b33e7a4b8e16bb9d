"""The file chosen.yaml runs as the study did, or says what it lacks."""

import sys
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim
from fedsim.cli.main import main
from fedsim.strategies.fedavg import FedAvg
from fedsim.studies.classes import with_classes
from fedsim.studies.definition.file import read_study
from fedsim.studies.definition.imports import importing, imports_of
from fedsim.studies.folder.chosen_file import chosen_text
from fedsim.studies.planning.plan import Plan

OURS = """
from fedsim.strategies.fedavg import FedAvg

class Ours(FedAvg):
    def __init__(self, local, share: float = 1.0):
        super().__init__(local)
        self.share = share

    def aggregate(self, fed, replies):
        return fed.model + self.share * (super().aggregate(fed, replies) - fed.model)
"""
STUDY = {"settings": {"problem": "quadratic", "clients": 4, "cohort": 4}, "budget": {"rounds": 2}, "seeds": [0]}


@pytest.fixture
def ours(tmp_path, monkeypatch):
    """A class from a folder that only the script has in its path."""
    monkeypatch.chdir(tmp_path)
    Path("src").mkdir()
    Path("src/chosen_method.py").write_text(OURS)
    monkeypatch.setattr(sys, "path", [str(tmp_path / "src"), *sys.path])
    yield import_module("chosen_method").Ours
    sys.modules.pop("chosen_method", None)


def test_a_class_of_a_file_is_named_with_its_folder(ours):
    with with_classes({"vary": {"strategy": [ours, "fedavg"]}}) as content:
        imports, missing = imports_of(content)
    assert (imports, missing) == ({"classes": {"strategy": ["chosen_method.Ours"]}, "python_path": ["src"]}, [])


def test_the_file_of_a_script_finds_the_runs_of_the_script(ours):
    methods = {"Ours": {"strategy": ours, "grid": {"strategy.share": [0.5, 1.5]}}}
    (run,) = fedsim.compare(STUDY | {"methods": methods}, out="out", jobs=1).groups["Ours"]
    del sys.path[0], sys.modules["chosen_method"]
    assert main(["compare", "out/chosen.yaml", "out=out"]) == 2
    assert "chosen_method" not in sys.modules
    again = fedsim.compare("out/chosen.yaml", "seed=0,1", out="out", trust=True, jobs=1)
    assert again.groups["Ours"][0].path == run.path
    assert len(fedsim.load("out/final")) == 2
    assert yaml.safe_load(Path("out/chosen.yaml").read_text())["python_path"] == ["src"]


def test_the_first_lines_name_what_is_in_no_file():
    class Local(FedAvg):
        pass

    class Loser(FedAvg):
        pass

    data = fedsim.Dataset.from_arrays(np.eye(2, dtype="float32").repeat(40, 0), np.arange(2).repeat(40))
    settings = {"data": data, "partition": "iid", "clients": 2, "cohort": 2}
    with with_classes(
        STUDY | {"settings": settings, "methods": {"M": {"grid": {"strategy": [Local, Loser]}}}}
    ) as named:
        plan = Plan(read_study(named, {}), [], trust=True, rerun=False)
        text = chosen_text(plan.study, plan, {"M": {"strategy": "Local"}})
    assert text.startswith("# This study does not run as it is")
    assert [line.split()[1] for line in text.splitlines()[1:3]] == ["data:", "strategy:"]
    assert "Loser" not in text


@pytest.mark.parametrize("owner", ["settings", "method", "scenario"])
def test_a_setting_stays_only_where_the_chosen_values_use_it(owner):
    def factor(where):
        return {"schedule.factor": 0.5} if where == owner else {}

    content = STUDY | {
        "settings": STUDY["settings"] | factor("settings"),
        "scenarios": {"A": factor("scenario"), "B": factor("scenario")},
        "methods": {"M": {"grid": {"schedule": ["constant", "exponential"]}, **factor("method")}},
    }
    plan = Plan(read_study(content, {}), [], trust=False, rerun=False)
    for second in ("constant", "exponential"):
        chosen = {"M, A": {"schedule": "constant"}, "M, B": {"schedule": second}}
        again = Plan(read_study(yaml.safe_load(chosen_text(plan.study, plan, chosen)), {}), [], False, False)
        expected = [plan.runs(each, chosen[each.name], [0])[0].config for each in plan.methods]
        assert [again.runs(each, {}, [0])[0].config for each in again.methods] == expected


@pytest.mark.parametrize(
    ("content", "trust", "message"),
    [
        ({"classes": {"strategy": ["a.B"]}}, False, "^classes: names code; if you trust"),
        ({"python_path": ["."]}, False, "^python_path: names code; if you trust"),
        ({"classes": ["a.B"]}, True, "must be a mapping"),
        ({"classes": {"stratgy": ["a.B"]}}, True, "did you mean"),
        ({"classes": {"strategy": "a.B"}}, True, "must be a list"),
        ({"classes": {"strategy": ["a./folder/b"]}}, True, "must be module.Name"),
        ({"classes": {"strategy": ["a.fedavg"]}}, True, "another strategy of this name"),
    ],
)
def test_wrong_imports_are_rejected(content, trust, message):
    with pytest.raises(fedsim.ConfigError, match=message), importing(content, trust):
        pass
