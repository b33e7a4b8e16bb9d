"""Weights & Biases and MLflow receive the metrics of a run, through their real clients and without a network."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.trackers import killed_and_resumed

import fedsim
from fedsim.cli.main import main
from fedsim.runs.monitoring import services

QUICK = ["run", "problem=quadratic", "clients=4", "cohort=2", "rounds=2", "checkpoint.keep_final=true", "out=mine"]

OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false", "MLFLOW_DISABLE_TELEMETRY": "true"}


@pytest.fixture(autouse=True)
def offline(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    folders = {f"WANDB_{name}DIR": str(tmp_path) for name in ("", "CACHE_", "CONFIG_", "DATA_")}
    for name, value in (OFFLINE | folders).items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    for hook in ("exit", "excepthook"):  # W&B replaces them for good
        monkeypatch.setattr(sys, hook, getattr(sys, hook))


def records(path: Path) -> Iterator[Any]:
    """The records of an offline run: after a header of 7 bytes, chunks with headers of 7 bytes in blocks of 32 KB."""
    from wandb.proto.wandb_internal_pb2 import Record

    content, at, pieces = path.read_bytes(), 7, b""
    while at + 7 <= len(content):
        length, kind = int.from_bytes(content[at + 4 : at + 6], "little"), content[at + 6]
        pieces += content[at + 7 : at + 7 + length]
        at += 7 + length
        at += -at % 2**15 if -at % 2**15 < 7 else 0
        if kind in (1, 4):  # a whole record, or its last chunk
            yield Record.FromString(pieces)
            pieces = b""


def test_wandb_gets_every_row_and_the_settings(request: pytest.FixtureRequest) -> None:
    import wandb

    request.addfinalizer(wandb.teardown)
    assert main([*QUICK, "tracker=wandb", "tracker.project=trial"]) == 0
    wandb.teardown()  # its process has then written the whole file
    (file,) = Path("wandb").glob("offline-run-*/*.wandb")
    found = list(records(file))

    def values(items: Any) -> dict[str, Any]:
        return {each.key or each.nested_key[0]: json.loads(each.value_json) for each in items}

    rows = [values(each.history.item) for each in found if each.HasField("history")]
    metrics = fedsim.load("mine").metrics
    assert [{name: row[name] for name in metrics} for row in rows] == metrics.to_dict("records")
    assert {(each.run.project, each.run.display_name) for each in found if each.HasField("run")} == {("trial", "mine")}
    assert values(item for each in found for item in each.config.update)["clients"] == 4
    assert values(item for each in found for item in each.summary.update)["stopped"] == "rounds"


@pytest.mark.filterwarnings("ignore:::mlflow", "ignore:::sqlalchemy")
def test_mlflow_has_one_entry_for_a_run_that_is_continued(tmp_path: Path) -> None:
    import mlflow

    uri = f"sqlite:///{tmp_path}/store/mlflow.db"
    assert main([*QUICK, "tracker=mlflow", f"tracker.uri='{uri}'"]) == main(["resume", "mine", "rounds=4"]) == 0
    client = mlflow.MlflowClient(uri)
    (entry,) = client.search_runs([client.get_experiment_by_name("fedsim").experiment_id])
    history = sorted((each.step, each.value) for each in client.get_metric_history(entry.info.run_id, "distance"))
    assert history == list(enumerate(fedsim.load("mine").metrics["distance"]))
    assert (entry.info.run_name, entry.info.status, entry.data.params["local.steps"]) == (
        "mine", "FINISHED", str(fedsim.load("mine").setting("local.steps")),
    )  # fmt: skip
    assert entry.data.metrics["summary.updates"] == 8


@pytest.mark.filterwarnings("ignore:::mlflow", "ignore:::sqlalchemy")
def test_mlflow_has_every_round_once_after_a_kill(tmp_path: Path) -> None:
    import mlflow

    uri = f"sqlite:///{tmp_path}/mlflow.db"
    run = killed_and_resumed(services.MlFlow(uri=uri), services.MlFlow(uri=uri), tmp_path / "run")
    client = mlflow.MlflowClient(uri)
    (entry,) = client.search_runs([client.get_experiment_by_name("fedsim").experiment_id])
    history = sorted((each.step, each.value) for each in client.get_metric_history(entry.info.run_id, "distance"))
    assert history == list(enumerate(run.metrics["distance"]))


@pytest.mark.parametrize("name", ["wandb", "mlflow"])
def test_a_missing_library_is_one_line(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(services, "find_spec", lambda name: None)
    assert main([*QUICK, f"tracker={name}"]) == 2
    assert capsys.readouterr().err.endswith(f"needs an extra: pip install 'fedsim-ray[{name}]'\n")
    assert not Path("mine").exists()
