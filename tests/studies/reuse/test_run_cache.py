"""A study's folder never computes again what it has, and never reports a run of files that have changed."""

from __future__ import annotations

import json
import random
import shutil
import signal
import sys
from pathlib import Path

import numpy as np
import pytest

import fedsim
from fedsim.runs import is_complete, load_all
from fedsim.runs.storage.directory import RunDirectory
from fedsim.studies import StudyResult
from fedsim.studies.running.launch import Launch
from fedsim.sweeps.one_run.members import MemberRunner

METHOD = """
import importlib
import fedsim
import cached_rate

class Ours(fedsim.Synchronous):
    def aggregate(self, fed, replies):
        late = importlib.import_module("cached_parts." + "late").FACTOR
        return fed.model + {factor} * cached_rate.RATE * late * fedsim.mean_update(replies, "samples")
"""


class Runs:
    """Makes the runs of studies in this process, and lists those that have trained."""

    def __init__(self):
        self.made = []
        self.stop_after = None

    def __call__(self, runs, folder, columns, pause=None):
        for run in runs:
            path = folder / run.name
            if not is_complete(path):
                self.made.append(path)
            forget_modules()
            observer = stop if len(self.made) == self.stop_after else None
            MemberRunner(verbose=False, pause=pause).run(run.config, run.choices, path, observer)

    def of(self, study, out="study", **options):
        """Run a study, and return how many runs it has made."""
        self.made.clear()
        self.result = fedsim.compare(study, out=out, **options)
        return len(self.made)

    @property
    def models(self):
        return {label: [run.manifest["model_sha256"] for run in runs] for label, runs in self.result.groups.items()}


def stop(sim):
    if sim.round == 1:
        signal.raise_signal(signal.SIGTERM)


def forget_modules():
    for name in [name for name in sys.modules if name.startswith("cached_")]:
        del sys.modules[name]


def examples(seed):
    x = np.random.default_rng(seed).normal(size=(60, 3)).astype("float32")
    return x, (x[:, 0] > 0).astype(int)


def write_data(path, seed):
    x, y = examples(seed)
    Path(path).parent.mkdir(exist_ok=True)
    np.savez(path, x_train=x[:40], y_train=y[:40], x_test=x[40:], y_test=y[40:])


def write_code(factor=1, rate=1, late=1, comment=""):
    Path("cached_method.py").write_text(f"# {comment}\n{METHOD.format(factor=factor)}")
    Path("cached_rate.py").write_text(f'"""{comment}"""\nRATE = {rate}  # {comment}\n')
    Path("cached_parts/late.py").write_text(f"FACTOR = {late}\n")


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(Launch, "__call__", made := Runs())
    monkeypatch.setattr(StudyResult, "write", lambda *_: None)
    Path("cached_parts").mkdir()
    Path("ours.yaml").write_text("_target_: cached_method.Ours\n")
    write_code()
    write_data("a.npz", 0)
    yield made
    forget_modules()


def study(settings=(), **more):
    shared = {"data": "npz", "data.path": "a.npz", "model": "logistic", "partition": "iid", "clients": 2, "cohort": 2}
    shared |= {"local.steps": 1, **dict(settings)}
    return {
        "settings": {key: value for key, value in shared.items() if value is not None},
        "budget": {"rounds": 2},
        "seeds": [0],
        "methods": {"Ours": {"strategy": "ours"}},
        **more,
    }


def test_comments_repeat_nothing_and_an_undone_edit_brings_its_run_back(runs, capsys):
    assert runs.of(study()) == 1
    first = runs.models
    write_code(rate=0.5)
    assert runs.of(study()) == 1
    assert runs.models != first
    assert "1 run used another version of cached_rate.py; moved to" in capsys.readouterr().err
    write_code(comment="as before")
    assert runs.of(study()) == 0
    assert runs.models == first
    assert "repeated" not in capsys.readouterr().err


def test_seeds_from_before_and_after_a_comment_are_one_version(runs):
    runs.of(study())
    write_code(comment="explained")
    assert runs.of(study(seeds=[0, 1])) == 1
    assert not [line for line in runs.result.report.warnings if "code" in line or "version" in line]


def test_a_module_that_no_statement_names_counts_too(runs):
    runs.of(study())
    write_code(late=0.5)
    assert runs.of(study()) == 1
    write_code()
    assert runs.of(study()) == 0


def test_a_package_in_another_folder_counts_too(runs, monkeypatch):
    Path("elsewhere").mkdir()
    Path("cached_rate.py").rename("elsewhere/cached_rate.py")
    monkeypatch.syspath_prepend(Path("elsewhere").resolve())
    runs.of(study())
    assert "cached_rate.py" in runs.result.groups["Ours"][0].manifest["own_code"]
    Path("elsewhere/cached_rate.py").write_text("RATE = 0.5\n")
    assert runs.of(study()) == 1


