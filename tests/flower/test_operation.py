"""A federation that runs for a year: warnings before its certificates expire, and the guide's unit for systemd."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from datetime import datetime, timedelta
from pathlib import Path
from unittest.mock import Mock

import pytest
from support import grids, manual

from fedsim.cli.main import main
from fedsim.flower.launch import certificates
from fedsim.flower.programs import expiry

DEPLOY = ["deploy", "problem=quadratic", "clients=2", "cohort=2", "rounds=1", "--host=server.example.org", "--tls"]


@pytest.fixture(autouse=True)
def own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_a_further_run_and_the_server_warn(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(certificates, "VALID_DAYS", 29)
    assert main([*DEPLOY, "out=first"]) == main(DEPLOY) == 0
    assert "superlink.pem: expires on" in caplog.text
    grid = grids.TestGrid({"loader": "", **tomllib.loads(Path("deployment/run.toml").read_text())}, grids.Ticks())
    for node in range(2):
        grid.add(1000 + node, 0.1, partition_id=node, num_partitions=2)
    grids.deployed(grid)
    assert "superlink.pem: expires on" in Path("first/run.log").read_text()


def test_a_running_program_warns_on_each_day_of_the_last_month(monkeypatch: pytest.MonkeyPatch) -> None:
    files = certificates.issue_server(Path(), [])
    timer, logger, passed = Mock(), Mock(), timedelta()
    monkeypatch.setattr(sys, "argv", ["flower-supernode", f"--root-certificates={files.authority}"])
    monkeypatch.setattr(expiry.threading, "Timer", timer)
    monkeypatch.setattr(expiry, "logger", logger)
    monkeypatch.setattr(expiry, "datetime", Mock(now=lambda zone: datetime.now(zone) + passed))
    expiry.watch_certificate("--root-certificates")
    for _ in range(365):
        seconds, function, arguments = timer.call_args.args
        passed += timedelta(seconds=seconds)
        function(*arguments)
    assert [each.args[1].split()[1] for each in logger.warning.call_args_list] == ["expires"] * 30 + ["expired"]


def unit() -> str:
    return next(block.text for block in manual.blocks("docs/how-to/deploy.md") if block.file == "supernode.service")


def test_the_unit_has_the_printed_command_and_variables(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(DEPLOY) == 0
    variables, words = re.findall(r"export (.*)\nfedsim (supernode .*)", capsys.readouterr().out)[0]
    text = unit().replace("\\\n", "")
    assert shlex.split(re.findall("ExecStart=(.*)", text)[0])[1:] == shlex.split(words)
    assert all(each in text for each in variables.replace('"$PWD"', "/srv/fedsim").split())


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
def test_systemd_accepts_the_unit() -> None:
    Path("supernode.service").write_text(unit().replace("/srv/fedsim/venv", sys.prefix))
    result = subprocess.run(["systemd-analyze", "verify", "./supernode.service"], capture_output=True, text=True)
    assert result.returncode == 0
    assert "supernode.service" not in result.stderr  # an unknown key is only a warning
