"""A user's file with the name of one of fedsim's choices."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.choices import CONFIG_FOLDER
from fedsim.configuration.compose import compose_run
from fedsim.problems.models import Logistic

FEDAVG = "_target_: fedsim.strategies.fedavg.FedAvg\nserver_lr: 0.5\n"
THEIRS = "_target_: mine.Thing\n"
SMALL = {"problem": "quadratic", "clients": 4, "cohort": 2}


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(name: str, text: str) -> Path:
    path = Path(name).absolute()
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def composed(words: str) -> tuple[dict, dict]:
    return compose_run(words.split(), Path.cwd())


def study(strategy: str) -> dict:
    method = {"strategy": strategy, "grid": {"local.lr": [0.03, 0.1]}}
    return {"settings": SMALL, "budget": {"rounds": 2}, "seeds": [0], "methods": {"Ours": method}}


@pytest.mark.parametrize(
    ("file", "text"),
    [
        ("heterofl.yaml", THEIRS),
        ("conf/strategy/heterofl.yml", THEIRS),
        ("heterofl.yaml", "defaults: [fedavg]\nserver_lr: 0.5\n"),
        ("heterofl.yaml", "defaults: [heterofl]\nserver_lr: 0.5\n"),
    ],
)
def test_commands_that_name_it_are_rejected(file: str, text: str, capsys: pytest.CaptureFixture[str]) -> None:
    path = write(file, text)
    write("study.yaml", repr(study("heterofl")))
    for command in ("run strategy=heterofl", "run -m strategy=fedavg,heterofl", "compare study.yaml"):
        assert main(command.split()) == 2
        (line,) = capsys.readouterr().err.splitlines()
        assert f"strategy=heterofl: is one of fedsim's choices, and also your file {path}; rename the file" in line
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("words", "file", "text"),
    [
        ("experiment=own", "own.yaml", "model: mlp\n"),
        ("experiment=own", "own.yaml", "defaults:\n  - override /server: adam\n"),
        ("strategy=own", "own.yaml", "defaults: [fedbuff]\n"),
        ("strategy=own", "own.yaml", "# @package _global_\ndefaults:\n  - /strategy/fedbuff@strategy\n"),
        ("+debug=own", "conf/debug/own.yaml", "# @package _global_\ndefaults:\n  - override /server: adam\n"),
        ("model=architectures model.models=[mlp,logistic]", "notes.txt", ""),
    ],
)
def test_so_are_files_and_lists_that_name_it(words: str, file: str, text: str) -> None:
    write(file, text)
    composed(words)
    for name in ("conf/model/mlp.yaml", "conf/server/adam.yaml", "fedbuff.yaml"):
        write(name, THEIRS)
    with pytest.raises(fedsim.ConfigError, match="rename the file"):
        composed(words)


def transformer() -> Logistic:
    return Logistic()


def test_so_is_a_function_of_that_name() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"model=transformer: .* rename yours"):
        fedsim.sweep({"model": transformer}, out="runs")


@pytest.mark.parametrize(
    ("words", "file"),
    [
        ("seed=1", "fedavg.yaml"),
        ("strategy=fedadam", "conf/server/adam.yaml"),
        ("strategy=fedspeed", "feddyn.yaml"),
        ("strategy=fedpg", "conf/problem/pca.yaml"),
        ("experiment=participation", "conf/availability/label_correlated.yaml"),
    ],
)
def test_defaults_and_presets_mean_fedsims_choice(words: str, file: str) -> None:
    expected = composed(words)
    write(file, THEIRS)
    assert composed(words) == expected


@pytest.mark.parametrize("text", [repr(study("fedadmm")), "strategy: fedadmm\n", "defaults: [fedavg]\n", None])
def test_a_study_an_experiment_or_a_copy_is_no_such_file(text: str | None) -> None:
    expected = composed("strategy=fedadmm")
    write("fedavg.yaml", "rounds: 3\n")
    write("fedadmm.yaml", text or (CONFIG_FOLDER / "strategy/fedadmm.yaml").read_text() + "# Copied\n")
    assert composed("strategy=fedadmm") == expected


def test_an_experiment_may_have_the_name_of_an_included_one(caplog: pytest.LogCaptureFixture) -> None:
    expected = composed("experiment=first")
    write("first.yaml", "clients: 7\n")
    assert composed("experiment=first") == expected
    assert "for your file, write experiment=first.yaml" in caplog.text
    assert composed("experiment=first.yaml")[0]["clients"] == 7
    write("conf/experiment/codecs.yaml", "clients: 8\n")
    assert composed("experiment=codecs")[0]["clients"] == 8


def test_a_renamed_file_keeps_its_runs() -> None:
    write("before.yaml", FEDAVG)
    fedsim.sweep(SMALL | {"rounds": 2, "strategy": ["before", "fedavg"]}, out="out/sweep", jobs=1)
    fedsim.compare(study("before"), out="out/study", jobs=1)
    for path in Path("out").rglob("manifest.json"):  # as if fedsim had since gained a choice of that name
        path.write_text(path.read_text().replace('"before"', '"heterofl"'))
    models = {path: path.stat().st_mtime_ns for path in Path("out").rglob("model.safetensors")}
    shutil.move("before.yaml", "after.yaml")
    fedsim.sweep(SMALL | {"rounds": 2, "strategy": ["after", "fedavg"]}, out="out/sweep", jobs=1)
    fedsim.compare(study("after"), out="out/study", jobs=1)
    assert len(models) == 5
    assert {path: path.stat().st_mtime_ns for path in Path("out").rglob("model.safetensors")} == models


def test_a_file_with_the_settings_of_a_planned_choice_gets_its_own_run() -> None:
    write("same.yaml", "defaults: [fedavg]\n")
    for names in (["fedavg", "scaffold"], ["fedavg", "same"]):
        runs = fedsim.sweep(SMALL | {"rounds": 1, "strategy": names}, out="out", jobs=1)
    assert [run.path.name for run in runs] == ["fedavg", "same"]