@pytest.mark.parametrize("is_stopped", [False, True])
def test_data_and_partition_at_other_paths_repeat_nothing(runs, is_stopped):
    def at(folder):
        Path(folder).mkdir()
        shutil.copy("a.npz", folder)
        Path(folder, "split.json").write_text(json.dumps({"0": list(range(20)), "1": list(range(20, 40))}))
        return study({"data.path": f"{folder}/a.npz", "partition": "file", "partition.path": f"{folder}/split.json"})

    runs.stop_after = 1 if is_stopped else None
    try:
        runs.of(at("job1"))
    except KeyboardInterrupt:
        runs.stop_after = None
    shutil.rmtree("job1")
    assert runs.of(at("job2")) == is_stopped
    assert len(load_all(["study"], unfinished=True)) == 1
    assert not Path("study/.outdated").exists()
    models = runs.models
    runs.of(at("job3"), out="new")
    assert runs.models == models


def test_data_sets_keep_their_runs_in_any_order(runs):
    data = {name: fedsim.Dataset.from_arrays(*examples(seed)) for seed, name in enumerate("ABC")}

    def with_scenarios(names):
        return study({"data": None, "data.path": None}, scenarios={name: {"data": data[name]} for name in names})

    assert [runs.of(with_scenarios(names)) for names in ("A", "BA", "AB", "C", "CBA")] == [1, 1, 0, 1, 0]
    models = runs.models
    runs.of(with_scenarios("ABC"), out="new")
    assert runs.models == models


def test_runs_of_old_files_leave_unless_they_are_in_use_or_allowed(runs):
    runs.stop_after = 3
    with pytest.raises(KeyboardInterrupt):
        runs.of(study(seeds=[1, 2, 3]))
    runs.stop_after, in_use = None, runs.made[-1]
    write_code(factor=0.5)
    plain = study(methods={"FedAvg": {}})
    runs.of(plain, allow_changes=True)
    assert not Path("study/.outdated").exists()
    directory = RunDirectory.reopen(in_use)
    try:
        runs.of(plain)
    finally:
        directory.close()
    assert sorted(run.seed for run in load_all(["study/.outdated"])) == [1, 2]
    assert in_use.exists()


def test_a_partition_that_is_replaced_during_a_study_is_named(runs, monkeypatch):
    def write_partition(size):
        Path("split.json").write_text(json.dumps({"0": list(range(size)), "1": list(range(size, 40))}))

    def launch(_, planned, folder, columns):
        runs(planned[:1], folder, columns)
        write_partition(10)
        runs(planned[1:], folder, columns)

    write_partition(20)
    monkeypatch.setattr(Launch, "__call__", launch)
    runs.of(study({"partition": "file", "partition.path": "split.json"}, methods={"A": {}, "B": {"local.lr": 0.5}}))
    assert "1 run used another version of split.json, which changed during" in "".join(runs.result.report.warnings)


@pytest.mark.parametrize("seed", range(5))
def test_any_history_ends_with_the_table_of_a_new_folder(runs, seed):
    draw = random.Random(seed)
    code, contents, seeds, path, order = {}, [0], [0], "a.npz", ["A"]
    write_data("b.npz", 100)

    def present():
        scenarios = {"A": {"data.path": path}, "B": {"data.path": "b.npz"}}
        methods = {"Ours": {"strategy": "ours", "grid": {"local.lr": [0.1, 1]}}, "FedAvg": {}}
        scenarios = {name: scenarios[name] for name in order}
        return study({"data.path": None}, seeds=seeds, scenarios=scenarios, methods=methods, tuning={"seeds": [99]})

    seen = set()
    for step in range(7):
        change = draw.choice(["factor", "rate", "late", "comment", "data", "seed", "move", "scenario"])
        if change == "data":
            contents.append(1 - contents[-1])
        elif change == "seed":
            seeds = [0, 1]
        elif change == "move":
            Path(path).unlink()
            path = f"job{step}/a.npz"
        elif change == "scenario":
            order = ["B", "A"] if order[0] == "A" else ["A", "B"]
        else:
            code[change] = 0.5 if code.get(change, 1) == 1 else 1  # every second edit undoes the first
        write_code(**code)
        write_data(path, contents[-1])
        runs.stop_after = draw.choice([None, None, 1, 2])
        try:
            made = runs.of(present())
        except KeyboardInterrupt:
            continue
        state = (*(code.get(each, 1) for each in ("factor", "rate", "late")), contents[-1], len(seeds), len(order))
        assert not (made and state in seen)
        seen.add(state)
    runs.stop_after = None
    runs.of(present())
    models, table = runs.models, runs.result.table
    runs.of(present(), out="new")
    assert runs.models == models
    assert runs.result.table.equals(table)


def test_a_sweep_redoes_edited_data_and_takes_back_the_runs_of_an_undone_edit(runs, capsys):
    def model():
        settings = study()["settings"] | {"hydra/launcher": "basic"}
        (run,) = fedsim.sweep(settings, rounds=1, out="sweep", redo=True)
        return run.manifest

    first = model()
    write_data("a.npz", 1)
    assert model()["model_sha256"] != first["model_sha256"]
    assert "1 run used another version of the data in a.npz" in capsys.readouterr().err
    write_data("a.npz", 0)
    assert model() == first  # with its wall time
