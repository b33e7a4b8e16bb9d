"""Runs that a release has stored load, report, resume, stay in their sweeps, and group with new seeds."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest
import torch
from support.stored_runs import COMMANDS, PROGRAMS, SWEEP, default_settings, simulate

import fedsim
from fedsim.cli.main import main
from fedsim.configuration.stored import completed
from fedsim.runs.added_settings import changed_settings
from fedsim.runs.groups import as_groups
from fedsim.runs.identity import implied_by

RELEASES = sorted(path.parent for path in Path(__file__).parents[1].glob("releases/*/settings.json"))
NAMES = [*COMMANDS, *PROGRAMS]

CORRECTED = {"python_private"}
"""Runs whose models a later release has corrected: a round without clients gets noise."""


@pytest.fixture(params=RELEASES, ids=lambda path: path.name)
def release(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current folder is a copy of the files of a release."""
    shutil.copytree(request.param, tmp_path / "release")
    monkeypatch.chdir(tmp_path / "release")
    return request.param


def run_again(name: str, seed: int) -> fedsim.Run:
    if name in PROGRAMS:
        return simulate(name, seed=seed, out=f"new/{seed}")
    assert main(["run", *COMMANDS[name].split(), f"seed={seed}", f"out=new/{seed}"]) == 0
    return fedsim.load(f"new/{seed}")


def assert_same_results(run: fedsim.Run, expected: fedsim.Run) -> None:
    """Another processor may have computed one of the runs, so their last bits may differ."""
    torch.testing.assert_close(run.model, expected.model, rtol=1e-4, atol=1e-5)
    columns = ["client", "outcome"]
    assert run.events[columns].equals(expected.events[columns])
    assert run.totals == pytest.approx(expected.totals)
    assert run.metrics["round"].tolist() == expected.metrics["round"].tolist()


@pytest.mark.parametrize("name", NAMES)
def test_a_stopped_run_ends_as_if_uninterrupted_and_groups_with_a_new_seed(name: str, release: Path) -> None:
    stopped = f"stopped/{name}"
    if name in PROGRAMS:
        with pytest.raises(fedsim.ConfigError, match="allow-changes"):
            simulate(name, out=stopped, resume=True)
        simulate(name, out=stopped, resume=True, allow_changes=True)
    else:
        assert main(["resume", stopped, "--allow-changes"]) == 0
    assert "run resumed at" in Path(stopped, "run.log").read_text()
    resumed, uninterrupted = fedsim.load(stopped), run_again(name, 0)
    assert_same_results(resumed, uninterrupted)
    assert resumed.summary["metrics"] == pytest.approx(uninterrupted.summary["metrics"], rel=1e-3)
    if name not in CORRECTED:
        assert_same_results(resumed, fedsim.load(f"complete/{name}"))
    new_seed = run_again(name, 1)
    for old in (f"complete/{name}", stopped):
        (group,) = as_groups([old, new_seed], lambda _: None).values()
        assert sorted(run.seed for run in group) == [0, 1]


def test_all_runs_load_and_are_reported(release: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in NAMES:
        run, stopped = fedsim.load(f"complete/{name}"), fedsim.load(f"stopped/{name}")
        assert (len(run.clients), run.history["round"].iloc[-1]) == (6, 6)
        assert "stopped by rounds" in run.describe()
        assert "unfinished" in stopped.describe()
    assert main(["report", "complete"]) == 0
    assert "left out" not in capsys.readouterr().err
    assert len(as_groups("complete")) == len(NAMES)


def test_a_sweep_skips_complete_members_and_continues_stopped_ones(release: Path) -> None:
    manifest = Path("sweep/0/manifest.json").read_bytes()
    words = ["run", "-m", *SWEEP.split(), "seed=0,1,2", "out=sweep"]
    assert main(words) == 2
    assert main([*words, "--allow-changes"]) == 0
    assert sorted(path.parent.name for path in Path("sweep").glob("*/manifest.json")) == ["0", "seed1", "seed2"]
    assert Path("sweep/0/manifest.json").read_bytes() == manifest
    assert "run resumed at" in Path("sweep/seed1/run.log").read_text()
    assert [len(group) for group in as_groups("sweep").values()] == [3]
    assert main(words) == 0


@pytest.mark.parametrize("folder", RELEASES, ids=lambda path: path.name)
def test_every_setting_that_a_class_has_gained_has_an_implied_value(folder: Path) -> None:
    """A failure means that stored runs of this class no longer match new ones; see ``OLD_BEHAVIOUR``."""
    stored, present = json.loads((folder / "settings.json").read_text()), default_settings()
    unmatched = {}
    for kind, marks in (("command", {}), ("python", {"stop": None})):
        for choice in stored[kind].keys() & present[kind].keys():
            group = choice.partition("=")[0]
            old, new = {group: stored[kind][choice], **marks}, {group: present[kind][choice], **marks}
            changed = changed_settings((old, {"code_sha256": "old"}), (new, implied_by(new)))
            # A default may change: stored runs have the old value.
            unmatched[kind, choice] = [each for each in changed if re.search(r"unset|_target_", each)]
            if kind == "command":
                assert completed(old)[group].keys() >= new[group].keys()
    assert len(unmatched) > 300
    assert {choice: keys for choice, keys in unmatched.items() if keys} == {}


@pytest.mark.parametrize("folder", RELEASES, ids=lambda path: path.name)
def test_stored_files_have_no_path_of_a_machine(folder: Path) -> None:
    files = [path for path in folder.rglob("*") if path.is_file()]
    assert [path for path in files if re.search(rb"/(tmp|home|root|Users|work)/", path.read_bytes())] == []
