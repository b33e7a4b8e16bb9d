"""A study that is under way: its plan, its list, its report, and the record of what has made it."""

import contextlib
import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from support.written_runs import write_run

import fedsim
from fedsim.cli.main import main
from fedsim.report import make_report
from fedsim.report.base import BaseReport
from fedsim.runs import is_complete
from fedsim.runs.grouping.stored_study import StoredStudy
from fedsim.runs.grouping.study_plan import PLAN_FILE, MethodPlan, StudyPlan
from fedsim.runs.grouping.study_record import StudyRecord
from fedsim.runs.listing.plan_table import plan_table
from fedsim.studies.running.launch import Launch
from fedsim.sweeps.one_run.members import MemberRunner

OUT = Path("runs/study")
TUNED = {"grid": {"local.lr": [0.01, 0.1]}}
STUDY = {
    "settings": {"problem": "quadratic", "clients": 2, "cohort": 2},
    "budget": {"rounds": 4},
    "seeds": [0, 1],
    "target": 0.5,
    "methods": {"Ours": TUNED, "Plain": {"local.lr": 0.02}},
    "claims": [{"text": "Ours wins", "method": "Ours", "against": ["Plain"], "by": "late"}],
}


class KilledError(Exception):
    pass


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Runs a study in this process, kills it after `most` runs, and returns their number."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr(BaseReport, "write", lambda *_, **__: None)
    monkeypatch.setattr("fedsim.studies.folder.result.write_figures", lambda *_: None)

    def run(most=None, *words, **changes):
        made = []

        def launch(_, runs, folder, columns, pause=None):
            for each in runs:
                if each.config["overwrite"] or not is_complete(folder / each.name):
                    if len(made) == most:
                        raise KilledError
                    made.append(each.name)
                    MemberRunner(verbose=False, pause=pause).run(each.config, each.choices, folder / each.name)

        monkeypatch.setattr(Launch, "__call__", launch)
        with contextlib.suppress(KilledError):
            fedsim.compare(STUDY | changes, *words, out=OUT)
        return len(set(made))

    return run


def listed(capsys, folder="runs"):
    capsys.readouterr()
    assert main(["list", folder]) == 0
    out, err = capsys.readouterr()
    assert not err
    return [" ".join(line.split()) for line in out.splitlines()]


def seeds(report):
    return {label: [run.seed for run in runs] for label, runs in report.comparison.groups.items()}


def test_the_list_follows_a_study_from_before_its_first_run(start, capsys):
    start(0)
    assert listed(capsys)[2:] == [
        "Ours tuning 0 0 0 0 2",
        "final 0 0 0 0 2",
        "Plain final 0 0 0 0 2",
        "total 0 0 0 0 6",
    ]
    start(1)
    assert listed(capsys)[2] == "Ours tuning 1 0 0 0 1 local.lr=0.01*"
    assert main(["report", "runs"]) == 2
    assert "4 of 4 final runs are missing" in capsys.readouterr().err
    with pytest.raises(fedsim.ConfigError, match=f"give {OUT}/tuning"):
        fedsim.load(OUT)
    assert len(fedsim.load(f"{OUT}/tuning")) == 1
    start(2)
    (run,) = fedsim.load(OUT)
    value = run.metrics["distance"].iloc[-1]
    assert listed(capsys)[2:4] == ["Ours tuning 2 0 0 0 0 local.lr=0.1", f"final 1 0 0 0 1 distance {value:.4g}"]
    assert start() == 3
    assert listed(capsys)[0] == "runs/study: finished study"
    assert make_report(OUT).claims


def test_uncertain_runs_lower_the_minimum_of_their_row_and_of_the_total():
    plan = StudyPlan([MethodPlan(name, name, scenario=name, unchosen=5) for name in "AB"])
    assert [line.split()[-1] for line in plan_table(plan, {}, {}, {"A": 2}).splitlines()[1:]] == ["3-5", "5", "8-10"]


def test_the_failed_runs_of_a_finished_study_follow_the_complete_ones(start):
    start(methods={"Plain": {}}, claims=[])
    broken = write_run(OUT / "final/broken", seed=2)
    (broken / "checkpoint").mkdir()
    (broken / "manifest.json").rename(broken / "checkpoint/identity.json")
    StudyRecord(failed=[["broken", "Plain", "Plain", ""]]).write(OUT)
    runs = StoredStudy(OUT).runs(pytest.fail, with_failed=True)
    assert [(run.seed, run.failed) for run in runs] == [(0, False), (1, False), (2, True)]


def test_a_report_has_the_complete_final_runs_and_says_what_is_missing(start):
    start(5)
    Path("runs").rename("moved")
    notice = "Unfinished study: 1 of 4 final runs is missing; no claim is decided."
    for source in ("moved/study", "moved", fedsim.load("moved")):
        report = make_report(source)
        assert seeds(report) == {"Ours": [0, 1], "Plain": [0]}
        assert (report.comparison.target.level, list(report.claims), report.verdict[0]) == (0.5, [], notice)
    assert all(each.startswith(notice) for each in (str(report), report.text(), report.text("markdown")))
    assert all(f"caption{{{notice}" in each.text("latex") for each in (report, report.table()))
    assert notice in report.text("csv")
    assert report.figure().get_suptitle() == notice


