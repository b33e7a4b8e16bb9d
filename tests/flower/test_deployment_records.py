from __future__ import annotations

import csv
import io
import json
import signal
import threading

import numpy as np
import pandas
import pytest
import torch
import yaml
from safetensors.torch import load_file
from support import Given
from support.grids import IMAGES, deployed, grid_of, prepare_resume

from fedsim import report
from fedsim.cli.main import main
from fedsim.configuration.assemble import Assembly
from fedsim.core import FORMAT
from fedsim.core.errors import ConfigError, Interrupted, SimulationError
from fedsim.flower.messages import TRAIN, DeploymentConfig, DeploymentSettings, unpack_tensors
from fedsim.runs import is_complete

SPEEDS = (0.25, 0.5, 1.0)


def predicted(grid, out):
    held = DeploymentConfig.parse(grid.run_config)
    parts = Assembly({**held.config, "out": str(out)}, held.choices)
    parts.system.compute = Given(*SPEEDS)
    return parts.run()


def test_a_deployment_leaves_the_tables_of_a_simulation_on_a_wall_clock(tmp_path):
    grid = grid_of(tmp_path, "strategy=fedbuff", "cohort=2", "rounds=5", "local.steps=4", speeds=SPEEDS)
    run = deployed(grid)
    out = tmp_path / "out"
    prediction = predicted(grid, tmp_path / "predicted")
    assert is_complete(out)
    assert json.loads((out / "manifest.json").read_text())["clock"] == "wall"
    assert prediction.manifest["clock"] == "virtual"
    assert "of wall time" in run.describe()
    for table in ("events", "metrics", "clients"):
        ours, theirs = (pandas.read_parquet(each / f"{table}.parquet") for each in (out, tmp_path / "predicted"))
        assert list(ours.columns) == list(theirs.columns)
        assert ours.dtypes.tolist() == theirs.dtypes.tolist()
    assert yaml.safe_load((out / "config.yaml").read_text())["strategy"]["_target_"].endswith("FedBuff")
    assert not (out / "checkpoint").exists()


def test_times_of_a_task_lie_in_their_order_and_bytes_are_what_travelled(tmp_path):
    grid = grid_of(tmp_path, "rounds=3", "local.steps=4", speeds=SPEEDS)
    run = deployed(grid)
    done = run.events[run.events["outcome"] == "applied"]
    way_there = done["started"] - done["dispatched"]
    np.testing.assert_allclose(way_there, done["arrived"] - done["computed"], atol=2e-9)
    assert (done["computed"] >= done["started"]).all()
    assert (done["upload_started"] == done["computed"]).all()
    np.testing.assert_allclose(done["arrived"] - done["dispatched"], np.tile([1.0, 2.0, 4.0], 3), atol=1e-6)
    assert run.events["down_bytes"].tolist() == [20 * 8] * 9 + [0] * 3
    assert run.metrics["down_bytes"].iloc[-1] == 9 * 20 * 8
    assert set(done["up_bytes"]) == {20 * 8}
    assert run.summary["down_bytes"] == run.events["down_bytes"].sum()
    assert run.summary["up_bytes"] == run.events["up_bytes"].sum()
    measured = run.clients["seconds_per_step"]
    assert ((measured > 0) & (measured < 0.1)).all()  # what the nodes' own clocks say, not the test's
    assert run.clients["up_bytes_per_second"].isna().all()


def test_a_report_lays_a_deployment_beside_the_simulation_that_predicted_it(tmp_path, capsys):
    grid = grid_of(tmp_path, "cohort=2", "rounds=6", "local.steps=4", speeds=SPEEDS)
    run = deployed(grid)
    prediction = predicted(grid, tmp_path / "predicted")
    target = float(prediction.metrics["distance"].iloc[3])
    report.main(
        [str(tmp_path / "out"), str(tmp_path / "predicted")],
        format="csv", out=str(tmp_path / "report"), target=target * (1 + 1e-9), metric=None,
    )  # fmt: skip
    rows = list(csv.DictReader(io.StringIO(capsys.readouterr().out)))
    assert {row["group"] for row in rows} == {"clock=wall", "clock=virtual"}
    assert (tmp_path / "report" / "report.png").stat().st_size > 10_000
    times = [float(row["time"]) for row in rows]
    assert times[0] == pytest.approx(times[1], abs=1e-6)
    assert times[0] == pytest.approx(float(run.metrics["time"].iloc[3]), abs=1e-6)


