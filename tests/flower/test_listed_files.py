"""Flower's bundle has only files whose names were printed, at the start and in a resume."""

from __future__ import annotations

import io
import json
import re
import sys
import tomllib
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from flwr.cli.build import build_fab_from_disk

from fedsim.cli.main import main
from fedsim.core.errors import SimulationError
from fedsim.core.messages.repeats import shown_texts
from fedsim.flower.launch.app_files import NAMED_CODE
from fedsim.flower.launch.local import LocalDeployment
from fedsim.flower.messages import DeploymentConfig
from fedsim.flower.server_app import deploy
from fedsim.runs.loading import DEPLOYMENT_FILE

DEPLOY = "deploy problem=least_squares clients=2 cohort=2 deployment.wait_seconds=0 out=out"


@pytest.fixture
def sent(tmp_path, monkeypatch, capsys):
    """Return a function that runs a command without any node, and gives the bundled and the printed files."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    shown_texts().clear()
    bundles = []

    def submit(words):
        bundles.append(set(zipfile.ZipFile(io.BytesIO(build_fab_from_disk(Path(words[2])))).namelist()))
        deploy(SimpleNamespace(get_nodes=list), DeploymentConfig.parse(tomllib.loads(Path(words[5]).read_text())))

    def run(command):
        status, printed = main(command.split()), capsys.readouterr().out
        if status == 0:
            with pytest.raises(SimulationError, match="no node has connected"):
                submit(re.search("^flwr run .*", printed, re.M)[0].split())
        lists = "".join(re.findall("^# The nodes .*", printed, re.M))
        return bundles.pop() - {".info/CONTENT", "pyproject.toml"}, set(re.findall(r"\S+\.(?:py|yaml)\b", lists))

    monkeypatch.setattr(LocalDeployment, "start", lambda *_: None)
    monkeypatch.setattr(LocalDeployment, "run", lambda _, command, *more, **named: submit(command.words))
    monkeypatch.setattr("fedsim.cli.resume.is_listening", lambda _: True)
    Path("app").mkdir()
    for name in "a.py", "b.py", "secrets.yaml":
        Path("app", name).touch()
    Path("app/pyproject.toml").write_text('[tool.flwr.app]\nfab-include = ["*.py", "*.yaml"]')
    Path(".gitignore").write_text("secrets.yaml\nlogin*.py\n")
    return run


@pytest.mark.parametrize("flags", ["--local 2", ""])
def test_a_resume_sends_new_files_only_if_allowed(sent, flags, caplog):
    first = {"a.py", "b.py"}
    assert sent(f"{DEPLOY} --app app {flags}") == (first, first)
    Path("app/new.py").touch()
    assert sent("resume out") == (first, set())
    assert "new.py: new since the start, and not sent" in caplog.text
    assert sent("resume out --allow-changes") == ({*first, "new.py"}, {"new.py"})
    Path(".gitignore").write_text("b.py")
    assert sent("resume out") == ({"a.py", "new.py"}, set())
    assert "b.py: deleted or excluded" in caplog.text


def test_a_longer_list_gets_no_signature_by_trust(sent, capsys):
    first, _ = sent(f"{DEPLOY} --app app")
    file = Path("out", DEPLOYMENT_FILE)
    file.write_text(json.dumps(json.loads(file.read_text()) | {"signature": "of another user"}))
    Path("app/new.py").touch()
    assert sent("resume out --trust --allow-changes") == ({*first, "new.py"}, {"new.py"})
    assert sent("resume out --trust") == ({*first, "new.py"}, set())
    assert main(["resume", "out"]) == 2
    assert "was deployed by another user" in capsys.readouterr().err


def test_a_long_list_is_whole_and_links_stay_behind(sent):
    for number in range(200):
        Path(f"app/a_module_with_the_number_{number}.py").touch()
    Path("app/linked.yaml").symlink_to("secrets.yaml")
    Path("link").symlink_to("app")
    bundled, printed = sent(f"{DEPLOY} --app link")
    assert bundled == printed == {path.name for path in Path("app").glob("*.py")}


@pytest.mark.parametrize("app", ["app", "./app/", "link", "{}/app"])
def test_a_folder_apart_sends_only_named_modules_and_their_imports(sent, app, tmp_path):
    Path("app/pyproject.toml").unlink()
    Path("link").symlink_to("app")
    Path("app/sites").mkdir()
    for name in "patients.json", "keys.yml", "login.toml", "notes.md", "sites/export.py", "sites/0.json":
        Path("app", name).touch()
    assert sent(f"{DEPLOY} --app {app.format(tmp_path)}") == (set(), set())
    Path("app/apart_rule.py").write_text("from fedsim import LocalSGD\ndef unused():\n    import a\n")
    bundled, printed = sent(
        f"{DEPLOY}2 local._target_=apart_rule.LocalSGD --folder second --app {app.format(tmp_path)}"
    )
    del sys.modules["apart_rule"]
    assert bundled == printed == {"apart_rule.py", "a.py"}


@pytest.mark.parametrize(("flags", "place"), [("", f"{NAMED_CODE}/"), ("--app .", "")])
def test_ignored_modules_stay_behind_although_named_code_imports_them(sent, flags, place, caplog):
    Path("listed_rule.py").write_text("from fedsim import LocalSGD\ndef unused():\n    import login, login2, alias\n")
    Path("login.py").touch()
    Path("alias.py").symlink_to("login.py")
    Path("login2.py").symlink_to("app/a.py")
    bundled, _ = sent(f"{DEPLOY} local._target_=listed_rule.LocalSGD {flags}")
    del sys.modules["listed_rule"]
    assert bundled - {"app/a.py", "app/b.py"} == {f"{place}listed_rule.py"}
    assert caplog.text.count("so each machine needs its own copy") == 3
