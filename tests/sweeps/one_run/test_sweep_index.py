"""A sweep as a table and on a screen."""

from __future__ import annotations

import contextlib
import io
import json
import os
import pty
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pandas as pd
import pytest
from rich.console import Console

from fedsim.cli.main import main
from fedsim.configuration.compose import compose_run
from fedsim.runs.monitoring.progress import SweepProgress, shorten, time_left
from fedsim.runs.storage.directory import RunDirectory
from fedsim.sweeps.one_run.index import Index

QUICK = ["problem=quadratic", "clients=8", "cohort=2", "rounds=2"]


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


def finished(path: Path, time: float, distance: float) -> None:
    """What the index reads of a complete run."""
    path.mkdir(parents=True, exist_ok=True)
    numbers = {"round": 2, "updates": 4, "up_bytes": 10, "down_bytes": 20}
    summary = {"stopped": "rounds", "time": time, "metrics": {"distance": distance, "loss": None}, **numbers}
    (path / "summary.json").write_text(json.dumps(summary))
    hashes = {f"{name}_sha256": name for name in ("config", "code", "model", "events")}
    (path / "manifest.json").write_text(json.dumps({"wall_seconds": 0.5, **hashes}))
    (path / "config.yaml").write_text("{}")


# ---- the table -------------------------------------------------------------------------------------


def test_index_holds_the_numbers_of_every_members_records(folder: Path) -> None:
    sweep = ["run", "-m", *QUICK, "strategy=fedavg,fedbuff", "seed=range(1)", "local.lr=0.2", "out=sweep"]
    assert main(sweep) == 0
    table = pd.read_parquet("sweep/index.parquet")
    pd.testing.assert_frame_equal(table, pd.read_csv("sweep/index.csv"), check_dtype=False)
    assert table[["member", "strategy", "seed", "local.lr", "rounds"]].to_numpy().tolist() == [
        [strategy, strategy, 0, 0.2, 2] for strategy in ("fedavg", "fedbuff")
    ]
    for row in table.to_dict("records"):
        summary = json.loads(Path(row["path"], "summary.json").read_text())
        manifest = json.loads(Path(row["path"], "manifest.json").read_text())
        assert row["status"] == "complete"
        assert (row["virtual_seconds"], row["updates_done"]) == (summary["time"], summary["updates"])
        assert row["final_distance"] == summary["metrics"]["distance"]
        for name in ("config_sha256", "code_sha256", "model_sha256", "events_sha256"):
            assert row[name] == manifest[name]
    # Another sweep into the same folder: all that lies there has a row, also under the keys of the first.
    assert main(["run", "-m", *QUICK, "strategy=fedavg", "cohort=4", "seed=3", "out=sweep"]) == 0
    both = pd.read_parquet("sweep/index.parquet").set_index("member")
    assert sorted(both["path"]) == sorted([*table["path"], "sweep/0"])
    assert both.loc["0", ["local.lr", "cohort", "seed"]].tolist() == [0.1, 4, 3]
    assert both.loc["fedbuff", ["local.lr", "cohort", "status"]].tolist() == [0.2, 2, "complete"]


def test_index_is_whole_while_members_are_waiting_running_or_failed(folder: Path) -> None:
    index = Index(folder, ["strategy=fedavg", "seed=0,1,2", "pool.group=3", "hydra.verbose=true", "out=x"])
    for seed in range(4):
        index.add(f"seed{seed}", *compose_run([*QUICK, f"seed={seed}"], folder), "waiting")
    assert index.settings == ["strategy", "seed"]  # how it runs and where it goes make no other run
    finished(folder / "seed0", 7.5, 0.25)
    for name, status in (("seed0", "complete"), ("seed1", "failed"), ("seed2", "running")):
        index.set(name, status=status)
    index.write()
    table = pd.read_parquet(folder / "index.parquet")
    assert table["status"].tolist() == ["complete", "failed", "running", "waiting"]
    assert table["virtual_seconds"].isna().tolist() == [False, True, True, True]
    assert table.loc[0, ["virtual_seconds", "final_distance", "model_sha256"]].tolist() == [7.5, 0.25, "model"]
    assert {path.name for path in folder.iterdir()} == {"seed0", "index.csv", "index.parquet"}