def test_profile_is_what_was_measured(tmp_path):
    grid = grid_of(tmp_path, "rounds=3", "local.steps=4", speeds=(0.25, 0.5, 0.5))
    seen = []
    deployed(grid, observer=lambda deployment: seen.append(deployment.expected_seconds(np.arange(3), 4)))
    # The way there and back is all that takes time on this clock, so tasks last 1 s, 2 s and 2 s.
    assert seen[-1] == pytest.approx([1.0, 2.0, 2.0], abs=0.05)


def test_a_real_deadline_calls_stragglers_back(tmp_path):
    grid = grid_of(tmp_path, "rounds=2", "round.deadline=2.5", "local.steps=4", speeds=SPEEDS)
    run = deployed(grid)
    slow = run.events[run.events["client"] == 2]
    assert slow["outcome"].iloc[0] == "cancelled"
    assert run.events["dispatched"].unique()[1] == pytest.approx(2.5)


def test_time_limit_is_in_wall_seconds(tmp_path):
    grid = grid_of(tmp_path, "rounds=null", "time_limit=5.5", "local.steps=4", speeds=SPEEDS)
    run = deployed(grid)
    assert run.summary["stopped"] == "time_limit"
    assert run.summary["time"] == pytest.approx(5.5, abs=0.1)
    assert run.summary["version"] == 1