def test_a_group_with_one_seed_is_not_tested(start):
    start(5, methods={name: {"local.lr": lr} for name, lr in (("A", 0.1), ("B", 0.05), ("C", 0.001))}, claims=[])
    report = make_report(OUT)
    assert report.overview.rows[-1][:2] == ["C", "not tested"]
    assert "over C could not be tested" in " ".join(report.verdict)


def test_a_changed_study_shows_the_runs_that_it_keeps_and_no_others(start):
    start()
    start(0, methods={"Ours": TUNED, "Plain": {"grid": {"local.lr": [0.03, 0.04]}}})
    assert seeds(make_report(OUT)) == {"Ours": [0, 1]}
    start(3, "overwrite=true")
    assert seeds(make_report(OUT)) == {"Ours": [0]}


@pytest.mark.parametrize("most", [0, 2, 4, 5, 6, 7, 9])
def test_the_bounds_hold_with_pruning_and_extensions(most, start, capsys):
    methods = {"Ours": {"grid": {"local.lr": [0.001, 0.002, 0.004, 0.008]}}}
    study = {"methods": methods, "claims": [], "tuning": {"prune": True, "extend": 2}}
    start(most, **study)
    total = next(line for line in listed(capsys) if line.startswith("total")).split()
    assert int(total[1]) + int(total[-1].split("-")[-1]) == 8
    if most >= 4:  # until then, paused runs may be pruned
        assert start(**study) == int(total[-1].split("-")[-1])


def test_an_unfinished_study_without_a_plan_leaves_out_its_tuning(start, capsys):
    start(3)
    (OUT / PLAN_FILE).unlink()
    assert list(seeds(make_report("runs")).values()) == [[0]]
    assert str(make_report("runs")).startswith("Unfinished study")
    assert listed(capsys)[1:3] == ["tuning: 2 runs: 2 done", "final: 1 run: 1 done"]


def test_a_damaged_plan_is_named_and_the_study_replaces_it(start, capsys):
    start(3)
    shutil.copytree(OUT, "runs/copy")
    text = (OUT / PLAN_FILE).read_text()
    edits = [json.dumps(json.loads(text) | {key: [{}]}) for key in ("methods", "cases", "metric")]
    for damaged in (text[:50], "[]", text.replace('"final/', '"../'), *edits):
        (OUT / PLAN_FILE).write_text(damaged)
        capsys.readouterr()
        assert main(["list", str(OUT)]) == 2
        assert re.fullmatch(f".*{PLAN_FILE}.*run the study again.*\n", capsys.readouterr().err)
    assert len(fedsim.load("runs")) == 1
    assert start() == 3


def test_the_table_adds_up_folds_and_fits_a_terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    name = "[red]\x1b " + "long " * 20
    folds = [MethodPlan("M", name, "Skewed", trials={"lr=1": [run]}, possible=2, unchosen=3) for run in "ab"]
    lines = plan_table(StudyPlan(folds), {"a": "done", "b": "waiting"}, {}).splitlines()
    assert (lines[1], lines[-1].split()) == ("Skewed:", ["total", "1", "0", "0", "0", "7-11"])
    assert lines[2].startswith(r"[red]\x1b long")
    assert max(map(len, lines)) <= 80


def test_the_list_imports_no_slow_library(start):
    start(3)
    code = "import sys; from fedsim.cli.main import main; main(['list', 'runs']); print(*sys.modules)"
    assert {"torch", "pandas"}.isdisjoint(subprocess.check_output([sys.executable, "-c", code], text=True).split())


def git(*words):
    return subprocess.check_output(["git", "-c", "user.name=a", "-c", "user.email=a@b", *words], text=True).strip()


def test_the_folder_has_the_given_study_and_the_commits_of_its_runs(start):
    Path("notes.txt").write_text("one")
    Path(".gitattributes").write_text("* filter=mine")
    for words in (["init"], ["add", "."], ["commit", "-m", "first"]):
        git(*words)
    for key in ("filter.mine.clean", "core.fsmonitor"):
        git("config", key, "touch called")
    start(1, "seed=3")
    Path("notes.txt").write_text("two")
    start(None, "seed=3")
    text, commit = (OUT / "study.yaml").read_text(), git("rev-parse", "HEAD")
    assert yaml.safe_load(text) == STUDY
    assert "# overrides: seed=3\n" in text
    commits = re.findall(rf"# git commit: (.*) \({Path.cwd().name}", text)  # a clone's strategies have a line, too
    assert commits == [commit, f"{commit}, with uncommitted changes"]
    assert not Path("called").exists()
    git("commit", "--allow-empty", "-m", "second")
    start(None, "seed=3")
    assert (OUT / "study.yaml").read_text() == text
    (OUT / "study.yaml").write_text("mine")
    start(0)
    assert (OUT / "study.yaml").read_text() == "mine"
    assert yaml.safe_load((OUT / "study.given.yaml").read_text()) == STUDY
