"""Weights & Biases and MLflow receive the metrics of a run, through their real clients and without a network."""

from __future__ import annotations

import errno
import json
import shutil
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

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


@pytest.mark.parametrize("code", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_the_store_of_mlflow_is_used_on_a_file_system_without_locks(code, tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("fcntl.flock", Mock(side_effect=OSError(code, "no locks")))
    monkeypatch.setattr("time.sleep", Mock(side_effect=AssertionError("waits for the lock")))
    with services._one_at_a_time(f"sqlite:///{tmp_path}/mlflow.db"):
        (tmp_path / "mlflow.db").touch()
    assert (tmp_path / "mlflow.db").exists()


def mlflow_rounds(uri: str) -> list[list[int]]:
    import mlflow

    client = mlflow.MlflowClient(uri)
    entries = client.search_runs([client.get_experiment_by_name("fedsim").experiment_id])
    return sorted(sorted(each.step for each in client.get_metric_history(one.info.run_id, "time")) for one in entries)


@pytest.mark.filterwarnings("ignore:::mlflow", "ignore:::sqlalchemy")
def test_an_entry_follows_its_run_and_is_shared_with_no_other(tmp_path: Path) -> None:
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    start = [*QUICK, "tracker=mlflow", f"tracker.uri='{uri}'"]
    assert main(start) == 0
    Path("mine/checkpoint/entry").unlink()  # in its first folder, a run finds its entry without this file
    assert main(["resume", "mine", "rounds=3"]) == 0
    Path("mine").rename("moved")
    assert main(start) == main(["resume", "moved", "rounds=4"]) == 0
    assert mlflow_rounds(uri) == [[*range(3)], [*range(5)]]
    shutil.copytree("moved", "copy")
    assert main(["resume", "copy", "rounds=6"]) == main(["resume", "moved", "rounds=5"]) == 0
    assert main([*start, "overwrite=true"]) == 0
    assert mlflow_rounds(uri) == [[*range(3)], [*range(3)], [*range(6)], [*range(7)]]


def study(rounds: int, *words: str, out: str) -> None:
    settings = {"problem": "quadratic", "clients": 4, "cohort": 2}
    content = {
        "settings": settings,
        "budget": {"rounds": rounds},
        "seeds": [0],
        "methods": {"A": {"strategy": "fedavg"}},
    }
    fedsim.compare(content, "hydra/launcher=basic", "checkpoint.keep_final=true", *words, out=out)


@pytest.mark.filterwarnings("ignore:::mlflow", "ignore:::sqlalchemy")
def test_a_longer_run_of_a_study_has_its_whole_curve(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    uri = f"sqlite:///{tmp_path}/mlflow.db"
    for rounds in (2, 4):
        study(rounds, "tracker=mlflow", f"tracker.uri='{uri}'", out="study")
    assert "continue from a smaller budget" in capsys.readouterr().err
    assert mlflow_rounds(uri) == [[*range(3)], [*range(5)]]


def wandb_entries() -> list[tuple[str, str, int]]:
    """The id, the group and the number of rows of each offline run, sorted by this number."""
    import wandb

    wandb.teardown()
    entries = []
    for file in Path("wandb").glob("offline-run-*/*.wandb"):
        run = next(each.run for each in records(file) if each.HasField("run"))
        entries.append((run.run_id, run.run_group, sum(each.HasField("history") for each in records(file))))
    return sorted(entries, key=lambda each: each[2])


@pytest.mark.filterwarnings("ignore:.*resume")
def test_wandb_has_one_id_for_a_moved_run() -> None:
    assert main([*QUICK, "tracker=wandb"]) == 0
    ((run_id, group, _),) = wandb_entries()
    shutil.rmtree("wandb")
    Path("mine").rename("moved")
    assert main(["resume", "moved", "rounds=4"]) == 0
    assert wandb_entries() == [(run_id, group, 5)]  # offline, the library resumes nothing


def test_two_studies_of_one_name_are_two_groups_in_wandb() -> None:
    for out in ("one/study", "two/study"):
        study(1, "tracker=wandb", "seed=0,1", out=out)
    assert sorted(Counter(group for _, group, _ in wandb_entries()).values()) == [2, 2]


@pytest.mark.parametrize("name", ["wandb", "mlflow"])
def test_a_missing_library_is_one_line(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(services, "find_spec", lambda name: None)
    assert main([*QUICK, f"tracker={name}"]) == 2
    assert capsys.readouterr().err.endswith(f"needs an extra: pip install 'fedsim-ray[{name}]'\n")
    assert not Path("mine").exists()
