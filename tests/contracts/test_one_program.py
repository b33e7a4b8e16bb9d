"""A folder holds the runs of one program, unless its user has allowed another."""

from __future__ import annotations

import importlib
import json
import random
import runpy
import shutil
import sys
import time
from pathlib import Path

import pytest
from support.releases import unpacked

import fedsim
from fedsim.cli.main import main
from fedsim.core.messages.repeats import shown_texts
from fedsim.report import make_report
from fedsim.studies import StudyResult

METHOD = """
import json, os, pathlib, time
import fedsim

CONFIG = json.loads(pathlib.Path("config.json").read_text())
JOB = os.environ.get("TEST_JOB_ID", "")
STEP = 1.0
calls = 0
{more}

class Ours(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        global calls
        calls += 1
        step = {factor} * STEP * CONFIG["rate"] * dict(plain=1.0, half=0.5)[CONFIG["mode"]]
        return fed.model + step * sum(each["delta"] for each in replies) / len(replies)
"""
SETTINGS = {"strategy": "ours", "problem": "quadratic", "clients": 3, "cohort": 2}
HERE = "hydra/launcher=basic"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    Path("ours.yaml").write_text("_target_: one_method.Ours")
    program()
    yield
    sys.modules.pop("one_method", None)


def program(factor=1.0, rate=1.0, mode="plain", more=""):
    Path("one_method.py").write_text(METHOD.format(factor=factor, more=more))
    Path("config.json").write_text(json.dumps({"rate": rate, "mode": mode}))


def as_new_process():
    shown_texts().clear()
    sys.modules.pop("one_method", None)
    importlib.invalidate_caches()


def sweep(seeds, out="out", **flags):
    as_new_process()
    fedsim.sweep(HERE, SETTINGS, seed=list(seeds), rounds=2, out=out, **flags)


def study(seeds, out="out", **flags):
    as_new_process()
    content = {"settings": SETTINGS, "budget": {"rounds": 2}, "seeds": list(seeds), "methods": {"Ours": {}}}
    fedsim.compare(content, HERE, out=out, **flags)


def models(folder):
    paths = [path for path in Path(folder).rglob("manifest.json") if ".outdated" not in path.parts]
    return {(run := fedsim.load(path.parent)).seed: run.manifest["model_sha256"] for path in paths}


def stamps(folder):
    return {path: path.stat().st_mtime_ns for path in Path(folder).rglob("model.safetensors")}


def rows(*folders, **options):
    groups = make_report(list(folders), warn=lambda _: None, **options).comparison.groups
    return {label: sorted(run.seed for run in runs) for label, runs in groups.items()}


@pytest.mark.parametrize("command", [sweep, study])
@pytest.mark.parametrize(
    ("change", "named"),
    [({"mode": "half"}, "the string one_method.CONFIG.mode"), ({"rate": 0.5}, "one_method.CONFIG.rate 1.0 -> 0.5")],
)
def test_another_value_stops_and_redo_gives_the_runs_of_a_fresh_folder(command, change, named):
    command([0, 1])
    first, before = models("out"), stamps("out")
    program(**change)
    for seeds, flags in ([0, 1], {}), ([2, 3], {}), ([0, 1], {"dry_run": True}):
        with pytest.raises(fedsim.ConfigError, match=f"2 runs of another program .{named}.*--redo.*--allow-changes"):
            command(seeds, **flags)
    assert stamps("out") == before
    command([0, 1], redo=True)
    command([0, 1], out="fresh")
    assert models("out") == models("fresh") != first
    program()
    command([0, 1], redo=True)
    assert stamps("out").items() >= before.items()  # they have come back


@pytest.mark.parametrize("command", [sweep, study])
def test_a_string_is_allowed_by_its_name_and_a_number_for_one_pair(command, monkeypatch):
    command([0, 1])
    monkeypatch.setenv("TEST_JOB_ID", "17")
    program(rate=0.5)
    command([0, 1, 2], allow_changes=True)
    monkeypatch.setenv("TEST_JOB_ID", "18")
    command([0, 1, 2, 3])
    report = make_report("out", warn=lambda _: None)
    assert [len(runs) for runs in report.comparison.groups.values()] == [4]
    assert any("one_method.CONFIG.rate" in line and "one_method.JOB" in line for line in report.warnings)
    program(rate=0.25)
    with pytest.raises(fedsim.ConfigError, match=r"\(one_method.CONFIG.rate 1.0 -> 0.25; \S+ 0.5 -> 0.25\)"):
        command([0, 1, 2])