def test_a_signal_stops_a_deployment_that_waits_for_nodes(tmp_path):
    grid = grid_of(tmp_path, speeds=())
    grid.clock.later(3.0, lambda: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(Interrupted, match="continue with: fedsim resume"):
        deployed(grid)
    assert grid.clock() < 104
    assert threading.current_thread() is threading.main_thread()
    prepare_resume(grid)
    for node in range(3):
        grid.add(node)
    assert deployed(grid).summary["version"] == 2


@pytest.mark.parametrize("schedule", ["checkpoint.events=1", "checkpoint.seconds=3600"])
def test_the_model_is_saved_while_the_run_goes_on(tmp_path, schedule):
    grid = grid_of(tmp_path, schedule, "rounds=4", "local.steps=4", speeds=SPEEDS)
    file, saved = tmp_path / "out" / "model.safetensors", {}

    def look(deployment):
        if file.exists():
            held = load_file(file)["x"]
            if schedule == "checkpoint.events=1":
                assert torch.equal(held, deployment.current)
            saved.setdefault(held.numpy().tobytes(), deployment.version)

    run = deployed(grid, observer=look)
    assert 1 in saved.values()  # the first step may have taken hours, so its model does not wait for the schedule
    assert (len(saved) > 2) == (schedule == "checkpoint.events=1")
    assert torch.equal(load_file(file)["x"], run.model["x"])


def test_a_deployment_without_its_record_is_not_resumed_but_another_starts_from_its_model(tmp_path, capsys):
    grid = grid_of(tmp_path, "rounds=100", "local.steps=4", speeds=SPEEDS)
    grid.clock.later(9.0, lambda: signal.raise_signal(signal.SIGTERM))
    with pytest.raises(Interrupted):
        deployed(grid)
    (tmp_path / "out/checkpoint/deployment.json").unlink()
    before = sorted(path.stat().st_mtime_ns for path in (tmp_path / "out").rglob("*"))
    assert main(["resume", str(tmp_path / "out"), "--allow-changes"]) == 2
    told = capsys.readouterr().err
    assert "a deployment cannot be resumed; start another one from its model: initial=" in told
    assert sorted(path.stat().st_mtime_ns for path in (tmp_path / "out").rglob("*")) == before
    (tmp_path / "next").mkdir()
    again = grid_of(tmp_path / "next", told.split()[-1], "rounds=1", speeds=SPEEDS)
    deployed(again)
    assert torch.equal(started(again), load_file(tmp_path / "out" / "model.safetensors")["x"])


def started(grid):
    """The model that the first task begins with."""
    first = next(each for each in grid.pushed if each.metadata.message_type == TRAIN)
    return unpack_tensors(first.content, "start")["start"]


# ---- data of the nodes' own ------------------------------------------------------------------------


def test_a_node_with_the_same_examples_of_its_own_gives_the_same_model(tmp_path):
    given = grid_of(tmp_path, *IMAGES, "strategy=scaffold_m")
    (tmp_path / "own").mkdir()
    own = grid_of(tmp_path / "own", *IMAGES, "strategy=scaffold_m", loader="support.own_data:examples")
    one, other = deployed(given), deployed(own)
    assert one.summary["samples"] == other.summary["samples"] > 0
    assert max(float((one.model[name] - other.model[name]).abs().max()) for name in one.model) <= 1e-6


@pytest.mark.parametrize(
    ("loader", "said"),
    [
        ("own_data", "loader=own_data: must be package.module:function"),
        ("support.own_data:nobody", "loader=support.own_data.nobody: support.own_data has no 'nobody'"),
        ("support.own_data:nothing", "returned a NoneType, must return a fedsim Dataset or Problem"),
        ("support.own_data:examples", "returned a Dataset, which LeastSquares cannot use"),
        ("support.own_data:problem", "all examples of its Problem must belong to client"),
    ],
)
def test_a_loader_that_does_not_load_is_said_in_one_line(tmp_path, loader, said):
    grid = grid_of(tmp_path, loader=loader, wait_seconds=1.0)
    with pytest.raises(SimulationError) as caught:
        deployed(grid)
    assert said in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_node_with_data_of_its_own_may_not_claim_more_than_is_allowed(tmp_path):
    grid = grid_of(
        tmp_path, *IMAGES, "rounds=1", loader="support.own_data:examples", most_samples=1000, wait_seconds=1.0
    )
    with pytest.raises(SimulationError, match=r"client 0 reports 1960 examples, allowed: 0 to 1000"):
        deployed(grid)


# ---- the run configuration ---------------------------------------------------------------------------


def test_a_run_configuration_comes_back_as_it_was():
    settings = DeploymentSettings(ttl_seconds=9)
    config = {"seed": 3, "target": None, "local": {"lr": 0.1}}
    told = DeploymentConfig(config, {"strategy": "fedavg"}, settings, "a.b:c").run_config()
    assert all(isinstance(value, str) for value in told.values())
    held = DeploymentConfig.parse(told)
    assert held.config == {"seed": 3, "target": None, "local": {"lr": 0.1}}
    assert (held.choices, held.loader, held.settings.ttl_seconds) == ({"strategy": "fedavg"}, "a.b:c", 9.0)


EMPTY = {"format": FORMAT, "config": {}, "choices": {}}


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({}, "^fedsim: must be in the run configuration"),
        ({"fedsim": "{"}, "^fedsim={: must be a JSON object"),
        ({"fedsim": "[]"}, "must be a JSON object"),
        ({"fedsim": json.dumps({**EMPTY, "deployment": {"poll_seconds": 0}})}, "^poll_seconds=0: must be"),
        (
            {"fedsim": '{"config": {}, "choices": {}, "deployment": {}}', "loader": 3},
            "^loader=3: must be package.module:function",
        ),
    ],
)
def test_a_wrong_run_configuration_is_one_line(given, said):
    with pytest.raises(ConfigError, match=said):
        DeploymentConfig.parse(given)
