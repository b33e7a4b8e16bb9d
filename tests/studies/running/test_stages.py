"""What a study makes of its tuning: the final runs of each fold, the failures, and the runs that it continues."""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
from pathlib import Path

import pytest

import fedsim
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.errors import FedsimError
from fedsim.runs.grouping.study_record import StudyRecord
from fedsim.studies.definition.file import read_study
from fedsim.studies.folder.result import StudyResult
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.reuse.longer import continue_shorter
from fedsim.studies.reuse.run_cache import RunCache
from fedsim.studies.running.launch import Launch
from fedsim.sweeps.one_run.folder_program import FolderProgram
from fedsim.sweeps.one_run.members import MemberRunner

METHOD = '''
from fedsim.strategies.fedavg import FedAvg

class Picky(FedAvg):
    """Its error is least if `guess` is its fold. It fails for some seeds."""

    def __init__(self, local, guess: int = 0, fold=0, seed=0, fails=()):
        super().__init__(local)
        self.guess, self.fold, self.seed, self.fails = guess, fold, seed, fails

    def metrics(self, fed):
        if fed.version and self.seed in self.fails:
            raise RuntimeError("failure")
        return {"error": 0.0, "val_error": abs(self.guess - self.fold)}
'''
SMALL = {"problem": "quadratic", "clients": 2, "cohort": 2}


def run_here(_, runs, folder, columns):
    """Hydra's launchers take longer than these runs."""
    for run in runs:
        with contextlib.suppress(Exception):  # the study must find that the run has failed
            MemberRunner(verbose=False).run(run.config, run.choices, folder / run.name, None)


