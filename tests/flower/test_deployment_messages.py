"""What the operator of a deployment is told about slow and late sites, and about a stopped run."""

from __future__ import annotations

import logging
from dataclasses import replace

import pytest
from flwr.app import Context, RecordDict
from support.grids import deployed, killed
from support.sites import joins_late, sites_grid

import fedsim
from fedsim.core.errors import FedsimError, Interrupted, SimulationError
from fedsim.flower import server_app
from fedsim.flower.messages import DeploymentConfig


def test_nodes_that_are_slow_to_start_are_not_called_unconnected(tmp_path):
    grid = sites_grid(tmp_path)
    grid._takes = lambda message: 10.0
    with pytest.raises(SimulationError, match=r"^no node has joined within 2 s; 3 connected .*deployment.wait_seconds"):
        deployed(grid)


def test_only_a_late_site_is_announced(tmp_path, caplog):
    joins_late(grid := sites_grid(tmp_path, "rounds=4"), seconds=2.5)
    deployed(grid)
    warnings = [each.message for each in caplog.records if each.levelno >= logging.WARNING]
    assert [each for each in warnings if "has joined" in each] == ["client 2 has joined, with 100 examples"]


def test_the_server_names_its_number_and_whose_rows_it_counts(tmp_path, monkeypatch, capsys):
    grid = sites_grid(tmp_path, "rounds=1")
    run = deployed(grid)
    monkeypatch.setattr(server_app, "deploy", lambda *_: run)
    monkeypatch.setattr(server_app, "use_named_code", lambda: None)
    monkeypatch.setattr(server_app.logger, "handlers", [])
    server_app.main(grid, Context(4711, 0, {}, RecordDict(), grid.run_config))
    printed = capsys.readouterr().out
    assert "fedsim: the run's number for flwr stop is 4711" in printed.splitlines()
    assert "describes only the server's" in printed
    local = replace(DeploymentConfig.parse(grid.run_config), launch={"nodes": 3})
    server_app.main(grid, Context(4711, 0, {}, RecordDict(), local.run_config()))
    assert "flwr stop" not in capsys.readouterr().out


@pytest.mark.parametrize(("launch", "is_told"), [({"nodes": 3}, False), ({}, True)])
def test_the_new_nodes_of_a_local_resume_are_no_news(launch, is_told, tmp_path, caplog):
    grid = sites_grid(tmp_path, "rounds=2", "checkpoint.seconds=1e-9")
    config = replace(DeploymentConfig.parse(grid.run_config), launch=launch)
    grid.run_config = config.run_config()
    killed(grid, lambda deployment: deployment.version == 1)
    grid.restart()
    grid.nodes = {node + 100: each for node, each in grid.nodes.items()}
    grid.run_config = replace(config, resume=True).run_config()
    assert deployed(grid).metrics["round"].iloc[-1] == 2
    assert ("now runs on a different node" in caplog.text) == is_told


def test_a_stopped_run_is_not_called_damaged(tmp_path):
    def stop(run):
        if run.round == 1:
            raise Interrupted("Interrupt", 2)

    with pytest.raises(Interrupted):
        deployed(sites_grid(tmp_path, "rounds=3"), observer=stop)
    with pytest.raises(FedsimError, match="has no table of clients until it has finished"):
        _ = fedsim.load(tmp_path / "out").clients
