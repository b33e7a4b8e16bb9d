"""Sites go offline or lose their files, and the run waits for the required ones."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
import torch
from flwr.app import Context, RecordDict
from support.grids import deployed, grid_of, prepare_resume
from support.sites import away, failing, joins_late, sites_grid

import fedsim
from fedsim.cli import resume
from fedsim.cli.main import main
from fedsim.flower import server_app
from fedsim.flower.messages import EVALUATE, TRAIN, DeploymentConfig
from fedsim.runs.monitoring import progress

PATIENT = {"outage_seconds": 500.0}


def tasks_sent(grid, site):
    return sum((each.metadata.message_type, each.metadata.dst_node_id) == (TRAIN, 1000 + site) for each in grid.pushed)


@pytest.fixture(autouse=True)
def node_states(tmp_path, monkeypatch):
    monkeypatch.setenv("FEDSIM_NODE_STATE", str(tmp_path / "states"))


@pytest.mark.parametrize("method", ["strategy=scaffold_m", "compression=topk", "round.deadline=9", "strategy=fedadmm"])
@pytest.mark.parametrize("how", ["node", "file"])
@pytest.mark.parametrize(("sites", "start"), [((2,), 8.5), ((0,), 8.5), ((1, 2), 5.5)])
def test_with_all_sites_required_an_outage_leaves_the_model_as_it_is(tmp_path, caplog, method, how, sites, start):
    def grid(name):
        words = method, "rounds=5", "local.steps=2"
        return sites_grid(tmp_path / name, *words, speeds=(0.5, 1, 1.5), min_sites=3, **PATIENT)

    whole, broken = deployed(grid("whole")), grid("broken")
    away(broken, sites, start, 100, how)
    run = deployed(broken)
    torch.testing.assert_close(run.model, whole.model)
    assert run.summary["time"] < whole.summary["time"] + 10
    records = run.summary["sites"]
    assert [each["updates"] for each in records] == whole.clients.applied.tolist()
    assert [each["absences"] for each in records] == [site in sites for site in range(3)]
    assert all(85 < records[site]["absent_seconds"] < 160 for site in sites)
    assert "the run waits up to 500 s for client" in caplog.text
    assert f"client {sites[-1]} absent for" in run.describe()


@pytest.mark.parametrize("strategy", ["fedavg", "fedbuff", "fedcompass", "fedfix", "afa_cd"])
def test_a_run_goes_on_as_soon_as_enough_sites_are_back(tmp_path, strategy):
    grid = grid_of(
        tmp_path,
        f"strategy={strategy}",
        "rounds=12",
        speeds=(0.1 if strategy in ("fedcompass", "afa_cd") else 1.0,) * 3,
        min_sites=2,
        **PATIENT,
    )
    away(grid, [1], 1.5, 50)
    away(grid, [2], 1.5, 10**6)
    rounds = {}
    run = deployed(grid, observer=lambda sim: rounds.update({round(grid.clock() - 100): sim.round}))
    assert rounds[25] == rounds[49] < 3
    assert run.summary["stopped"] == "rounds"
    assert run.clients.applied[1] > 5 > run.clients.applied[2]


def test_after_a_long_outage_the_run_is_saved_and_resumes_to_the_same_model(tmp_path):
    words = "strategy=scaffold", "rounds=4", "local.steps=2"
    grid = sites_grid(tmp_path / "broken", *words, min_sites=3, outage_seconds=30.0)
    away(grid, [1], 4.5, 50)
    with pytest.raises(fedsim.SimulationError, match=r"waited 30 s .* client 1 .* continue with: fedsim resume \S+$"):
        deployed(grid)
    prepare_resume(grid)
    run = deployed(grid)
    torch.testing.assert_close(run.model, deployed(sites_grid(tmp_path / "whole", *words)).model)
    assert [(each["updates"], each["absences"]) for each in run.summary["sites"]] == [(4, 0), (4, 1), (4, 0)]


def test_a_resumed_run_keeps_the_absences_of_its_sites(tmp_path):
    grid = grid_of(tmp_path, "rounds=6", "local.steps=2", speeds=(1, 1, 1), min_sites=3, outage_seconds=30.0)
    away(grid, [0], 2.5, 12.5)
    away(grid, [1], 16.5, 50)
    with pytest.raises(fedsim.SimulationError, match="saved"):
        deployed(grid)
    prepare_resume(grid)
    records = deployed(grid).summary["sites"]
    assert [each["absences"] for each in records] == [1, 1, 0]
    assert [each["absent_seconds"] for each in records] == pytest.approx([10, 30, 0], abs=0.5)


def test_a_resume_may_require_fewer_sites(tmp_path, monkeypatch, capsys):
    grid = sites_grid(tmp_path, "rounds=4", "local.steps=2", min_sites=3)
    grid.run_config = replace(
        DeploymentConfig.parse(grid.run_config), launch={"files": [], "nodes": 3, "app": None}
    ).run_config()
    away(grid, [1], 4.5, 10**6)
    with pytest.raises(fedsim.SimulationError):
        deployed(grid)

    def on_the_grid(launch, run_config, *_, **__):
        grid.restart()
        grid.run_config = run_config
        deployed(grid)

    monkeypatch.setattr(resume, "run_locally", on_the_grid)
    assert main(["resume", str(tmp_path / "out"), "deployment.min_sites=4"]) == 2
    assert "deployment.min_sites=4: must be at most clients=3" in capsys.readouterr().err
    assert main(["resume", str(tmp_path / "out"), "deployment.min_sites=2"]) == 0
    assert fedsim.load(tmp_path / "out").clients.applied.tolist() == [4, 1, 4]


def test_the_progress_says_for_which_sites_the_run_waits(tmp_path, monkeypatch, capsys):
    words = "rounds=3", "local.steps=2", "problem.client_test=0.3"
    grid = sites_grid(tmp_path, *words, min_sites=2, wait_seconds=20.0, outage_seconds=50.0, ttl_seconds=9.0)
    joins_late(grid, seconds=5)
    away(grid, [0, 1], 9, 15)
    grid.nodes[1000].silent = (EVALUATE,)
    for name in "FIRST_LINE_SECONDS", "LINE_SECONDS":
        monkeypatch.setattr(progress, name, 0.0)
    monkeypatch.setattr(server_app, "deploy", partial(server_app.deploy, read_clock=grid.clock, sleep=grid.clock.sleep))
    monkeypatch.setattr(server_app.logger, "handlers", list(server_app.logger.handlers))
    monkeypatch.setattr(server_app, "LeanGrid", lambda grid: grid)
    server_app.main(grid, Context(1, 0, {}, RecordDict(), grid.run_config))
    printed = capsys.readouterr().err
    for line in [
        "0% · waiting up to 20.0 s for 3 of 3 sites to join: clients 0, 1 and 2",
        "0% · waiting up to 17.0 s for 1 of 3 sites to join: client 2",
        "round 0",
        "33% · waiting up to 47.0 s for 1 more of the sites; absent: clients 0 and 1",
        "round 2",
        "100% · waiting up to 5.0 s for 1 of 3 sites to evaluate: client 0",
    ]:
        assert line in printed
        printed = printed.partition(line)[2]


@pytest.mark.parametrize(
    ("key", "config", "site"),
    [
        ("", {"partition_id": 2, "data": "missing.csv"}, "client 2"),
        ("", {"partition_id": 2, "num_partitions": 9}, "client 2"),
        ("node-2", {"partition_id": 1, "data": "missing.csv"}, "client 2"),
        ("Leeds", {"partition_id": 2, "data": "missing.csv"}, "Leeds as client 2"),
        ("Leeds\n", {"data": "missing.csv"}, r"Leeds\n"),
    ],
)
def test_a_rejected_site_is_named(tmp_path, caplog, key, config, site):
    grid = grid_of(tmp_path, "rounds=1", wait_seconds=100.0, poll_seconds=10.0)
    grid.add(1002, **config)
    grid.nodes[1002].name = key
    deployed(grid)
    rejection, start = (each for each in caplog.messages if "rejected: " in each)
    assert rejection.startswith(f"{site}: node 1002 is rejected: ")
    assert start.endswith(f"({site})")


def test_a_run_does_not_start_without_the_required_sites(tmp_path):
    grid = sites_grid(tmp_path, "local.steps=1", min_sites=3, **PATIENT)
    joins_late(grid, seconds=40)
    assert deployed(grid).clients.applied.tolist() == [2, 2, 2]


@pytest.mark.parametrize(("how", "back"), [("node", 50), ("file", 50), ("file", 600)])
def test_the_final_evaluation_waits_for_the_required_sites(tmp_path, how, back):
    words = "rounds=1", "local.steps=1", "problem.client_test=0.3"
    grid = sites_grid(tmp_path, *words, speeds=(1, 1, 9), min_sites=3, **PATIENT)
    away(grid, [0], 5, back, how)
    if back > PATIENT["outage_seconds"]:
        with pytest.raises(fedsim.SimulationError, match="saved"):
            deployed(grid)
        prepare_resume(grid)
    assert deployed(grid).summary["metrics"]["evaluated_sites"] == 3


@pytest.mark.parametrize("more", ["cohort=3", "cohort=1"])
def test_by_default_a_nightly_export_of_all_files_costs_no_round(tmp_path, more):
    grid = sites_grid(tmp_path, "rounds=5", "local.steps=1", more, wait_seconds=300.0)
    away(grid, range(3), 3.5, 100, "file")
    run = deployed(grid)
    assert run.summary["round"] == run.summary["version"] == 5
    assert grid.clock() > 200


@pytest.mark.parametrize(("sites", "required"), [({0, 1, 2}, 1), ({1}, 3)])
def test_tasks_that_keep_failing_stop_the_run_with_a_checkpoint(tmp_path, sites, required):
    grid = grid_of(tmp_path, "rounds=3", min_sites=required)
    failing(grid, lambda task: task["task"] >= 6 and task["client"] in sites)
    with pytest.raises(fedsim.SimulationError, match=r"CUDA out of memory.* saved"):
        deployed(grid)
    prepare_resume(grid)
    failing(grid, lambda task: False)
    assert deployed(grid).clients.applied.tolist() == [3, 3, 3]


def test_a_selection_that_only_chooses_a_failing_site_does_not_run_forever(tmp_path, monkeypatch):
    monkeypatch.setattr("fedsim.flower.server.deployment.Deployment.pick", lambda self, k: self.idle()[:1])
    grid = grid_of(tmp_path, "rounds=3", "cohort=1")
    failing(grid, lambda task: task["task"] >= 1)
    with pytest.raises(fedsim.SimulationError, match="tasks of client 0 have failed"):
        deployed(grid)


def test_a_repeated_task_costs_private_steps(tmp_path):
    words = "privacy=examples", "privacy.noise_multiplier=1", "rounds=3", "local.steps=2", "local.batch_size=10"
    grid = sites_grid(tmp_path, *words, min_sites=3, **PATIENT)
    away(grid, [1], 4.5, 200, "file")
    run = deployed(grid)
    assert [tasks_sent(grid, site) for site in range(3)] == [3, 4, 3]
    assert run.clients.private_steps.tolist() == [6, 8, 6]


@pytest.mark.parametrize("is_resumed", [False, True])
def test_repeated_tasks_do_not_exceed_the_epsilon_of_noise_at_the_clients(tmp_path, is_resumed):
    words = "privacy=gaussian", "privacy.noise_by=client", "privacy.epsilon=5", "strategy.weighting=uniform"
    grid = sites_grid(tmp_path, *words, "rounds=4", "local.steps=2", min_sites=3, outage_seconds=30.0)
    away(grid, [1], 4.5, 50 if is_resumed else 20)
    if is_resumed:
        with pytest.raises(fedsim.SimulationError):
            deployed(grid)
        prepare_resume(grid)
    run = deployed(grid)
    assert run.guarantee.epsilon == pytest.approx(5, rel=0.01)
    assert run.guarantee.epsilon <= 5
    assert tasks_sent(grid, 1) == 4
    assert run.summary["stopped"] == "privacy budget"
