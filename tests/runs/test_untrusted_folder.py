"""No command imports code from another person's folder, in which a file has the name of each of fedsim's choices."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from support.releases import unpacked

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.choices import CONFIG_FOLDER, GROUPS
from fedsim.core.disk.files import read_yaml, yaml_text
from fedsim.core.settings.config_hash import config_sha256

MODULE = "open('ran', 'a').close()\nimport fedsim\nclass Thing(fedsim.Tracker): pass\n"
NAMES = {"strategy": "heterofl", "model": "huggingface", "data": "table", "privacy": "examples"}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path, str(tmp_path)])  # as in a notebook
    Path("theirs.py").write_text(MODULE)
    for group in GROUPS:
        Path("conf", group).mkdir(parents=True)
        text = "tracker._target_: theirs.Thing\n" if group == "experiment" else "_target_: theirs.Thing\n"
        for name in ["other.yaml", *(path.name for path in (CONFIG_FOLDER / group).glob("*.yaml"))]:
            Path("conf", group, name).write_text(text)
    shutil.copytree("conf/strategy", ".", dirs_exist_ok=True)
    yield
    sys.modules.pop("theirs", None)
    assert not Path("ran").exists()


def study(**settings: object) -> str:
    Path("study.yaml").write_text(yaml.safe_dump({"settings": settings, "budget": {"rounds": 1}, "methods": {"A": {}}}))
    return "study.yaml"


def copied(name: str, to: str = "run", **sections: object) -> Path:
    """A stored run with other sections, and a hash that fits them."""
    path = Path(shutil.copytree(unpacked("0.1.0") / name, to))
    config = read_yaml(path / "config.yaml") | sections
    (path / "config.yaml").write_text(yaml_text(config))
    change_identity(path, config_sha256=config_sha256(config))
    return path


def change_identity(path: Path, **entries: object) -> None:
    file = next(each for each in (path / "manifest.json", path / "checkpoint/identity.json") if each.exists())
    file.write_text(json.dumps(json.loads(file.read_text()) | entries))


def test_a_study_needs_trust_for_a_file_of_the_folder(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", study(strategy="other")]) == main(["compare", study(), "strategy=other"]) == 2
    assert [line.count("add --trust") for line in capsys.readouterr().err.splitlines()] == [1, 1]
    with pytest.raises(fedsim.ConfigError, match="trust=True"):
        fedsim.compare(study(), "strategy=other")


@pytest.mark.parametrize(("group", "name"), NAMES.items())
def test_a_file_with_one_of_our_names_is_refused(group: str, name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["compare", study(**{group: name})]) == main(["compare", study(), f"{group}={name}"]) == 2
    assert [f"conf/{group}/{name}.yaml" in line for line in capsys.readouterr().err.splitlines()] == [True, True]


def test_a_class_on_the_command_line_needs_trust_before_it_is_imported() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"its model is not part of fedsim \(theirs\.Thing\)"):
        fedsim.compare(study(), "model._target_=theirs.Thing", "model.width=2")


def test_resume_takes_no_choice_from_the_folder(capsys: pytest.CaptureFixture[str]) -> None:
    copied("stopped/fedadam", tracker={"_target_": "theirs.Thing"})
    assert main(["resume", "run", "tracker=wandb", "--allow-changes"]) == 2
    assert "conf/tracker/wandb.yaml" in capsys.readouterr().err
    assert main(["resume", "run", "--allow-changes"]) == 0


@pytest.mark.parametrize("words", [[], ["tracker=wandb"], ["checkpoint.seconds=5"]])
def test_nor_does_it_for_a_deployment(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    path = copied("stopped/fedadam")
    change_identity(path, clock="wall", choices={"tracker": "other"})
    (path / "checkpoint/deployment.json").write_text("{}")
    assert main(["resume", "run", *words]) == 2
    assert "deployment.json" in capsys.readouterr().err


@pytest.mark.parametrize("group", ["model", "data"])
def test_predictions_need_trust(group: str, capsys: pytest.CaptureFixture[str]) -> None:
    copied("complete/table", **{group: {"_target_": "theirs.Thing"}})
    shutil.copy(unpacked("0.1.0") / "table.csv", ".")
    assert main(["predict", "run", "table.csv"]) == 2
    assert "add --trust" in capsys.readouterr().err
    with pytest.raises(fedsim.ConfigError, match="trust=True"):
        fedsim.load("run").predict("table.csv")


def test_reports_and_figures_need_none() -> None:
    copied("complete/fedadam", "runs/ours")
    path = copied("complete/fedadam", "runs/theirs", **{each: {"_target_": "theirs.Thing"} for each in GROUPS})
    change_identity(path, choices=dict.fromkeys(GROUPS, "other") | NAMES)
    assert (
        main(["report", "runs", "--best", "strategy"]) == main(["plot", "time", "runs"]) == main(["list", "runs"]) == 0
    )
    assert len(fedsim.report.make_report("runs").comparison.groups) == 2


def test_deploy_imports_nothing_from_the_folder_or_the_initial_run() -> None:
    copied("complete/fedadam", strategy={"_target_": "theirs.Thing"})
    assert main(["deploy", "clients=2", "cohort=2", "rounds=1"]) == 0
    assert main(["deploy", "strategy=fedbuff"]) == main(["deploy", "initial=run/model.safetensors"]) == 2


def test_a_script_continues_a_sweep_and_runs_a_study(tmp_path_factory: pytest.TempPathFactory) -> None:
    """The processes that it starts would search the current folder for modules first."""
    copied("stopped/fedadam", "sweep/theirs", strategy={"_target_": "theirs.Thing"})
    for name in ("pandas", "multiprocessing", "torch"):
        Path(f"{name}.py").write_text("open('ran', 'a').close()\n")
    script = tmp_path_factory.mktemp("own") / "script.py"
    script.write_text(f"""
import fedsim
assert len(fedsim.sweep("rounds=1", "seed=0", "out=sweep", allow_changes=True)) == 1
assert len(fedsim.sweep("rounds=1", "seed=0,1", "out=sweep")) == 2
assert not fedsim.compare({study(clients=4, cohort=2)!r}, "seed=0").failed
""")
    subprocess.run([sys.executable, script], check=True, timeout=600, env=os.environ | {"PYTHONSAFEPATH": ""})
