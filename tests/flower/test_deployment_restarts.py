"""A deployment whose server is killed continues from its checkpoint, with the same nodes."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from dataclasses import replace

import pytest
import torch
from support.deployed import difference, simulated
from support.grids import IMAGES, deployed, grid_of, killed

from fedsim.cli.main import main
from fedsim.communication.privacy import epsilon
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.records.release_keys import DRAWN_NUMBERS
from fedsim.flower.guard import STATE_VARIABLE
from fedsim.flower.messages import TRAIN, DeploymentConfig
from fedsim.runs.loading import IDENTITY_FILE

SPEEDS = (0.1, 0.1, 0.1)
RARELY = ("checkpoint.seconds=3600", "local.steps=2")
PRIVATE = ("privacy=gaussian", "strategy.weighting=uniform", *RARELY)


@pytest.fixture
def disks(tmp_path, monkeypatch):
    """Nodes keep the states of their clients in this folder."""
    monkeypatch.setenv(STATE_VARIABLE, str(tmp_path / "nodes"))
    return tmp_path / "nodes"


def at_version(version):
    return lambda deployment: deployment.version == version


def tasks_of(grid):
    return [each for each in grid.pushed if each.metadata.message_type == TRAIN]


@pytest.mark.parametrize(
    "overrides",
    [
        ("server=adam", "compression=qsgd"),
        ("strategy=scaffold",),
        ("strategy=fedbuff", "strategy.buffer_size=2", "local.keep_model=true"),
    ],
    ids=" ".join,
)
def test_two_kills_leave_the_model_and_the_records_of_the_simulation(tmp_path, disks, overrides):
    grid = grid_of(tmp_path, *overrides, *RARELY, "rounds=5", speeds=SPEEDS)
    killed(grid, lambda deployment: deployment.round == 3)
    killed(grid, lambda deployment: deployment.round == 4)
    run, expected = deployed(grid), simulated(grid, SPEEDS)
    assert difference(run.model, expected.model) <= 1e-9
    columns = ["task", "client", "version", "outcome", "down_bytes", "up_bytes"]
    is_sent = expected.events["dispatched"] < expected.summary["time"]
    assert run.events[columns].equals(expected.events[columns].assign(down_bytes=lambda x: x.down_bytes * is_sent))
    assert run.metrics["round"].tolist() == expected.metrics["round"].tolist()
    assert "lost its state" not in (tmp_path / "out/run.log").read_text()
    assert not (tmp_path / "out/checkpoint").exists()


@pytest.mark.parametrize("names", ["cab", "201"])
def test_a_run_whose_sites_have_drawn_numbers_gives_up_its_model_if_nodes_would_sort_them(tmp_path, names):
    rows = [f"{names[row % 3]},{row % 7 / 7},{row % 2}\n" for row in range(60)]
    (tmp_path / "rows.csv").write_text("site,x,label\n" + "".join(rows))
    data = "data=table", f"data.path={tmp_path}/rows.csv", "data.client=site", "partition=natural", "model=logistic"
    grid = grid_of(tmp_path, "problem=classification", *data, *RARELY, "checkpoint.events=1", "rounds=3", speeds=SPEEDS)
    killed(grid, at_version(2))
    file = tmp_path / "out" / IDENTITY_FILE
    file.write_text(json.dumps(json.loads(file.read_text()) | {DRAWN_NUMBERS: True}))
    if names.isdecimal():
        assert deployed(grid).clients["natural_client"].tolist() == [0, 1, 2]
    else:
        with pytest.raises(ConfigError, match="number the named clients in another order; its model is in"):
            deployed(grid)


def test_nodes_without_a_number_are_the_same_clients_again_and_one_may_stay_away(tmp_path):
    grid = grid_of(tmp_path, *RARELY, "checkpoint.events=1", "rounds=6", speeds=(), wait_seconds=1.0)
    grid.add(30, 0.1)
    grid.clock.later(0.25, lambda: grid.add(20, 0.1))
    grid.clock.later(0.55, lambda: grid.add(10, 0.1))
    killed(grid, at_version(2))
    grid.remove(20)
    events = deployed(grid).events
    pairs = {(each.metadata.dst_node_id, each.content["task"]["client"]) for each in tasks_of(grid)}
    assert pairs == {(30, 0), (20, 1), (10, 2)}
    assert events["outcome"][events["client"] == 1].tolist() == ["applied", "applied", "interrupted"]


@pytest.mark.parametrize("loss", ["missing", "damaged", "older", "newer"])
def test_a_state_that_does_not_fit_is_dropped_and_reported(tmp_path, disks, loss):
    grid = grid_of(tmp_path, "local=ditto", *RARELY, "rounds=8", speeds=SPEEDS)
    killed(grid, at_version(2))
    shutil.copytree(tmp_path / "out", tmp_path / "earlier")
    (file,) = disks.glob("node-*-1.safetensors")
    earlier_state = file.read_bytes()
    killed(grid, at_version(5))
    if loss == "missing":
        file.unlink()
    elif loss == "newer":
        shutil.rmtree(tmp_path / "out")
        (tmp_path / "earlier").rename(tmp_path / "out")
    else:
        file.write_bytes(earlier_state if loss == "older" else earlier_state[:50])
    changes = []

    def note(asked, reply):
        if asked.metadata.message_type == TRAIN and asked.content["task"]["client"] == 1:
            changes.append(reply.content["report"]["state_changes"])
        return reply

    grid.tamper = note
    run = deployed(grid)
    assert changes == list(range(len(changes)))  # it has trained from the initial state
    clients = [0, 1, 2] if loss == "newer" else [1]
    assert run.manifest["pool"]["clients_with_lost_state"] == clients
    assert (tmp_path / "out/run.log").read_text().count("has lost its state") == len(clients)


@pytest.mark.parametrize("has_checkpoint", [True, False])
@pytest.mark.parametrize("noise_by", ["server", "client"])
def test_releases_after_the_checkpoint_count(tmp_path, noise_by, has_checkpoint):
    grid = grid_of(tmp_path, *PRIVATE, f"privacy.noise_by={noise_by}", "rounds=5", speeds=SPEEDS)
    killed(grid, at_version(4))
    if not has_checkpoint:
        for file in (tmp_path / "out/checkpoint").glob("checkpoint-*"):
            file.unlink()
    run = deployed(grid)
    models = {each.content["start"]["start"].data for each in tasks_of(grid)}
    tasks = Counter(each.metadata.dst_node_id for each in tasks_of(grid))
    # The initial model is sent, but is no release; the final one is a release, but is not sent.
    releases = len(models) if noise_by == "server" else max(tasks.values())
    assert releases == 5 + 4 - has_checkpoint + (noise_by == "client")
    assert run.guarantee.epsilon == run.summary["metrics"]["epsilon"] == epsilon(releases, 0.5, 1e-5)


@pytest.mark.parametrize("noise_by", ["server", "client"])
@pytest.mark.parametrize("limit", ["privacy.epsilon=30", "privacy.budget=31"])
def test_a_restart_does_not_exceed_the_limit_of_epsilon(tmp_path, noise_by, limit):
    grid = grid_of(tmp_path, *PRIVATE, f"privacy.noise_by={noise_by}", limit, "rounds=5", speeds=SPEEDS)
    killed(grid, at_version(4))
    run = deployed(grid)
    assert run.summary["stopped"] == "privacy budget"
    spent = epsilon(5, run.guarantee.noise_multiplier / 2, 1e-5)
    assert run.guarantee.epsilon == run.summary["metrics"]["epsilon"] == spent <= 31


def test_a_checkpoint_has_no_secret_and_unknown_releases_end_the_run(tmp_path):
    grid, secrets = grid_of(tmp_path, *PRIVATE, "rounds=5", speeds=SPEEDS), set()
    killed(grid, lambda deployment: secrets.add(deployment.channel.noise_source.seed) or deployment.version == 2)
    *_, newest = sorted((tmp_path / "out/checkpoint").glob("checkpoint-*"))
    (tmp_path / "content").write_bytes(newest.read_bytes()[32:])
    assert str(secrets.pop()) not in str(torch.load(tmp_path / "content", weights_only=True))
    (tmp_path / "out/checkpoint/releases.json").write_text("{")
    with pytest.raises(FedsimError, match="the privacy that was spent is unknown"):
        deployed(grid)


def test_the_examples_of_nodes_with_local_data_survive(tmp_path):
    settings = (*IMAGES, *RARELY, "rounds=3")
    grid = grid_of(tmp_path, *settings, speeds=SPEEDS, loader="support.own_data:examples", wait_seconds=1.0)
    killed(grid, at_version(2))
    grid.remove(1002)
    assert deployed(grid).clients["samples"].tolist() == [1960] * 3


def test_other_settings_and_deployments_of_other_users_are_not_resumed(tmp_path, monkeypatch, capsys):
    grid = grid_of(tmp_path, *RARELY, "rounds=3", speeds=SPEEDS)
    killed(grid, at_version(2))
    config = DeploymentConfig.parse(grid.run_config)
    grid.run_config = replace(config, config={**config.config, "seed": 1}).run_config()
    with pytest.raises(ConfigError, match="another configuration"):
        deployed(grid)
    file = tmp_path / "out/checkpoint/deployment.json"
    assert main(["resume", str(tmp_path / "out")]) == 2
    assert "was not started by fedsim deploy" in capsys.readouterr().err
    record = json.loads(file.read_text())
    file.write_text(json.dumps({**record, "start": record["start"].replace('"loader": ""', '"loader": "a:b"')}))
    assert main(["resume", str(tmp_path / "out")]) == 2
    assert "was deployed by another user" in capsys.readouterr().err
