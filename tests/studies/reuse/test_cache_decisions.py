"""Which stored runs a study keeps, sets aside and brings back. The runs are only a configuration and a manifest."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import numpy as np
import pytest
import yaml

import fedsim.studies.reuse.run_cache
from fedsim.core.settings.config_hash import config_sha256
from fedsim.runs.loading import MARKER
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan
from fedsim.studies.reuse.run_cache import RunCache
from fedsim.sweeps.one_run.folder_program import FolderProgram

FOLDER = Path("study")


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fedsim.studies.reuse.run_cache.Index, "write", lambda _: None)
    write("a")


def write(place, data=0, split=2):
    Path(place).mkdir(exist_ok=True)
    x, y = np.arange(12.0).reshape(6, 2) ** (1 + data), np.arange(6) % 2
    np.savez(f"{place}/data.npz", x_train=x, y_train=y, x_test=x, y_test=y)
    Path(place, "split.json").write_text(json.dumps([list(range(split)), list(range(split, 6))]))


def plan_at(place, rerun=False):
    settings = {"data": "npz", "data.path": f"{place}/data.npz", "model": "logistic", "clients": 2, "cohort": 2}
    settings |= {"partition": "file", "partition.path": f"{place}/split.json", "problem.validation": 0}
    content = {"settings": settings, "budget": {"rounds": 1}, "seeds": [0, 1], "methods": {"FedAvg": {}}}
    return Plan(read_study(content, {}), [], False, rerun)


def made_by(plan, allow_changes=False):
    """Do what the final stage does, and return the names of the runs that it would have to train."""
    cache = RunCache(plan, FolderProgram(FOLDER, allow_changes, redo=False))
    cache.update()
    runs, made = plan.runs(plan.methods[0], {}, plan.study.seeds), []
    for run, path in zip(runs, cache.folders_for(runs, FOLDER / "final"), strict=True):
        assert (path in cache.kept) == allow_changes
        if not path.exists():
            identity = cache.inputs.of(run.config, run.choices)
            path.mkdir(parents=True)
            (path / MARKER).touch()
            (path / "config.yaml").write_text(yaml.safe_dump(run.config))
            own = {"config_sha256": config_sha256(run.config), "model_sha256": "0"}
            (path / "manifest.json").write_text(json.dumps(identity | own))
            made.append(path.name)
    return made


def stored(stage="final"):
    return sorted(path.name for path in FOLDER.glob(f"{stage}/*"))


@pytest.mark.parametrize(("edit", "name"), [({"data": 1}, "the data in a/data.npz"), ({"split": 3}, "a/split.json")])
def test_an_edited_input_sets_its_runs_aside_until_it_is_restored(edit, name, capsys):
    plan = plan_at("a")
    first = made_by(plan)
    write("a", **edit)
    assert (len(first), made_by(plan, allow_changes=True)) == (2, [])
    capsys.readouterr()
    RunCache(plan, FolderProgram(FOLDER, False, False)).update()
    assert f"2 runs used another version of {name}; moved to study/.outdated; up to 2" in capsys.readouterr().err
    second = made_by(plan)
    assert (stored(), stored(".outdated/*")) == (second, first)
    write("a")
    assert made_by(plan) == []
    assert (stored(), stored(".outdated/*")) == (first, second)
    assert capsys.readouterr().err.endswith("; 2 runs of the present files came back from .outdated\n")


def test_the_same_content_at_another_place_has_the_same_runs():
    first = made_by(plan_at("a"))
    Path("a").rename("b")
    plan = plan_at("b")
    assert made_by(plan) == []
    shutil.rmtree(FOLDER)
    assert made_by(plan) == first


@pytest.mark.parametrize("edit", [{"data": 1}, {"split": 3}])
def test_other_content_at_another_place_replaces_only_files_that_are_gone(edit):
    first = made_by(plan_at("a"))
    write("b", **edit)
    plan = plan_at("b")
    second = made_by(plan)
    assert len(second) == 2
    assert stored() == sorted(first + second)
    shutil.rmtree("a")
    assert made_by(plan) == []
    assert (stored(), stored(".outdated/*")) == (second, first)
