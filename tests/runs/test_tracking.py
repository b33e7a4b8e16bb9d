"""Trackers receive every evaluation, change no result, and may fail without ending the run."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from support.trackers import killed_and_resumed

import fedsim
from fedsim.cli.main import main
from fedsim.runs.monitoring import tracking as tensorboard
from fedsim.strategies.fedbuff import FedBuff

QUICK = ["problem=quadratic", "clients=8", "cohort=2", "rounds=4", "strategy=fedbuff"]


class StoringTracker(fedsim.Tracker):
    """Stores everything it receives."""

    def __init__(self) -> None:
        self.rows: list[dict[str, float]] = []
        self.starts: list[tuple[Path | None, int]] = []
        self.ends: list[Any] = []

    def begin(self, folder: Path | None, config: Mapping[str, Any], first_round: int) -> None:
        self.starts.append((folder, first_round))

    def evaluated(self, row: Mapping[str, float]) -> None:
        self.rows.append(dict(row))

    def end(self, summary: Mapping[str, Any] | None) -> None:
        self.ends.append(summary)


def run(tracker: fedsim.Tracker | None, **more: Any) -> fedsim.Run:
    options = {"problem": fedsim.Quadratic(), "stop": fedsim.Stop(rounds=4), "clients": 8, "cohort": 2} | more
    return fedsim.simulate(FedBuff(), tracker=tracker, **options)


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def last_rows(rows: list[dict[str, float]]) -> pd.DataFrame:
    """The received rows; of several rows for one moment the last."""
    return pd.DataFrame(rows).drop_duplicates(["round", "time"], keep="last").reset_index(drop=True)


def test_a_tracker_receives_all_metrics_and_the_summary() -> None:
    tracker = StoringTracker()
    result = run(tracker)
    pd.testing.assert_frame_equal(last_rows(tracker.rows), result.metrics, check_dtype=False, check_like=True)
    assert tracker.starts == [(None, 0)]
    assert tracker.ends == [result.summary]


def test_a_last_row_with_more_values_is_sent_again() -> None:
    tracker = StoringTracker()
    problem = fedsim.Classification(client_test=0.2)
    result = run(tracker, problem=problem, client_eval_every=3, stop=fedsim.Stop(rounds=2))
    assert "client_accuracy" in tracker.rows[-1]
    pd.testing.assert_frame_equal(last_rows(tracker.rows), result.metrics, check_dtype=False, check_like=True)


def test_a_tracker_does_not_change_the_identity_of_a_run(folder: Path) -> None:
    for name in ("none", "tensorboard"):
        assert main(["run", *QUICK, f"tracker={name}", f"out={name}"]) == 0
    manifests = [json.loads((folder / name / "manifest.json").read_text()) for name in ("none", "tensorboard")]
    for key in ("config_sha256", "events_sha256", "model_sha256"):
        assert manifests[0][key] == manifests[1][key]
    assert not (folder / "none/tensorboard").exists()
    # The files are the run's own: it may be replaced with them.
    assert main(["run", *QUICK, "out=tensorboard", "overwrite=true"]) == 0
    assert not (folder / "tensorboard/tensorboard").exists()


def test_a_tracker_that_raises_does_not_end_the_run_and_receives_nothing_more(folder: Path) -> None:
    class Broken(StoringTracker):
        def evaluated(self, row: Mapping[str, float]) -> None:
            super().evaluated(row)
            raise OSError("disk full")

    tracker = Broken()
    assert run(tracker, out=folder / "run").summary["stopped"] == "rounds"
    assert len(tracker.rows) == 1
    assert tracker.ends == []
    assert "Broken receives no more metrics: disk full" in (folder / "run/run.log").read_text()


def test_a_resumed_run_sends_the_metrics_after_its_checkpoint(folder: Path) -> None:
    def stop(sim: Any) -> None:
        if sim.round >= 2:
            raise KeyboardInterrupt

    first, second = StoringTracker(), StoringTracker()
    schedule = fedsim.CheckpointSchedule(events=1)
    with pytest.raises(KeyboardInterrupt):
        run(first, out=folder / "run", checkpoint=schedule, observer=stop)
    result = run(second, out=folder / "run", checkpoint=schedule, resume=True)
    assert first.ends == [None]
    ((_, first_round),) = second.starts
    kept = [row for row in first.rows if row["round"] < first_round]
    assert 0 < len(kept) < len(result.metrics)
    pd.testing.assert_frame_equal(last_rows([*kept, *second.rows]), result.metrics, check_dtype=False, check_like=True)


def test_after_a_kill_a_tracker_gets_what_it_may_have_buffered(folder: Path) -> None:
    second = StoringTracker()
    result = killed_and_resumed(StoringTracker(), second, folder / "run")
    assert second.starts == [(folder / "run", 0)]
    pd.testing.assert_frame_equal(last_rows(second.rows), result.metrics, check_dtype=False, check_like=True)
    assert not (folder / "run/checkpoint").exists()


# ---- TensorBoard -----------------------------------------------------------------------------------


def scalars(path: Path) -> dict[str, list[tuple[int, float, float]]]:
    """Step, time and value of every scalar, as TensorBoard reads them."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    found = EventAccumulator(str(path), {"scalars": 0}).Reload()
    return {
        tag: [(each.step, each.wall_time, each.value) for each in found.Scalars(tag)] for tag in found.Tags()["scalars"]
    }


