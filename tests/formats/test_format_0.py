"""Runs that the first release has stored are loaded and reported. Its stopped runs start again."""

from __future__ import annotations

import json
import shlex
import shutil
from pathlib import Path

import pytest
from support.releases import RELEASES, unpacked

import fedsim
from fedsim.cli.main import main
from fedsim.core.settings.config_hash import config_sha256
from fedsim.runs import load_all
from fedsim.runs.grouping.groups import as_groups

RELEASE = RELEASES / "1f05eae"
RESULTS = json.loads((RELEASE / "results.json").read_text())
"""The last numbers of each tensor in the final models, as that release has computed them."""


def last_numbers(model):
    return [number for name in sorted(model) for number in model[name].flatten()[-3:].tolist()]


@pytest.fixture(autouse=True)
def in_a_copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(unpacked(RELEASE.name), tmp_path / "runs"))


def contents(folder: str) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


def test_complete_runs_load_whole_with_todays_keys() -> None:
    runs = {run.path.name: run for run in load_all(["complete"])}
    assert len(runs) == 5
    for name, run in runs.items():
        assert last_numbers(run.model) == RESULTS[name]
        assert run.metrics["updates"].iloc[-1] == run.summary["updates"] <= len(run.events)
        assert run.clients["tasks"].sum() == len(run.events)
        assert run.manifest["config_sha256"] == config_sha256(run.config)
    assert len(runs["dfedsam"].links) > 0
    assert [runs["fedadam"].setting(key) for key in ("server.lr", "schedule.factor", "strategy.beta1")] == [
        0.1,
        0.8,
        None,
    ]
    assert runs["python_fedyogi"].setting("server.lr") == 0.1


def test_they_are_reported_and_plotted(capsys: pytest.CaptureFixture) -> None:
    assert main(["report", "complete/fedadam", "sweep/seed0", "--format", "markdown", "--out", "new"]) == 0
    assert "fedadam" in capsys.readouterr().out
    assert main(["plot", "timeline", "complete/dfedsam", "--out", "timeline.svg"]) == 0
    assert Path("timeline.svg").stat().st_size > 1000


def test_the_seeds_of_a_sweep_are_one_group_and_other_methods_are_not():
    assert [len(runs) for runs in as_groups("sweep", unfinished=False).values()] == [1]
    assert len(as_groups("complete", lambda _: None)) == 5


@pytest.mark.parametrize("name", ["fedadam", "unbiased"])
def test_a_stopped_run_is_described_and_starts_again_with_its_old_meaning(name, capsys):
    before = contents(f"stopped/{name}")
    assert "unfinished at" in fedsim.load(f"stopped/{name}").describe()
    assert main(["resume", f"stopped/{name}", "--allow-changes"]) == 2
    message = capsys.readouterr().err
    assert "overwrite" not in message
    assert main(shlex.split(message.rpartition(": fedsim ")[2])) == 0
    assert last_numbers(fedsim.load(f"stopped/{name}_again").model) == pytest.approx(RESULTS[name], abs=1e-6)
    assert contents(f"stopped/{name}") == before


@pytest.mark.parametrize("is_edited", [False, True])
def test_only_an_edited_run_counts_as_edited(is_edited):
    file = Path("complete/fedadam/config.yaml")
    if is_edited:
        file.write_text(file.read_text().replace("cohort: 3", "cohort: 4"))
    run = fedsim.load(file.parent)
    assert (run.manifest["config_sha256"] != config_sha256(run.config)) == is_edited


def test_a_new_run_starts_from_its_model():
    words = "data=digits model=logistic clients=4 cohort=2 rounds=0 initial=complete/linear/model.safetensors out=new"
    assert main(["run", *words.split()]) == 0
    assert last_numbers(fedsim.load("new").model) == RESULTS["linear"]
