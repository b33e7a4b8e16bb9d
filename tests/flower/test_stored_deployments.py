"""The stopped deployments of earlier releases go on under today's code."""

from __future__ import annotations

import json
import shlex
import tomllib
from pathlib import Path

import pytest
from support.deployed import difference
from support.grids import TestGrid, Ticks, deployed
from support.releases import RELEASES, unpack
from support.stored_deployments import ARCHIVE

import fedsim
from fedsim.cli.main import main
from fedsim.communication.privacy import epsilon
from fedsim.core import FORMAT
from fedsim.core.errors import ConfigError
from fedsim.flower.guard import STATE_VARIABLE
from fedsim.flower.messages import CONFIG_KEY, TRAIN, DeploymentConfig
from fedsim.flower.server.restarts import read_start
from fedsim.runs.loading import DEPLOYMENT_FILE, IDENTITY_FILE
from fedsim.runs.trust import sign


def sign_record(run: str, change=lambda values: None) -> None:
    """Make a stored deployment one of this user, after a change of the values in its run configuration."""
    file = Path(run, DEPLOYMENT_FILE)
    start = json.loads(json.loads(file.read_text())["start"])
    change(values := json.loads(start["run_config"][CONFIG_KEY]))
    start["run_config"][CONFIG_KEY] = json.dumps(values)
    file.write_text(json.dumps({"start": json.dumps(start), "signature": sign(json.dumps(start))}))


def files() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path().rglob("*") if path.is_file()}


@pytest.fixture(autouse=True)
def grids(request, tmp_path, monkeypatch):
    """Unpack the deployments into the current folder. The list gets a grid in place of each start of Flower."""
    unpack(RELEASES / getattr(request, "param", "0.13.0") / ARCHIVE, tmp_path / "runs")
    monkeypatch.chdir(tmp_path / "runs")
    started = []

    def run_locally(launch, run_config, out, resume):
        monkeypatch.setenv(STATE_VARIABLE, str(out / "checkpoint"))
        started.append(grid := TestGrid(run_config, Ticks()))
        for client in range(launch["nodes"]):
            grid.add(client + 10, 0.1, partition_id=client)
        deployed(grid)

    monkeypatch.setattr("fedsim.cli.resume.run_locally", run_locally)
    return started


@pytest.mark.parametrize("grids", ["0.13.0", "0.14.0", "0.15.0"], indirect=True)
def test_nodes_read_their_states_and_the_run_ends_as_without_the_stop(grids):
    sign_record("stateful")
    assert main(["resume", "stateful", "--allow-changes"]) == 0
    first = next(each for each in grids[0].pushed if each.metadata.message_type == TRAIN)
    assert first.content["task"]["state_changes"] > 0
    run, twin = fedsim.load("stateful"), fedsim.load("complete")
    assert "clients_with_lost_state" not in run.manifest["pool"]
    assert difference(run.model, twin.model) <= 1e-6
    assert run.metrics["train_loss"].tolist() == pytest.approx(twin.metrics["train_loss"].tolist(), nan_ok=True)


def test_the_record_gets_back_the_settings_that_were_stored_apart():
    sign_record("stateful")
    started, _ = read_start(Path("stateful"), trust=False)
    assert (started.settings.min_sites, started.settings.outage_seconds) == (2, 600)
    assert started.launch["tls"] is True
    assert (started.config["group"], started.config["problem"]["evaluate_train"]) == ("clinics", True)
    assert {**started.config, "out": None} == {**fedsim.load("stateful").config, "out": None}


def test_spent_privacy_still_counts(grids):
    spent = json.loads(Path("private/checkpoint/releases.json").read_text())["costs"]
    assert main(["resume", "private", "--allow-changes", "--trust"]) == 0
    later = sum(each.metadata.message_type == TRAIN and each.metadata.dst_node_id == 10 for each in grids[0].pushed)
    assert spent[0] + later > 8 > later  # a task that was at its node is sent again
    assert fedsim.load("private").guarantee.epsilon == epsilon(spent[0] + later, 0.5, 1e-5)


@pytest.mark.parametrize("was_killed", [False, True])
def test_with_other_data_a_deployment_gives_up_its_model_and_its_spent_privacy(capsys, was_killed):
    file = Path("private", IDENTITY_FILE)
    identity = json.loads(file.read_text())
    file.write_text(json.dumps(identity | {key: "0" * 64 for key in identity if key.endswith("data_sha256")}))
    spent = 3
    if was_killed:  # two rounds after its checkpoint
        spent = 5
        Path("private/summary.json").unlink()
        Path("private/checkpoint/releases.json").write_text(json.dumps({"releases": 2 * spent, "costs": [spent] * 2}))
    before = files()
    assert main(["resume", "private", "--allow-changes", "--trust"]) == 2
    assert before.items() <= files().items()
    command = shlex.split(capsys.readouterr().err.rpartition("with: fedsim")[2])
    assert main(command) == 0
    grid = TestGrid(tomllib.loads(Path("deployment/run.toml").read_text()), Ticks())
    for client in range(2):
        grid.add(client + 10, 0.1, partition_id=client)
    assert deployed(grid).summary["privacy"]["initial_epsilon"] == pytest.approx(epsilon(spent, 0.5, 1e-5))


@pytest.mark.parametrize(
    ("change", "flags", "reason"),
    [
        (lambda values: None, [], f"with fedsim 0.13.0, and this is {fedsim.__version__}"),
        (lambda values: values.pop("server"), ["--allow-changes"], "initial=stateful/model.safetensors"),
        (lambda values: values.update(format=FORMAT + 1), ["--allow-changes"], "upgrade fedsim"),
        (lambda values: values.update(since=[]), ["--allow-changes"], "is damaged"),
    ],
    ids=["without the flag", "too old", "too new", "damaged"],
)
def test_a_refusal_starts_and_changes_nothing(grids, capsys, change, flags, reason):
    sign_record("stateful", change)
    before = files()
    assert main(["resume", "stateful", *flags]) == 2
    assert reason in " ".join(capsys.readouterr().err.split())
    assert (grids, files()) == ([], before)


def test_the_record_of_another_user_needs_trust(capsys):
    assert main(["resume", "stateful", "--allow-changes"]) == 2
    assert "was deployed by another user" in capsys.readouterr().err


def test_a_server_rejects_a_run_configuration_of_another_format():
    start = json.loads(json.loads(Path("stateful", DEPLOYMENT_FILE).read_text())["start"])
    with pytest.raises(ConfigError, match="run fedsim deploy again"):
        DeploymentConfig.parse(start["run_config"])
