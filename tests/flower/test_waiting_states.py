"""On a node, too, a task starts from the state of its client's newest waiting update."""

from __future__ import annotations

from dataclasses import replace

import pytest
from flwr.app import ConfigRecord
from support.app_grid import AppGrid, descending
from support.grids import deployed, grid_of, killed
from support.trails import FEEDBACK_SCRIPTS, SCRIPTS

from fedsim.flower.guard import STATE_VARIABLE
from fedsim.flower.messages import DeploymentConfig
from fedsim.strategies.fedbuff import FedBuff


def scripted_grid(tmp_path, script, rule="Trails", **parts):
    grid = grid_of(
        tmp_path, "problem.dimension=2", "clients=1", "cohort=1", "rounds=100", "eval_every=0", speeds=(1.0,)
    )
    given = DeploymentConfig.parse(grid.run_config)
    strategy = {"_target_": "support.trails.Follower", "script": script}
    local = {"_target_": f"support.trails.{rule}", "steps": 1}
    config = {**given.config, "strategy": strategy, "local": local, **parts}
    grid.run_config = replace(given, config=config).run_config()
    return grid


@pytest.mark.parametrize("name", SCRIPTS)
def test_the_last_task_starts_from_what_earlier_ones_have_left(tmp_path, name):
    script, own, mirrored, outcomes = SCRIPTS[name]
    seen = []
    run = deployed(scripted_grid(tmp_path, script), observer=seen.append)
    assert seen[-1].strategy.last_start == (own, mirrored)
    assert run.events.outcome.tolist() == [*outcomes.split(), "pending"]
    assert "lost its state" not in (tmp_path / "out/run.log").read_text()


@pytest.mark.parametrize("name", FEEDBACK_SCRIPTS)
def test_error_feedback_has_only_updates_that_are_not_rejected(tmp_path, name):
    script, kept, outcomes = FEEDBACK_SCRIPTS[name]
    grid, seen = scripted_grid(tmp_path, script, "Marks", compression={"_target_": "support.trails.Echo"}), []
    run = deployed(grid, observer=seen.append)
    assert run.events.outcome.tolist() == [*outcomes.split(), "pending"]
    assert seen[-1].strategy.last_start[0] == kept


@pytest.mark.parametrize("name", ["reverse order", "used after a rejection"])
def test_the_states_survive_a_kill_of_the_server(tmp_path, monkeypatch, name):
    monkeypatch.setenv(STATE_VARIABLE, str(tmp_path / "nodes"))
    script, own, mirrored, _ = SCRIPTS[name]
    grid, seen = scripted_grid(tmp_path, script), []
    for updates in (1, 2):
        killed(grid, lambda deployment, updates=updates: deployment.updates == updates)
    deployed(grid, observer=seen.append)
    assert seen[-1].strategy.last_start == (own, mirrored)
    assert "lost its state" not in (tmp_path / "out/run.log").read_text()


def test_a_client_app_keeps_its_state_while_its_updates_wait():
    inner, counts = descending(), []

    def app(message, context):
        if message.metadata.message_type == "train" and context.node_config["partition-id"] == 0:
            counts.append(context.state.get("tasks", {"count": 0})["count"])
            context.state["tasks"] = ConfigRecord({"count": counts[-1] + 1})
        return inner(message, context)

    AppGrid(app, seconds=(1, 9, 9)).serve(FedBuff(buffer_size=6), rounds=2, fraction_evaluate=0)
    assert len(counts) >= 4
    assert counts == list(range(len(counts)))
