"""Sweeps and studies in the folders of other releases."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
from support.releases import unpacked

import fedsim
from fedsim.cli.main import main
from fedsim.core import FORMAT
from fedsim.runs.grouping.stored_study import contents_of
from fedsim.runs.grouping.study_record import STUDY_RECORD, StudyRecord
from fedsim.studies.definition.base_files import with_bases

SWEEP_OF_13 = "clients=6 cohort=3 rounds=6 problem=quadratic problem.dimension=4 strategy=fedbuff seed=0,1 out=sweep"
SWEEP_OF_0 = "clients=6 cohort=3 rounds=4 problem=quadratic problem.dimension=3 strategy=fedavgm seed=0,1 out=sweep"


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def copy(release: str, name: str) -> Path:
    if (file := unpacked(release) / f"{name}.yaml").exists():
        shutil.copy(file, ".")
    return Path(shutil.copytree(unpacked(release) / name, name))


def models(folder: Path) -> dict[Path, int]:
    return {path: path.stat().st_mtime_ns for path in folder.rglob("model.safetensors")}


def bits(runs) -> list[str]:
    return sorted(run.manifest["model_sha256"] for run in runs)


@pytest.mark.parametrize("release", ["0.2.0", "0.13.0"])
def test_a_repeated_study_trains_nothing(release: str, capsys: pytest.CaptureFixture[str]) -> None:
    before = models(copy(release, "study"))
    result = fedsim.compare("study.yaml", "eval_every=1", out="study/complete", jobs=1, allow_changes=True)
    assert models(Path("study")) == before
    assert result.choices["FedAvg"].criterion.by == "late"
    assert "overwrite" not in capsys.readouterr().err
    assert json.loads(Path("study/complete", STUDY_RECORD).read_text())["format"] == FORMAT


@pytest.mark.parametrize("name", ["study", "raised"])
def test_a_stopped_study_goes_on_in_its_folders(name: str) -> None:
    copy("0.13.0", name)
    begun = list(Path(name, "stopped/final").glob("*/config.yaml"))
    fedsim.compare(f"{name}.yaml", "eval_every=1", out=f"{name}/stopped", jobs=1, allow_changes=True)
    assert bits(fedsim.load(f"{name}/stopped")) == bits(fedsim.load(f"{name}/complete"))
    assert all(path.with_name("manifest.json").exists() for path in begun)


def test_a_stopped_sweep_goes_on_and_is_not_advised_to_overwrite(capsys: pytest.CaptureFixture[str]) -> None:
    copy("0.13.0", "sweep")
    words = ["run", "-m", *SWEEP_OF_13.split(), "strategy.buffer_size=2", "eval_every=1"]
    assert main(words) == main([*words, "local.lr=0.3", "--allow-changes"]) == 2
    errors = capsys.readouterr().err
    assert "or --allow-changes" in errors
    assert "has a run with other settings" in errors
    assert "overwrite" not in errors
    assert "delete" not in errors
    assert main([*words, "--allow-changes"]) == main([*words, "out=new"]) == 0
    assert bits(fedsim.load("sweep")) == bits(fedsim.load("new"))
    assert sorted(run.path.name for run in fedsim.load("sweep")) == ["0", "seed1"]


def test_a_sweep_offers_redo_for_a_run_that_cannot_be_resumed(capsys: pytest.CaptureFixture[str]) -> None:
    before = models(copy("1f05eae", "sweep"))
    words = ["run", "-m", *SWEEP_OF_0.split(), "local.steps=3", "server.momentum=0.5"]
    assert main([*words, "eval_every=1", "--allow-changes"]) == 2
    assert "cannot be resumed by this release of fedsim; to start it again, add --redo" in capsys.readouterr().err
    assert main([*words, "--redo"]) == 0
    assert [run.manifest["fedsim"] for run in fedsim.load("sweep")] == [fedsim.__version__] * 2
    assert len(models(Path("sweep/.outdated"))) == len(before) == 1
    assert Path("sweep/.outdated/sweep_1/seed1/checkpoint").is_dir()


def test_an_unfinished_study_without_files_of_its_own_is_a_study() -> None:
    found = contents_of(unpacked("0.2.0") / "study/stopped", print)
    assert (len(found.studies), found.runs) == (1, [])


def test_the_values_of_a_chosen_file_count_as_tuned() -> None:
    content, _ = with_bases({"base": str(unpacked("0.2.0") / "study/complete/chosen.yaml")}, ())
    assert content["base"]["chosen"] == {}


@pytest.mark.parametrize(("release", "by"), [("0.2.0", "final"), ("0.13.0", "late")])
def test_a_chosen_file_gets_the_criterion_of_its_folder(release: str, by: str) -> None:
    file = unpacked(release) / "study/complete/chosen.yaml"
    assert with_bases({"base": str(file)}, ())[0]["base"]["tuning"] == {"by": by}
    assert "tuning" not in with_bases({"base": shutil.copy(file, ".")}, ())[0]["base"]


def test_a_study_names_the_earlier_release_of_its_runs_once(capsys: pytest.CaptureFixture[str]) -> None:
    copy("0.13.0", "study")
    result = fedsim.compare("study.yaml", "eval_every=1", out="study/complete", jobs=1, allow_changes=True)
    errors = capsys.readouterr().err
    assert (errors.count("other code"), errors.count("earlier release")) == (1, 0)
    assert "earlier release" in " ".join(result.report.warnings)


def test_the_record_of_a_newer_release_is_rejected() -> None:
    Path(STUDY_RECORD).write_text(json.dumps({"format": FORMAT + 1}))
    with pytest.raises(fedsim.ConfigError, match="upgrade fedsim"):
        StudyRecord.read(Path())
