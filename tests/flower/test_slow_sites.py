"""A site whose tasks take long is waited for, or its loss is explained."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace

import pytest
from flwr.proto.node_pb2 import NodeInfo
from support.deployed import difference
from support.grids import deployed, grid_of

import fedsim
from fedsim.cli import resume
from fedsim.cli.main import main
from fedsim.core.errors import Interrupted
from fedsim.flower.messages import DESCRIBE, DeploymentConfig

WAITS = "client 2: connected, but may still train a task from before this start"


@pytest.fixture(autouse=True)
def node_states(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSIM_NODE_STATE", str(tmp_path / "states"))


def change(grid, **changes):
    grid.run_config = replace(DeploymentConfig.parse(grid.run_config), **changes).run_config()


def federation(folder, *words, seconds=900, **settings):
    """A grid whose last site needs so many seconds for a task."""
    words = "rounds=3", "local.steps=1", *words
    grid = grid_of(folder, *words, speeds=(60, 60, seconds), poll_seconds=50.0, **settings)
    change(grid, launch={"files": [], "folder": str(folder)})
    return grid


def stop_at(grid, seconds):
    """Stop a run at this time of its clock, and prepare its resume. Its nodes stay busy."""

    def stop(run):
        if run.now >= seconds:
            raise Interrupted("stopped", 2)

    with pytest.raises(Interrupted):
        deployed(grid, observer=stop)
    change(grid, resume=True)


def next_run(grid, out, **settings):
    config = DeploymentConfig.parse(grid.run_config)
    change(grid, resume=False, config={**config.config, "out": str(out)}, settings=replace(config.settings, **settings))


def seconds_of_waiting(grid):
    began, waits = grid.clock(), []
    deployed(grid, observer=lambda run: run.waiting_line() and waits.append(grid.clock()))
    return waits[-1] - began


@pytest.mark.parametrize(
    ("strategy", "required", "then"),
    [
        ("scaffold_m", 1, "resume"),
        ("dfedsam_mgs", 3, "resume"),
        ("fedavg", 1, "resume without records"),
        ("fedavg", 1, "next run"),
    ],
)
def test_a_start_waits_for_a_site_that_trains_an_earlier_task(tmp_path, caplog, strategy, required, then):
    grid = federation(tmp_path, f"strategy={strategy}", min_sites=required)
    stop_at(grid, 1000)
    if then == "next run":
        next_run(grid, tmp_path / "next")
    elif then == "resume without records":
        shutil.rmtree(tmp_path / "open_tasks")
    lines = []
    run = deployed(grid, observer=lambda run: lines.append(run.waiting_line()))
    assert run.clients.applied.tolist() == [3, 3, 3]
    assert difference(run.model, deployed(federation(tmp_path / "whole", f"strategy={strategy}")).model) <= 1e-12
    assert WAITS in caplog.text
    assert any(each.endswith("1 of 3 sites to finish an earlier task: client 2") for each in lines)
    assert not list((tmp_path / "open_tasks").iterdir())


@pytest.mark.parametrize("ttl", [200, 3600, 50_000])
def test_the_wait_ends_when_the_earlier_task_expires(tmp_path, ttl):
    grid = federation(tmp_path, seconds=10**6)
    stop_at(grid, 1000)
    next_run(grid, tmp_path / "next", ttl_seconds=ttl)
    assert seconds_of_waiting(grid) == pytest.approx(3600 - 1000, abs=100)


@pytest.mark.parametrize("site", ["hangs without a task", "disconnects", "has a task of yesterday"])
def test_other_missing_sites_get_only_the_usual_time(tmp_path, monkeypatch, caplog, site):
    grid = federation(tmp_path)
    stop_at(grid, 1000)
    if site == "hangs without a task":
        grid.nodes[1002].free_at, grid.nodes[1000].silent = 0, (DESCRIBE,)
    elif site == "disconnects":
        grid.clock.later(100, lambda: grid.remove(1002))
    else:  # after a reboot, the run's clock may show any time
        monkeypatch.setattr(time, "time", lambda today=time.time: today() + 86_400)
    assert seconds_of_waiting(grid) <= 300
    assert "may still train" not in caplog.text


def test_a_restart_of_the_node_ends_the_wait(tmp_path):
    grid = federation(tmp_path, seconds=3000)
    stop_at(grid, 100)
    restart = grid.clock() + 500
    # Flower only shows a new time of activation, and the node has lost the messages that it had fetched.
    grid.clock.later(500, lambda: (grid.asked.clear(), grid.add(1002, 60, partition_id=2)))
    grid.get_nodes = lambda: [
        NodeInfo(node_id=each, last_activated_at=str(each == 1002 and grid.clock() >= restart)) for each in grid.nodes
    ]
    assert seconds_of_waiting(grid) == pytest.approx(500, abs=100)
    assert fedsim.load(tmp_path / "out").clients.applied.tolist() == [3, 3, 3]


def test_an_expired_task_names_the_setting_which_a_resume_may_raise(tmp_path, monkeypatch, caplog):
    grid = federation(tmp_path, seconds=4000, min_sites=3)
    change(grid, launch={"files": [], "nodes": 3, "app": None})
    with pytest.raises(fedsim.SimulationError, match="saved"):
        deployed(grid)
    assert "client 2 has lost task 2: no reply has arrived within deployment.ttl_seconds=3600;" in caplog.text

    def on_the_grid(launch, run_config, *_, **__):
        grid.run_config = run_config
        deployed(grid)

    monkeypatch.setattr(resume, "run_locally", on_the_grid)
    assert main(["resume", str(tmp_path / "out"), "deployment.ttl_seconds=5000"]) == 0
    assert fedsim.load(tmp_path / "out").clients.applied.tolist() == [3, 3, 3]


def test_a_site_that_cannot_join_in_time_gets_a_warning(tmp_path, caplog):
    grid = federation(tmp_path, ttl_seconds=100)
    grid.nodes[1002].silent = (DESCRIBE,)
    deployed(grid)
    assert caplog.text.count("node 1002 has not joined within deployment.ttl_seconds=100") == 1