@pytest.mark.parametrize("command", [sweep, study])
def test_what_does_not_count_stops_nothing(command, tmp_path, monkeypatch):
    more = "BEGAN, RUN = time.time(), time.perf_counter()\n"
    more += "_HIDDEN = JOB\nresume = JOB\nHERE = os.path.dirname(__file__)\nJOB = ''"
    program(more=more)
    command([0, 1])
    monkeypatch.setenv("TEST_JOB_ID", "17")
    program(more=f"# a comment\n{more}")
    monkeypatch.chdir(moved := shutil.copytree(tmp_path, tmp_path / "moved", ignore=shutil.ignore_patterns("moved")))
    monkeypatch.syspath_prepend(moved)
    command([0, 1, 2])
    assert list(rows("out").values()) == [[0, 1, 2]]
    assert not Path("out/.outdated").exists()


def test_a_report_keeps_programs_apart_and_drops_no_run():
    sweep([0, 1], "before")
    program(factor=0.5)
    sweep([1, 2], "after")
    program(factor=0.5, mode="half")
    sweep([3], "later")
    assert sorted(rows("before", "after", "later").values()) == [[0, 1], [1, 2], [3]]
    assert sorted(rows("before", "later", allow_changes=True).values()) == [[0, 1, 3]]
    assert sum(map(len, rows("before", "after", allow_changes=True).values())) == 4
    assert main(["report", "before", "later", "--allow-changes", "--out", "both"]) == 0
    assert all(name in Path("both/report.md").read_text() for name in ("one_method.py", "one_method.CONFIG.mode"))


@pytest.mark.parametrize("start", [fedsim.sweep, fedsim.compare])
def test_an_assignment_of_the_script_stops_before_any_run_but_state_does_not(start):
    as_new_process()
    module = importlib.import_module("one_method")
    fedsim.simulate(module.Ours(), fedsim.Quadratic(), clients=2, stop=fedsim.Stop(rounds=2))
    given = SETTINGS | {"rounds": 2}
    if start is fedsim.compare:
        given = {"settings": SETTINGS, "budget": {"rounds": 2}, "seeds": [0], "methods": {"Ours": {}}}
    start(given, out="first")
    module.STEP = 0.0
    with pytest.raises(fedsim.ConfigError, match=r"one_method.STEP 1.0 -> 0.0\), but each run imports"):
        start(given, out="second")
    assert not models("second")


SCRIPT = """
import argparse, time, typing
import fedsim

class Login(typing.NamedTuple):
    token: str

parser = argparse.ArgumentParser()
for name, default in dict(step=0.1, seed=0, rounds=2, out="").items():
    parser.add_argument(f"--{name}", type=type(default), default=default)
parser.add_argument("--resume", action="store_true")
parser.add_argument("--attempt", type=int, default=1, dest="_attempt")
args, BEGAN, LOSSES = parser.parse_args(), time.time(), []

class Ours(fedsim.Synchronous):
    def __init__(self, login):
        super().__init__()
        self.login, self.began = login, time.perf_counter()

    def aggregate(self, fed, replies):
        LOSSES.append(time.time() - BEGAN)
        return fed.model + args.step * fedsim.mean_update(replies, "samples")

fedsim.simulate(
    Ours(Login("made-up-secret")), fedsim.Quadratic(), clients=3, stop=fedsim.Stop(rounds=args.rounds), seed=args.seed,
    out=args.out, resume=args.resume, checkpoint=fedsim.CheckpointSchedule(keep_final=True),
)
"""


def test_the_globals_that_the_class_of_a_script_reads_are_part_of_its_program(monkeypatch):
    def script(words):
        monkeypatch.setattr(sys, "argv", ["train.py", *words.split()])
        runpy.run_path("train.py", run_name="__main__")

    Path("train.py").write_text(SCRIPT)
    for words in ("--seed 0 --out runs/a", "--seed 1 --out runs/b", "--seed 2 --step 0.9 --out runs/c"):
        script(words)
    assert rows("runs") == {"__main__.args.step=0.1": [0, 1], "__main__.args.step=0.9": [2]}
    Path("runs/a").rename("runs/moved")
    with pytest.raises(fedsim.ConfigError, match=r"\(__main__.args.step 0.1 -> 0.9\)"):
        script("--out runs/moved --resume --rounds 4 --step 0.9")
    script("--out runs/moved --resume --rounds 4 --attempt 2")
    assert not [path for path in Path("runs").rglob("*") if path.is_file() and b"made-up-secret" in path.read_bytes()]


def test_a_deeply_nested_value_counts():
    program(more="DEEP = dict(fed=dict(server=dict(step=dict(size=CONFIG.pop('mode')))))\nCONFIG['mode'] = 'plain'")
    sweep([0])
    Path("config.json").write_text(json.dumps({"rate": 1.0, "mode": "half"}))
    with pytest.raises(fedsim.ConfigError, match=r"the string one_method.DEEP.fed.server.step.size"):
        sweep([0, 1])


