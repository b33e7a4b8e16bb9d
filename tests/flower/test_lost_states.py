"""A run whose strategy sums the clients' states gives up its model when a node has lost its state."""

from __future__ import annotations

import shlex
import tomllib
from pathlib import Path

import pytest
from flwr.app import RecordDict
from support.deployed import difference
from support.grids import TestGrid, Ticks, deployed, grid_of, prepare_resume
from support.sites import site_table

import fedsim
from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.flower.messages import TRAIN


def losing(grid, tasks):
    """Let client 0 lose its state after so many tasks."""

    def lose(asked, reply):
        is_task = asked.metadata.message_type == TRAIN and asked.metadata.dst_node_id == 1000
        if is_task and asked.content["task"]["earlier_tasks"] == tasks - 1:
            grid.nodes[1000].state = RecordDict()
        return reply

    grid.tamper = lose
    return grid


@pytest.mark.parametrize("strategy", ["scaffold", "scaffold_m", "feddyn", "fedadmm"])
def test_the_model_is_that_from_before_the_loss_and_a_resume_stops_again(tmp_path, strategy):
    grid = losing(grid_of(tmp_path, f"strategy={strategy}", "rounds=5", speeds=(0.1, 0.1, 0.1)), tasks=2)
    sound = deployed(grid_of(tmp_path / "sound", f"strategy={strategy}", "rounds=2", speeds=(0.1, 0.1, 0.1)))
    with pytest.raises(ConfigError, match=r"cannot go on, because the state of client 0 is lost.*out_model"):
        deployed(grid)
    assert difference(fedsim.load(tmp_path / "out_model").model, sound.model) == 0
    assert "with: fedsim deploy" in (tmp_path / "out/run.log").read_text()
    prepare_resume(grid)
    with pytest.raises(ConfigError, match="cannot go on"):
        deployed(grid)


def test_a_method_without_such_a_sum_goes_on(tmp_path):
    run = deployed(losing(grid_of(tmp_path, "local=ditto", "rounds=4"), tasks=2))
    assert (run.summary["updates"], run.manifest["pool"]["clients_with_lost_state"]) == (12, [0])


def grid_in(folder):
    grid = TestGrid({"loader": "", **tomllib.loads(Path(folder, "run.toml").read_text())}, Ticks())
    for client in range(2):
        grid.add(1000 + client, 0.1, partition_id=client)
    return grid


@pytest.mark.parametrize("more", ["", "privacy=examples privacy.noise_multiplier=1 local.batch_size=10"])
def test_the_printed_command_starts_a_run_on_the_same_sites(tmp_path, monkeypatch, more):
    monkeypatch.chdir(tmp_path)
    for site in (0, 1, 9):
        site_table(site, 100).to_csv(f"site {site}.csv", index=False)
    Path("site 9.csv").rename("server.csv")
    Path("lost_rule.py").write_text("from fedsim.strategies.scaffold import Scaffold\nclass Own(Scaffold): ...")
    words = "data=table data.path=server.csv model=logistic partition=iid clients=2 cohort=2 rounds=3 out=run"
    words += f" strategy=scaffold strategy._target_=lost_rule.Own problem.client_test=0.2 deployment.min_sites=2 {more}"
    flags = "--folder", "sites", "--app", ".", "--no-tls", "deployment.node_data=site {client}.csv"
    monkeypatch.syspath_prepend(tmp_path)
    assert main(["deploy", *words.split(), *flags]) == 0
    with pytest.raises(ConfigError) as stop:
        deployed(losing(grid_in("sites"), tasks=1))
    assert main(shlex.split(str(stop.value).rpartition("with: fedsim")[2])) == 0
    assert Path("sites/run-2/app/lost_rule.py").exists()
    grid = grid_in("sites/run-2")
    assert '"min_sites": 2' in grid.run_config["fedsim"]
    run = deployed(grid)
    assert [(each["own_data"], each["updates"]) for each in run.summary["sites"]] == [(True, 3)] * 2
    assert run.config["initial"] == str(tmp_path / "run_model/model.safetensors")