def test_index_has_what_other_jobs_have_done(folder: Path) -> None:
    config, choices = compose_run(QUICK, folder)
    names = ["done", "busy", "left", "failed", "untouched", "to_extend"]
    RunDirectory.create("to_extend").close()
    finished(folder / "to_extend", 1.0, 0.5)
    index = Index(folder, ["seed=0,1"])
    for name in names:
        index.add(name, config, choices, "failed" if name == "failed" else "waiting")
    for name in ("done", "left", "failed"):
        RunDirectory.create(name).close()
    finished(folder / "done", 7.5, 0.25)
    Index(folder, ["local.lr=0.3"]).write()
    with contextlib.closing(RunDirectory.create("busy")):
        index.write()
    table = pd.read_csv("index.csv", index_col="member").loc[names]
    assert table["status"].tolist() == ["complete", "running", "stopped", "failed", "waiting", "waiting"]
    assert table["final_distance"].dropna().to_dict() == {"done": 0.25}
    assert set(table["local.lr"]) == {0.1}
    index.write()
    assert pd.read_csv("index.csv", index_col="member").loc["busy", "status"] == "stopped"


def test_a_run_that_ends_during_the_last_write_is_complete(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    index = Index(folder, [])
    index.add("other", *compose_run(QUICK, folder), "waiting")
    RunDirectory.create("other").close()

    def write_late(path: Path, chunks: list[bytes]) -> None:
        finished(folder / "other", 7.5, 0.25)
        path.write_bytes(b"".join(chunks))

    monkeypatch.setattr("fedsim.sweeps.one_run.index.write", write_late)
    index.write()
    assert pd.read_csv("index.csv")["status"].tolist() == ["complete"]


def test_values_of_several_kinds_become_texts(folder: Path) -> None:
    index = Index(folder, ["local.steps=null,5", "problem.precision=float32", "strategy.weighting=samples"])
    for number, steps in enumerate(("null", "5")):
        index.add(str(number), *compose_run([f"local.steps={steps}"], folder), "waiting")
    index.write()
    table = pd.read_csv(folder / "index.csv")
    assert table["local.steps"].isna().tolist() == [True, False]
    assert table["strategy.weighting"].tolist() == ["samples", "samples"]


@pytest.mark.parametrize("name", ["index.csv", "index.parquet", "multirun.yaml", "thesis.tex"])
def test_a_folder_that_holds_something_else_is_left_alone(
    name: str, folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (folder / "mine").mkdir()
    (folder / "mine" / name).write_text("city,value\nOslo,3\n")
    assert main(["run", "-m", *QUICK, "seed=0,1", "out=mine"]) == 2
    assert re.search(rf"out=mine: .*{name}.* give another directory", capsys.readouterr().err)
    assert [path.name for path in (folder / "mine").iterdir()] == [name]
    assert (folder / "mine" / name).read_text() == "city,value\nOslo,3\n"


# ---- the screen ------------------------------------------------------------------------------------


def test_time_left_goes_on_as_before() -> None:
    assert time_left(60.0, 3.0, 12.0) == 180.0
    assert time_left(60.0, 2.5, 10.0) == 180.0
    assert time_left(5.0, 0.0, 10.0) is None
    assert time_left(5.0, 10.0, 10.0) == 0.0


def test_the_estimate_leaves_out_the_start_and_waits_for_a_tenth(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr("fedsim.runs.monitoring.progress.time", SimpleNamespace(monotonic=lambda: now[0]))
    screen, lines = SweepProgress("mine", 80, Console(file=io.StringIO())), []
    now[0] = 30.0  # the processes have started; from now on a run takes half a second
    for run in range(10):
        now[0] += 0.5
        screen.start(str(run))
        screen.end(str(run), succeeded=True)
        lines.append(screen.status().partition(" · about ")[2])
    assert lines == [*[""] * 8, "35.5 s left", "35.0 s left"]


@pytest.mark.parametrize(("resumed_at", "hours"), [(0.0, 100), (0.5, 95)])
def test_a_long_study_gets_an_early_estimate(resumed_at: float, hours: int, monkeypatch: pytest.MonkeyPatch) -> None:
    now, stream = [0.0], io.StringIO()
    monkeypatch.setattr("fedsim.runs.monitoring.progress.time", SimpleNamespace(monotonic=lambda: now[0]))
    screen = SweepProgress("tuning", 10, Console(file=stream))
    screen.final_runs = 3
    screen.start("a")
    for seconds in range(0, 80, 10):  # a run takes ten hours
        now[0] = seconds
        screen.update("a", resumed_at + seconds / 36_000, "")
    assert stream.getvalue().endswith(f"about {hours}.0 h left · then 30.0 h for 3 final runs\n")


def test_screen_counts_what_is_done_running_failed_and_waiting() -> None:
    stream = io.StringIO()
    with SweepProgress("mine", 5, Console(file=stream, force_terminal=True, width=120)) as screen:
        assert screen.status() == "0 of 5 done · 0 running · 5 waiting"
        for name in ("a", "b", "c"):
            screen.start(name)
        screen.update("a", 0.5, "12.0 s · round 3")
        screen.end("b", succeeded=False)
        screen.end("c", succeeded=True)
        assert screen.status().startswith("1 of 5 done · 1 running · [red]1 failed[/red] · 2 waiting · about ")
        screen._display.refresh()
    shown = stream.getvalue()
    assert "12.0 s · round 3" in shown
    assert "50%" in shown  # of both a and the whole: 2.5 of 5


@pytest.mark.parametrize("width", [60, 80, 200])
def test_screen_says_what_counts_whatever_the_width(width: int) -> None:
    stream = io.StringIO()
    names = [f"fedcompass_dirichlet_alpha0.1_lr0.05_seed{seed}" for seed in range(20)]
    with SweepProgress(
        "compass_2026-11-22", 200, Console(file=stream, force_terminal=True, width=width, height=40)
    ) as screen:
        for name in names:
            screen.start(name)
        for name in names[:10]:
            screen.end(name, succeeded=name < names[5])
        for name in names[10:]:
            screen.update(name, 0.0, "round 0")
            screen.update(name, 0.37, "12.3 min · round 37 · 1480 updates · staleness 3.2 · accuracy 0.8123")
        stream.truncate(0)
        screen._display.refresh()
        line = screen.status().replace("[red]", "").replace("[/red]", "").rpartition(" · about ")[0]
    shown = " ".join(re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", stream.getvalue()).split())
    assert line in shown
    assert re.search(r" · about [\d.]+ \w+ left", shown)
    for name in names[10:]:  # by what tells it from the others, and how far it is
        assert re.search(f"{name[-6:]} .*?37% 12.3 min · round", shown), name


def test_long_names_lose_their_middle() -> None:
    assert shorten("fedavg_seed1", 12) == "fedavg_seed1"
    assert shorten("fedavg_lr0.05_seed1", 13) == "feda…05_seed1"
    assert len(shorten("a" * 99, 16)) == 16


def test_screen_is_quiet_in_a_pipe() -> None:
    stream = io.StringIO()
    with SweepProgress("mine", 2, Console(file=stream)) as screen:
        screen.start("a")
        screen.end("a", succeeded=True)
    assert stream.getvalue() == ""


def test_a_sweep_on_a_terminal_shows_all_of_it_and_lines_of_members_whole(folder: Path) -> None:
    chunks: list[bytes] = []

    def read(descriptor: int) -> bytes:
        chunks.append(os.read(descriptor, 4096))
        return chunks[-1]

    sweep = ["run", "-m", "-j", "2", *QUICK[:3], "rounds=1500", "seed=0,1,2", "out=sweep"]
    before = sys.stdin
    try:
        status = pty.spawn([sys.executable, "-m", "fedsim.cli.main", *sweep], read)
    finally:
        sys.stdin = before
    shown = b"".join(chunks).decode()
    assert os.waitstatus_to_exitcode(status) == 0
    assert "0 of 3 done · 2 running · 1 waiting" in shown
    assert "round " in shown  # where a member is
    assert "left" in shown
    for seed in (0, 1, 2):
        assert re.search(rf"seed{seed}  \w+ \S+ +round 1500 ", shown)
