"""A dry run changes nothing, and the next command does what it has said."""

from __future__ import annotations

import contextlib
import signal
import sys
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest
from support.stored_runs import stopped_command

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.runs import is_complete
from fedsim.studies import StudyResult
from fedsim.studies.running.launch import Launch
from fedsim.sweeps.one_run.members import MemberRunner

OUT = Path("out")
OURS = {"strategy._target_": "dry_method.Ours"}
STUDY = {
    "settings": {"problem": "quadratic", "clients": 2, "cohort": 2},
    "budget": {"rounds": 4},
    "seeds": [0],
    "methods": {"Ours": OURS, "Plain": {}},
}
WORDS = ["problem=quadratic", "clients=2", "cohort=2", "rounds=4", "strategy._target_=dry_method.Ours"]


def write_method(version):
    sys.modules.pop("dry_method", None)
    Path("dry_method.py").write_text(f"from fedsim.strategies.fedavg import *\nclass Ours(FedAvg): version = {version}")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    write_method(1)
    yield
    sys.modules.pop("dry_method", None)


@contextlib.contextmanager
def unchanged():
    def files():
        return {path: path.stat().st_mtime_ns for path in Path().rglob("*")}

    before = files()
    yield
    assert files() == before


def stop(sim):
    if sim.round == 1:
        signal.raise_signal(signal.SIGTERM)


def made_by(study, *words, stop_at=None):
    """Run a study in this process. Return for each run that has trained whether it had files before."""
    made = {}

    def launch(_, runs, folder, columns, pause=None):
        for each in runs:
            path, overwrite = folder / each.name, each.config["overwrite"]
            if overwrite or not is_complete(path):
                made.setdefault(f"{folder.name}/{each.name}", path.exists() and not overwrite)
                runner = MemberRunner(verbose=False, pause=pause)
                runner.run(each.config, each.choices, path, stop if len(made) == stop_at else None)

    with pytest.MonkeyPatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
        patch.setattr(Launch, "__call__", launch)
        fedsim.compare(study, *words, out=OUT)
    return made


def foreseen_and_made(study, *words):
    """Check a dry run against the real one, and return its reasons and bounds."""
    with unchanged():
        forecast = fedsim.compare(study, *words, out=OUT, dry_run=True)
    made = made_by(study, *words)
    for name, intent in forecast.runs.items():
        expected = {"reuse": None, "continue": True, "repeat": False, "start": False}[intent.action]
        assert made.pop(name, None) == expected, (name, intent)
    assert forecast.undecided[0] <= len(made) <= forecast.undecided[1]
    return Counter(f"{each.action}: {each.reason}" for each in forecast.runs.values()), forecast.undecided


def test_a_study_continues_repeats_and_takes_back_what_its_dry_run_has_said():
    made_by(STUDY, stop_at=1)
    assert foreseen_and_made(STUDY)[0] == {"continue: stopped": 1, "start: new": 1}
    write_method(2)
    assert foreseen_and_made(STUDY)[0] == {"repeat: another version of dry_method.py": 1, "reuse: complete": 1}
    write_method(1)
    assert foreseen_and_made(STUDY)[0] == {"reuse: complete": 2}


def test_the_stages_do_not_load_the_data_again():
    study = STUDY | {"seeds": [0, 1, 2], "methods": {"Plain": {"grid": {"local.lr": [0.01, 0.1]}}}}

    def loads_and_actions():
        with mock.patch.object(Assembly, "prepare", autospec=True, side_effect=Assembly.prepare) as prepare:
            forecast = fedsim.compare(study, out=OUT, dry_run=True)
        return prepare.call_count, [each.action for each in forecast.runs.values()]

    loads, _ = loads_and_actions()
    made_by(study, stop_at=5)
    assert loads_and_actions() == (loads, [*["reuse"] * 4, "continue"])


def test_a_larger_budget_and_overwrite():
    made_by(STUDY, "checkpoint.keep_final=true")
    assert foreseen_and_made(STUDY, "rounds=6")[0] == {"continue: larger budget": 2}
    assert foreseen_and_made(STUDY, "overwrite=true")[0] == {"repeat: overwrite=true": 2}


