"""In each way to start a run, an early and a late warning are once on the terminal and once in ``run.log``."""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import sys
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.app_grid import AppGrid, descending
from support.grids import SMALL, deployed, grid_of

from fedsim.cli.main import main
from fedsim.configuration.command_line import compose_command
from fedsim.core.errors import warn_once
from fedsim.core.messages.repeats import run_warnings
from fedsim.flower.launch import local
from fedsim.flower.messages import DeploymentSettings
from fedsim.flower.server.attendance import Attendance
from fedsim.sweeps.on_ray.cluster import ClusterRuns
from fedsim.sweeps.on_ray.cluster_run import ClusterRun
from fedsim.sweeps.one_run.index import Index
from fedsim.sweeps.one_run.inputs import Inputs
from fedsim.sweeps.one_run.members import MemberRunner

CODE = """import os
from fedsim.core.errors import warn_once
from fedsim.strategies.fedavg import FedAvg
class Wary(FedAvg):
    def check_federation(self, fed):
        warn_once("an early doubt")
    def aggregate(self, fed, replies):
        assert not os.path.exists("broken")
        warn_once("a late doubt")
        return super().aggregate(fed, replies)
"""
WORDS = [*SMALL, "strategy._target_=wary.Wary"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("wary.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("wary", None)


def run(out):
    assert main(["run", *WORDS, f"out={out}"]) == 0


def resume(out):
    Path("broken").touch()
    with pytest.raises(AssertionError), contextlib.redirect_stderr(io.StringIO()):
        run(out)
    Path("broken").unlink()
    assert main(["resume", str(out), "pool=inline", "pool=inline"]) == 0
    assert "pool is given twice" in (out / "run.log").read_text()


def member(out):
    assert main(["run", "-m", *WORDS, f"out={out}"]) == 0


def node(out):
    out.mkdir()
    one, index = ClusterRun(out / "run", *compose_command(WORDS, "")), Index(out, [])
    index.add("run", one.config, one.choices, "waiting")
    ClusterRuns(MemberRunner(verbose=False), index, Inputs(), None, restarts=True).run([one])
    assert (one.path / "manifest.json").exists()


def deploy(out):
    deployed(grid_of(out, WORDS[-1]))


def as_strategy(out):
    AppGrid(descending()).serve(import_module("wary").Wary(), fraction_evaluate=0, out=out)


def check_two_cells(start, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    shell = SimpleNamespace()
    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: shell))
    for cell in (1, 2):
        shell.execution_count = cell
        start(tmp_path / f"cell{cell}")
        (log,) = (tmp_path / f"cell{cell}").rglob("run.log")
        for text in (capsys.readouterr().err, log.read_text()):
            assert [text.count("an early doubt"), text.count("a late doubt")] == [1, 1]
        assert log.read_text().index("an early doubt") < log.read_text().index("run begins")


@pytest.mark.parametrize("start", [run, resume, deploy, as_strategy, member])
def test_each_cell_and_each_log_get_each_warning_once(start, tmp_path, capsys, monkeypatch):
    check_two_cells(start, tmp_path, capsys, monkeypatch)


def test_so_they_do_from_the_node_of_a_cluster(cluster, tmp_path, capsys, monkeypatch):
    check_two_cells(node, tmp_path, capsys, monkeypatch)


def test_a_second_outage_is_printed_too(capsys, monkeypatch):
    monkeypatch.setattr(logging.root, "handlers", [])
    attendance = Attendance(1, DeploymentSettings(min_sites=1), itertools.count().__next__)
    with run_warnings():
        for present in ([], [0], [], [0]):
            attendance.require(present)
    assert len(capsys.readouterr().err.splitlines()) == 4


@pytest.mark.parametrize("command", ["run", "deploy --local 3", "run -m"])
def test_the_log_has_the_warnings_from_the_composition_of_the_settings(command, tmp_path, monkeypatch):
    def run_locally(launch, run_config, out):
        grid = grid_of(tmp_path)
        grid.run_config = run_config
        deployed(grid)

    monkeypatch.setattr("fedsim.cli.deploy.run_locally", run_locally)
    Path("mine.yaml").write_text("strategy: fedbuff\nstrategy.buffer_size: 2\n")
    assert main([*command.split(), *SMALL, "experiment=mine.yaml", "strategy=fedavg", "rounds=1", "out=out"]) == 0
    (log,) = Path("out").rglob("run.log")
    assert log.read_text().count("ignores strategy.buffer_size=2") == 1
    if "-m" not in command:
        assert log.read_text().count("rounds is given twice") == 1


def test_a_local_deployment_repeats_events_but_not_the_warnings_of_its_command(capsys):
    warn_once("a doubt")
    local._print_messages(io.BytesIO(b"fedsim: a doubt\nfedsim: an outage\nfedsim: an outage\n"))
    assert "".join(capsys.readouterr()) == "fedsim: an outage\n" * 2


def test_the_warning_about_a_cached_trace_is_in_the_log_of_each_run():
    Path("devices.csv").write_text("device,seconds_per_step,speed\n0,0.1,5\n1,0.2,6\n2,0.3,7\n")
    for out in ("first", "second"):
        assert main(["run", *SMALL, "compute=trace", "compute.path=devices.csv", f"out={out}"]) == 0
        assert Path(out, "run.log").read_text().count("not used: speed") == 1