def test_tensorboard_shows_every_metric_over_rounds_and_virtual_time(folder: Path) -> None:
    pytest.importorskip("tensorboard", reason="tensorboard is missing; `make setup` installs it")
    assert main(["run", *QUICK, "tracker=tensorboard", "tracker.folder=boards", "out=runs/mine"]) == 0
    found, metrics = scalars(folder / "boards/mine"), pd.read_parquet("runs/mine/metrics.parquet")
    assert not (folder / "runs/mine/tensorboard").exists()
    for column in ("loss", "distance"):
        steps, times, values = zip(*found[column], strict=True)
        assert steps == tuple(metrics["round"])
        assert times == pytest.approx(metrics["time"])
        assert values == pytest.approx(metrics[column], rel=1e-6)  # it keeps single precision
    assert [value for *_, value in found["run/updates"]] == metrics["updates"].tolist()


def test_tensorboard_missing_is_one_line_before_anything_is_written(
    folder: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(tensorboard, "find_spec", lambda name: None)
    for command in (["run"], ["run", "-m", "seed=0,1"]):
        assert main([*command, *QUICK, "tracker=tensorboard", "out=mine"]) == 2
        said = "fedsim: tracker=tensorboard: needs an extra: pip install 'fedsim-ray[tensorboard]'\n"
        assert capsys.readouterr().err == said
    assert list(folder.iterdir()) == []


def test_runs_of_one_name_are_separate_curves_and_a_replaced_run_is_one(folder: Path) -> None:
    for out, rounds in (("fast/seed0", 4), ("slow/seed0", 3), (None, 2), (None, 1), ("fast/seed0", 2)):
        run(tensorboard.TensorBoard("board"), out=out, overwrite=True, stop=fedsim.Stop(rounds=rounds))
    steps = {each.name: [step for step, *_ in scalars(each)["loss"]] for each in (folder / "board").iterdir()}
    assert steps == {"seed0": [0, 1, 2], "slow-seed0": [0, 1, 2, 3], "run": [0, 1, 2], "run-2": [0, 1]}


def test_files_of_one_curve_are_named_after_different_seconds(folder: Path) -> None:
    """Within a second, a counter decides the order of the names, and 10 comes before 9."""
    for _ in range(3):
        tracker = tensorboard.TensorBoard()
        tracker.begin(folder, {}, first_round=0)
        tracker.end(None)
    assert len({each.name.split(".")[3] for each in (folder / "tensorboard").glob("events.*")}) == 3


def test_tensorboard_has_every_round_once_after_a_kill(folder: Path) -> None:
    killed_and_resumed(tensorboard.TensorBoard(), tensorboard.TensorBoard(), folder / "run")
    assert [step for step, *_ in scalars(folder / "run/tensorboard")["loss"]] == [0, 1, 2, 3, 4]