@pytest.fixture
def picky(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    monkeypatch.setattr(Launch, "__call__", run_here)
    Path("picky_method.py").write_text(METHOD)
    Path("picky.yaml").write_text("_target_: picky_method.Picky\nseed: ${seed}\n")
    yield
    sys.modules.pop("picky_method", None)


@pytest.mark.usefixtures("picky")
def test_each_fold_gets_its_own_rows_and_its_own_choice():
    Path("rows.csv").write_text("x,y\n" + "".join(f"{n * 7 % 31},{n % 2}\n" for n in range(40)))
    settings = {"data": "table", "data.path": "rows.csv", "data.folds": 2, "partition": "iid", "model": "logistic"}
    method = {"strategy": "picky", "strategy.fold": "${data.fold}", "grid": {"strategy.guess": [0, 1]}}
    study = {"settings": settings | {"clients": 2, "cohort": 2}, "budget": {"rounds": 1}, "seeds": [0]}
    result = fedsim.compare(study | {"metric": "error", "methods": {"M": method}}, out="out")
    assert result.chosen == {"M, fold 0": {"strategy.guess": 0}, "M, fold 1": {"strategy.guess": 1}}
    runs = result.groups["M"]
    assert [(run.summary["fold"], run.setting("strategy.guess")) for run in runs] == [(0, 0), (1, 1)]
    assert len({run.manifest["data_sha256"] for run in runs}) == 2
    assert result.cases[0].tuned_by == "late val_error"
    assert not [line for line in result.report.warnings if "complete" in line or "budget" in line]
    record = StudyRecord.read(Path("out"))
    assert list(record.notes) == result.report.notes


@pytest.mark.usefixtures("picky")
def test_failed_runs_are_named_and_the_others_are_reported():
    methods = {
        "Untunable": {"strategy.fails": [7], "grid": {"strategy.guess": [1, 2]}},
        "Half": {"strategy.fails": [1], "grid": {"strategy.guess": [3, 4]}},
    }
    study = {"settings": SMALL | {"strategy": "picky"}, "budget": {"rounds": 1}, "seeds": [0, 1], "methods": methods}
    result = fedsim.compare(study | {"tuning": {"seeds": [7], "metric": "error"}}, out="out")
    assert (result.chosen, result.cases[0].failed) == ({"Half": {"strategy.guess": 3}}, ["Untunable"])
    assert [each.partition("/")[0] for each in result.failed] == ["tuning", "tuning", "final"]
    assert [run.seed for run in result.groups["Half"]] == [0]
    expected = ["Untunable: is left out, because its runs have failed", "Half: only 1 of 2 seeds are complete"]
    assert result.report.warnings[-2:] == expected
    record = StudyRecord.read(Path("out"))
    assert [tuple(each) for each in record.failed] == [(Path(result.failed[-1]).name, "Half", "Half", "")]
    assert list(record.warnings[-2:]) == expected


@pytest.mark.usefixtures("picky")
def test_a_study_without_a_complete_run_is_an_error():
    study = {"settings": SMALL | {"strategy": "picky"}, "budget": {"rounds": 1}, "seeds": [0]}
    with pytest.raises(FedsimError, match="no method has a complete run"):
        fedsim.compare(study | {"methods": {"M": {"strategy.fails": [0]}}}, out="out")


def planned(*words: str) -> PlannedRun:
    words = (*(f"{key}={value}" for key, value in SMALL.items()), *words)
    return PlannedRun("long", words, *compose_run(words, Path.cwd()))


def continue_at(path: Path, run: PlannedRun) -> None:
    study = read_study({"settings": SMALL, "budget": {"rounds": 1}, "methods": {"M": {}}}, {})
    continue_shorter(
        {path: run}, path.parent, RunCache(Plan(study, [], False, False), FolderProgram(path.parents[1], False, False))
    )


@pytest.fixture(scope="module")
def shorter(tmp_path_factory):
    """A folder with runs of two and three rounds that have kept their last checkpoint."""
    folder = tmp_path_factory.mktemp("shorter")
    for rounds in (2, 3):
        run = planned(f"rounds={rounds}", "checkpoint.keep_final=true", f"out={folder / str(rounds)}")
        Assembly(run.config, run.choices).run()
    return folder


@pytest.mark.parametrize(
    ("words", "file", "edit", "start"),
    [
        ("rounds=4", "manifest", {"own_code": {}}, 3),
        ("rounds=3", "manifest", {}, 2),
        ("rounds=4 seed=1", "manifest", {}, None),
        ("rounds=4 local.lr=0.02", "manifest", {}, None),
        ("rounds=4 overwrite=true", "manifest", {}, None),
        ("rounds=4", "manifest", {"changed_on_resume": ["code"]}, 2),
        ("rounds=4", "manifest", {"own_code": {"mine.py": "0"}, "read_round_limit": True}, 2),
        ("rounds=4", "manifest", {"read_round_limit": True}, 2),
        ("rounds=4", "summary", {"stopped": "patience"}, 2),
    ],
)
def test_a_larger_budget_starts_from_the_longest_run_that_it_would_repeat(words, file, edit, start, shorter, tmp_path):
    folder = Path(shutil.copytree(shorter, tmp_path / "final"))
    edited, path, run = folder / "3" / f"{file}.json", folder / "long", planned(*words.split())
    edited.write_text(json.dumps(json.loads(edited.read_text()) | edit))
    continue_at(path, run)
    if start is None:
        assert not path.exists()
        return
    copy = fedsim.load(path)
    assert (copy.finished, copy.summary["round"], fedsim.load(folder / str(start)).finished) == (False, start, True)


@pytest.mark.parametrize(("further", "continues"), [(0, False), (1, True)])
def test_a_run_that_has_overshot_to_the_larger_budget_is_not_continued(further, continues, tmp_path):
    first = planned("rounds=null", "bytes=1", "checkpoint.keep_final=true", f"out={tmp_path / 'final/short'}")
    used = int(Assembly(first.config, first.choices).run().column("bytes")[-1])
    assert used > 1
    continue_at(tmp_path / "final/long", planned("rounds=null", f"bytes={used + further}"))
    assert (tmp_path / "final/long").exists() == continues


def test_a_folder_in_use_is_left_alone(shorter, tmp_path):
    folder = Path(shutil.copytree(shorter, tmp_path / "final"))
    (folder / "taken").mkdir()
    continue_at(folder / "taken", planned("rounds=4"))
    assert not any((folder / "taken").iterdir())


@pytest.mark.usefixtures("picky")
def test_a_limitation_is_stated_for_the_scenarios_in_which_a_method_has_all_its_settings():
    limitations = [
        "Always",
        {"text": "Few clients", "when": {"clients": [1, 2], "cohort": 2}},
        {"text": "A high rate", "when": {"local.lr": 0.2}},
        {"text": "Never", "when": {"clients": 3, "cohort": 1}},
    ]
    study = {"settings": SMALL, "budget": {"rounds": 1}, "seeds": [0], "limitations": limitations}
    study["methods"] = {"Low": {"local.lr": 0.1}, "High": {"local.lr": 0.2}}
    result = fedsim.compare(study | {"scenarios": {"Two": {}, "Three": {"clients": 3}}}, out="out")
    assert result.report.limitations == ["Always", "Two: Few clients", "A high rate"]
    assert result.report.notes[-1] == "A limitation is left out, because no method has clients=3 and cohort=1"
    assert "\nLimitation: Two: Few clients\n" in str(result)
