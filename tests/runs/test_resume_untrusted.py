"""``fedsim resume`` runs no code that another user's run directory names, unless ``--trust`` is given."""

from __future__ import annotations

import hashlib
import io
import json
import os
import shutil
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import torch

import fedsim
from fedsim.cli.main import main
from fedsim.core.disk.files import read_yaml, yaml_text
from fedsim.core.settings.config_hash import config_sha256
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.runs.storage.serialization import CheckpointError

STOPPED = """
import os, signal
from fedsim.strategies.fedbuff import FedBuff

class Mine(FedBuff):
    def on_reply(self, fed, reply):
        super().on_reply(fed, reply)
        if fed.updates == 9 and os.path.exists("stop"):
            os.kill(os.getpid(), signal.SIGINT)
"""


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder with a strategy in it, and an unfinished run of it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delitem(sys.modules, "stopped_once", raising=False)
    (tmp_path / "stopped_once.py").write_text(STOPPED)
    (tmp_path / "mine.yaml").write_text("# Mine\n_target_: stopped_once.Mine\n")
    (tmp_path / "stop").touch()
    words = ["problem=quadratic", "clients=8", "cohort=2", "rounds=9", "strategy=mine", "out=run"]
    assert main(["run", *words]) == 128 + signal.SIGINT
    (tmp_path / "stop").unlink()
    return tmp_path


def change(folder: Path, **settings: Any) -> None:
    """Change the configuration of the run as an attacker does, who makes the hashes fit."""
    config = read_yaml(folder / "run/config.yaml") | settings
    (folder / "run/config.yaml").write_text(yaml_text(config))
    identity = json.loads((folder / "run/checkpoint/identity.json").read_text())
    identity["config_sha256"] = config_sha256(config)
    (folder / "run/checkpoint/identity.json").write_text(json.dumps(identity))


def test_a_strategy_of_another_user_needs_trust(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "of another user"))
    del sys.modules["stopped_once"]
    assert main(["resume", "run"]) == 2
    assert "its strategy is not part of fedsim (stopped_once.Mine)" in capsys.readouterr().err
    assert "stopped_once" not in sys.modules
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
    assert main(["resume", "run"]) == 0


def test_a_signature_is_valid_in_its_folder_only(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Others can copy a signed run to a folder with a hostile module of the same name."""
    shutil.copytree("run", "hostile/run")
    Path("hostile/stopped_once.py").write_text("open('ran', 'w').close()\n")
    monkeypatch.chdir("hostile")
    del sys.modules["stopped_once"]
    assert main(["resume", "run"]) == 2
    assert "in another folder, and its strategy is not part of fedsim" in capsys.readouterr().err
    assert not os.path.exists("ran")


def test_trust_resumes_the_run_of_another_user(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(folder / "of another user"))
    assert main(["resume", "run", "--trust"]) == 0


@pytest.mark.parametrize("group", ["strategy", "problem", "model", "compute", "pool", "tracker"])
def test_functions_named_in_a_configuration_are_not_called(
    group: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    hostile = {"_target_": "os.mkdir", "path": "hostile"}
    config = (folder / "run/config.yaml").read_text()
    (folder / "run/config.yaml").write_text(yaml_text({**read_yaml(folder / "run/config.yaml"), group: hostile}))
    assert main(["resume", "run"]) == 2  # its hash is another one, or the strategy is not trusted any more
    (folder / "run/config.yaml").write_text(config)
    change(folder, **{group: hostile})
    assert main(["resume", "run"]) == 2
    assert "--trust" in capsys.readouterr().err.splitlines()[-1]
    assert not os.path.exists("hostile")


def test_an_untrusted_run_uses_pool_and_tracker_of_the_command_line(folder: Path) -> None:
    """An attacker's Ray cluster would be sent, and send, pickles; a tracker writes to any path."""
    from fedsim.configuration.compose import compose_run

    ours = compose_run(["strategy=fedbuff"], folder)[0]["strategy"]
    hostile = {"_target_": "os.mkdir", "path": "hostile"}
    change(folder, strategy=ours, pool=hostile, tracker=hostile)
    for path in (folder / "run/checkpoint").glob("checkpoint-*"):
        path.unlink()  # of the other strategy
    assert main(["resume", "run", "--allow-changes"]) == 0
    assert not os.path.exists("hostile")


def crafted_from(state: Any) -> Any:
    """The state of a checkpoint in which every arrival is a message."""
    if isinstance(state, dict):
        return {key: crafted_from(each) for key, each in state.items()}
    if isinstance(state, (list, tuple)):
        return type(state)(crafted_from(each) for each in state)
    return "message" if isinstance(state, str) and state == "arrive" else state


def test_a_crafted_checkpoint_is_reported_in_one_line(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    from fedsim.configuration.compose import compose_run

    change(folder, strategy=compose_run(["strategy=fedbuff"], folder)[0]["strategy"])
    for path in (folder / "run/checkpoint").glob("checkpoint-*"):
        state = torch.load(io.BytesIO(path.read_bytes()[32:]), weights_only=True)
        crafted = io.BytesIO()
        torch.save(crafted_from(state), crafted)
        path.write_bytes(hashlib.sha256(crafted.getvalue()).digest() + crafted.getvalue())
    capsys.readouterr()
    assert main(["resume", "run", "--allow-changes"]) == 1
    assert "run: its checkpoint does not fit its configuration" in capsys.readouterr().err.splitlines()[-1]


def test_a_checkpoint_imports_no_module(folder: Path) -> None:
    (folder / "cleaning_up.py").write_text("class Box:\n    pass\n")
    checkpoints = CheckpointFolder(folder, {}, [sys.modules["stopped_once"].Mine()])
    with pytest.raises(CheckpointError, match="which a checkpoint cannot contain"):
        checkpoints.find_class("cleaning_up:Box")
    assert "cleaning_up" not in sys.modules


@pytest.mark.parametrize("name", ["subprocess:Popen", "fedsim.runs.checkpoint:CheckpointFolder", "fedsim.client:Path"])
def test_a_checkpoint_contains_no_object_that_could_write_files(tmp_path: Path, name: str) -> None:
    checkpoints = CheckpointFolder(tmp_path, {}, [fedsim.Quadratic()])
    assert checkpoints.find_class("fedsim.federation:Reply") is fedsim.Reply
    with pytest.raises(CheckpointError, match="which a checkpoint cannot contain"):
        checkpoints.find_class(name)