def test_a_time_stamp_that_a_given_class_uses_is_no_edit():
    for seeds in ([0], [0, 1]):
        began = time.time()

        class Timed(fedsim.Synchronous):
            def aggregate(self, fed, replies, began=began):
                return fed.model + 0 * began

        runs = fedsim.sweep(HERE, SETTINGS | {"strategy": Timed}, seed=seeds, rounds=1, out="out")
    assert len(runs) == 2


def test_after_an_upgrade_a_sweep_only_reports_or_stops(capsys):
    words = ["run", "-m", HERE, "problem=quadratic", "clients=3", "cohort=2", "rounds=2", "out=out"]
    assert main([*words, "seed=0,1"]) == 0
    for path in Path("out").glob("*/manifest.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"fedsim": "0.13.9"}))
    before = stamps("out")
    assert main([*words, "seed=0,1"]) == 0
    assert main([*words, "seed=0,1,2"]) == 2
    assert f"(fedsim 0.13.9 -> {fedsim.__version__})" in capsys.readouterr().err
    assert main([*words, "seed=0,1,2", "--allow-changes"]) == main([*words, "seed=2,3"]) == 0
    assert list(rows("out").values()) == [[0, 1, 2, 3]]
    assert main([*words, "seed=0,1,2,3", "--redo"]) == 0
    assert not stamps("out").items() & before.items()


@pytest.mark.parametrize("command", ["sweep", "study"])
def test_a_changed_default_is_named_with_the_override_that_keeps_the_runs(command, capsys):
    content = {"settings": {"problem": "quadratic", "clients": 3, "cohort": 2}, "budget": {"rounds": 2}}
    Path("study.yaml").write_text(json.dumps(content | {"methods": {"FedAvg": {}}}))
    words = ["compare", "study.yaml"]
    if command == "sweep":
        words = ["run", "-m", "problem=quadratic", "clients=3", "cohort=2", "rounds=2"]
    words += [HERE, "seed=0,1", "out=out"]
    assert main([*words, "local.lr=0.0123"]) == 0  # as if that had been the default
    for path in Path("out").rglob("manifest.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"fedsim": "0.13.9"}))
    before = stamps("out")
    assert main(words) == 2
    assert "or --allow-changes local.lr=0.0123 to keep them" in capsys.readouterr().err
    assert main([*words, "--allow-changes", "local.lr=0.0123"]) == 0
    assert stamps("out") == before


def test_the_default_rounds_of_a_stored_sweep_with_a_budget_are_named(capsys):
    words = ["run", "-m", "problem=quadratic", "clients=3", "cohort=2", "updates=6", HERE, "seed=0,1", "out=out"]
    assert main([*words, "rounds=100"]) == 0
    for path in Path("out").rglob("manifest.json"):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"fedsim": "0.13.9"}))
    assert main(words) == 2
    assert "or --allow-changes rounds=100 to keep them" in capsys.readouterr().err


def test_a_stored_study_of_the_last_release_is_reported_and_stops_for_more_seeds(capsys):
    shutil.copytree(unpacked("0.13.0"), ".", dirs_exist_ok=True)
    before = stamps("study/complete")
    words = ["compare", "study.yaml", "out=study/complete", HERE]
    assert main(words) == 2
    assert "--allow-changes eval_every=1 to keep them" in capsys.readouterr().err
    assert main([*words, "eval_every=1"]) == 0
    assert main([*words, "eval_every=1", "seed=0,1,7"]) == 2
    assert "another program (fedsim 0.13.0 -> " in capsys.readouterr().err
    assert stamps("study/complete") == before


@pytest.mark.parametrize("command", [sweep, study])
@pytest.mark.parametrize("history", range(2))
def test_a_random_history_ends_as_a_fresh_folder(command, history):
    generator, values = random.Random(history), {}
    for step in range(6):
        choices = {"factor": [1.0, 0.5], "rate": [1.0, 0.7], "mode": ["plain", "half"], "more": ["", "# why"]}
        name = generator.choice(list(choices))
        values[name] = generator.choice(choices[name])
        program(**values)
        finished = sorted(path for path in stamps("out") if ".outdated" not in path.parts)
        if finished and generator.random() < 0.3:
            shutil.rmtree(generator.choice(finished).parent)
        seeds = generator.sample(range(4), 2)
        try:
            command(seeds)
        except fedsim.ConfigError:
            command(seeds, redo=True)
        command(range(4), out=f"fresh{step}")
        assert set(seeds) <= models("out").keys()
        assert models("out").items() <= models(f"fresh{step}").items(), (step, values)