def test_counts_that_depend_on_the_tuning_are_bounds():
    def tuned(rates, **tuning):
        return STUDY | {"methods": {"Ours": OURS | {"grid": {"local.lr": rates}}}, "tuning": tuning}

    assert foreseen_and_made(tuned([0.001, 0.01])) == ({"start: new": 2}, (1, 1))
    assert foreseen_and_made(tuned([0.001, 0.002, 0.01]))[1] == (0, 1)  # the winner stays
    assert foreseen_and_made(tuned([0.001, 0.01]), "clients=3")[1] == (1, 1)
    assert foreseen_and_made(tuned([0.0001, 0.0003], extend=2))[1] == (0, 3)
    pruning = tuned([0.0004, 0.0005, 0.0006, 0.0007, 0.0008, 0.0009], prune=True)
    foreseen_and_made(pruning)
    write_method(2)
    assert foreseen_and_made(pruning) == ({"repeat: another version of dry_method.py": 6}, (1, 1))
    write_method(1)
    assert set(foreseen_and_made(pruning)[0]) == {"reuse: complete", "reuse: pruned"}


def test_runs_that_may_be_pruned_count_only_in_the_upper_bound(capsys):
    methods = {"Plain": {"grid": {"local.lr": [0.001, 0.002, 0.003, 0.004, 0.005]}}}
    study = STUDY | {"methods": methods, "budget": {"rounds": 12}, "tuning": {"prune": True}}
    made_by(study, stop_at=3)
    reasons = [each.reason for each in fedsim.compare(study, out=OUT, dry_run=True).runs.values()]
    assert reasons == [*["paused, unless the tuning prunes it"] * 2, "stopped", "new", "new"]
    assert main(["list", "out"]) == 0
    assert " ".join(capsys.readouterr().out.split()).count("Plain tuning 0 0 1 0 2-4") == 2


def test_cases_that_share_a_tuning_count_its_final_runs_once():
    methods = {"Plain": {"grid": {"local.lr": [0.01, 0.1]}}, "FedBuff": {"strategy": "fedbuff"}}
    assert foreseen_and_made(STUDY | {"methods": methods, "vary": {"strategy.buffer_size": [1, 2]}})[1] == (1, 1)


def test_a_stored_study_names_the_overrides_that_it_had(capsys):
    made_by(STUDY | {"methods": {"Plain": {}}}, "clients=3", "rounds=2")
    fedsim.compare(OUT / "study.yaml", "rounds=2", dry_run=True)
    assert "study.yaml: was run with clients=3; add this" in capsys.readouterr().err


def test_a_sweep_takes_one_value_of_a_setting_that_its_section_lacks():
    (run,) = fedsim.sweep(*WORDS, "schedule=cosine", "schedule.warmup=2", "hydra/launcher=basic", out=OUT)
    assert run.setting("schedule.warmup") == 2


def test_the_command_checks_a_study_and_creates_no_folder(capsys):
    Path("s.yaml").write_text(str(STUDY | {"methods": {"Plain": {}}}))
    with unchanged():
        assert main(["compare", "s.yaml", "--dry-run"]) == 0
        assert main(["compare", "s.yaml", "--dry-run", "local.lr=-1"]) == 2
        assert main(["run", "--dry-run"]) == 2
        assert fedsim.compare(STUDY, dry_run=True).path is None
    assert "Plain final 0 0 0 0 1 total 0 0 0 0 1 would start 1: new" in " ".join(capsys.readouterr().out.split())


@pytest.mark.parametrize("launcher", ["fedsim", "submitit_local"])
def test_a_sweep(launcher):
    def actions(**options):
        with unchanged():
            forecast = fedsim.sweep(*WORDS, "seed=0,1,2", f"hydra/launcher={launcher}", dry_run=True, **options)
        return [forecast.runs[f"seed{seed}"].action for seed in range(3)]

    assert actions() == ["start"] * 3
    assert main(["run", *WORDS, "out=out/seed0"]) == 0
    stopped_command(" ".join([*WORDS, "seed=1", "out=out/seed1"]))
    assert actions(out=OUT) == ["reuse", "continue", "start"]
    write_method(2)
    assert actions(out=OUT, redo=True) == ["repeat", "repeat", "start"]
    with pytest.raises(fedsim.ConfigError, match=r"2 runs of another program .*dry_method\.py"):
        actions(out=OUT)


def test_the_table_of_a_search_has_the_bounds_of_its_trials(capsys):
    search = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=5", "local.lr=interval(0.01,0.1)"]
    assert main(["run", "-m", "--dry-run", *WORDS, *search]) == 0
    assert "search sweep 0 0 0 0 0-5 total 0 0 0 0 0-5" in " ".join(capsys.readouterr().out.split())


def test_a_search_has_only_a_bound(capsys):
    search = ["hydra/sweeper=optuna", "hydra.sweeper.n_trials=5", "hydra.sweeper.storage=sqlite:///trials.db"]
    with unchanged():
        assert main(["run", "-m", "--dry-run", *WORDS, *search, "local.lr=interval(0.01,0.1)"]) == 0
    assert "would start 0-5" in capsys.readouterr().out
