"""Run directories on full disks, with links, without locks, and with a changing working directory."""

from __future__ import annotations

import errno
import fcntl
import json
import logging
import os
from contextlib import nullcontext
from pathlib import Path
from typing import Any, BinaryIO

import pandas as pd
import pytest
from matplotlib.figure import Figure
from support import hashes

import fedsim
from fedsim.cli.main import main
from fedsim.core.disk import files
from fedsim.core.messages.repeats import shown_texts
from fedsim.runs.storage import directory as record
from fedsim.strategies.fedbuff import FedBuff


def simulate(out: Path, rounds: int = 8, **more: Any) -> fedsim.Run:
    return fedsim.simulate(
        FedBuff(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=rounds), clients=8, cohort=2, out=out,
        checkpoint=fedsim.CheckpointSchedule(seconds=None, events=6), **more,
    )  # fmt: skip


def contents(folder: Path) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in sorted(folder.rglob("*")) if path.is_file()}


# ---- a full disk ---------------------------------------------------------------------------------


class Disk:
    """A disk of limited size. Deleted and replaced files free space."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.folder, self.room = folder, 10**9
        write_new = files.write_new

        def written(path: Path, content: Any, wait: bool = False) -> None:
            parts = [bytes(each) for each in content]
            if self.used() + sum(map(len, parts)) > self.room:
                raise OSError(errno.ENOSPC, "No space left on device")
            write_new(path, parts, wait)

        for module in (files, record):
            monkeypatch.setattr(module, "write_new", written)

    def used(self) -> int:
        return sum(path.stat().st_size for path in self.folder.rglob("*") if path.is_file())

    def fill(self, _: object = None) -> None:
        self.room = self.used()


@pytest.fixture
def disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(tmp_path, monkeypatch)


def test_a_full_disk_at_the_start_leaves_no_files_and_keeps_the_old_run(tmp_path: Path, disk: Disk) -> None:
    simulate(tmp_path / "old")
    before = contents(tmp_path)
    disk.fill()
    for name, overwrite in (("old", True), ("new", False)):
        with pytest.raises(fedsim.ConfigError, match=f"^out=.*{name}: cannot be written: No space left on device$"):
            simulate(tmp_path / name, overwrite=overwrite, seed=1)
        assert contents(tmp_path) == before
        assert [path.name for path in tmp_path.iterdir()] == ["old"]
    disk.room = 10**9
    run = simulate(tmp_path / "old", overwrite=True, seed=1)
    assert hashes(run) == hashes(simulate(tmp_path / "new", seed=1))


@pytest.mark.parametrize("flush_seconds", [0.0, 1e9])
@pytest.mark.parametrize("at", [2, 5])
def test_a_run_is_saved_completely_when_the_disk_becomes_full(
    tmp_path: Path, disk: Disk, at: int, flush_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.runs.storage.recorder.Recorder.FLUSH_SECONDS", flush_seconds)
    instants: list[list[float]] = [[], [], []]
    whole = simulate(tmp_path / "whole", observer=lambda sim: instants[0].append(sim.now))

    def fill(sim: Any) -> None:
        instants[1].append(sim.now)
        if len(instants[1]) == at:
            disk.fill()

    with pytest.raises(fedsim.SimulationError) as caught:
        simulate(tmp_path / "run", observer=fill)
    assert "run: cannot be written (No space left on device); a checkpoint was saved nevertheless; once" in str(
        caught.value
    )
    assert "continue with: fedsim.simulate(" in str(caught.value)
    disk.room = 10**9
    run = simulate(tmp_path / "run", resume=True, observer=lambda sim: instants[2].append(sim.now))
    assert hashes(run) == hashes(whole)
    pd.testing.assert_frame_equal(run.metrics, whole.metrics)
    # No instant is computed twice: the one in which writing failed is saved before an observer sees it.
    assert len(instants[0]) - len(instants[1]) - len(instants[2]) == 1


@pytest.mark.parametrize("keep_final", [False, True])
@pytest.mark.parametrize("is_reserve_taken", [False, True])
def test_the_results_are_written_into_the_reserve(
    tmp_path: Path, disk: Disk, keep_final: bool, is_reserve_taken: bool
) -> None:
    def run(name: str, rounds: int = 4, **more: Any) -> fedsim.Run:
        return fedsim.simulate(
            FedBuff(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=rounds), clients=8, cohort=2, out=tmp_path / name,
            checkpoint=fedsim.CheckpointSchedule(keep_final=keep_final), **more,
        )  # fmt: skip

    def fill(sim: Any) -> None:
        if sim.stopped:
            disk.room = 0 if is_reserve_taken else disk.used()

    with pytest.raises(fedsim.SimulationError, match="continue with") if is_reserve_taken else nullcontext():
        run("run", observer=fill)
    disk.room = 10**9
    if is_reserve_taken:
        run("run", resume=True)
    assert hashes(fedsim.load(tmp_path / "run")) == hashes(run("whole"))
    if keep_final:
        assert hashes(run("run", rounds=8, resume=True)) == hashes(run("long", rounds=8))


def test_a_run_whose_models_do_not_fit_is_saved_at_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("fedsim.runs.storage.saved_models.SavedModels.write_all", full)
        with pytest.raises(fedsim.SimulationError, match="a checkpoint was saved nevertheless"):
            simulate(tmp_path / "run")
    instants: list[float] = []
    run = simulate(tmp_path / "run", resume=True, observer=lambda sim: instants.append(sim.now))
    whole = simulate(tmp_path / "whole")
    assert (hashes(run), instants) == (hashes(whole), [])
    pd.testing.assert_frame_equal(run.metrics, whole.metrics)


# ---- links ---------------------------------------------------------------------------------------


def stopped(out: Path, at: int = 9) -> None:
    """A run that was stopped after some instants."""
    left = iter(range(at))

    def stop(_: object) -> None:
        if next(left, None) is None:
            raise RuntimeError("stopped")

    with pytest.raises(RuntimeError):
        simulate(out, rounds=20, observer=stop)


@pytest.mark.parametrize("name", ["events.parquet", "checkpoint", "run.log", "config.yaml", ".fedsim-run"])
def test_a_run_is_not_resumed_through_a_link(tmp_path: Path, name: str) -> None:
    """Writing through links could change or delete files outside the run directory."""
    stopped(tmp_path / "run")
    mine = tmp_path / "mine"
    (tmp_path / "run" / name).rename(mine)
    (tmp_path / "run" / name).symlink_to(mine)
    before = contents(tmp_path)
    with pytest.raises(fedsim.ConfigError, match=f"{name} is no plain file or folder"):
        simulate(tmp_path / "run", rounds=20, resume=True)
    with pytest.raises(fedsim.ConfigError, match="will not delete it"):
        simulate(tmp_path / "run", overwrite=True)
    assert contents(tmp_path) == before


def test_a_resumed_run_changes_no_hard_links_and_deletes_only_its_own_files(tmp_path: Path) -> None:
    stopped(tmp_path / "run")
    (tmp_path / "profile").hardlink_to(tmp_path / "run/run.log")
    (tmp_path / "run/events.parquet/notes.txt").write_text("mine")
    (tmp_path / "run/checkpoint/notes.txt").write_text("mine")
    before = (tmp_path / "profile").read_bytes()
    run = simulate(tmp_path / "run", rounds=20, resume=True)
    assert (tmp_path / "profile").read_bytes() == before
    assert (tmp_path / "run/run.log").read_bytes().startswith(before)
    assert sorted(path.name for path in (tmp_path / "run").rglob("notes.txt")) == ["notes.txt"] * 2
    assert hashes(run) == hashes(simulate(tmp_path / "other", rounds=20))


# ---- locks, and where the directory is -----------------------------------------------------------


def test_a_file_system_without_locks_causes_one_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def without(*_: object) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    shown_texts().clear()
    monkeypatch.setattr(fcntl, "flock", without)
    with caplog.at_level(logging.WARNING, "fedsim"):
        for overwrite in (False, True):
            simulate(tmp_path / "run", overwrite=overwrite)
    assert [each.message for each in caplog.records if "locked" in each.message] == [
        "files cannot be locked here (No locks available): do not let two runs write to the same directory"
    ]


def test_a_run_that_changes_the_working_directory_keeps_its_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "elsewhere").mkdir()
    run = simulate(Path("run"), observer=lambda _: os.chdir(tmp_path / "elsewhere"))
    assert run.path == tmp_path / "run"
    assert json.loads((tmp_path / "run/manifest.json").read_text()) == run.manifest
    assert list((tmp_path / "elsewhere").iterdir()) == []


# ---- what report and plot write ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "name"),
    [
        (["report"], "report.csv"),
        (["report", "--html"], "report.html"),
        (["plot", "time"], "figures/time.pdf"),
        (["plot", "time", "--out", "mine.png"], "mine.png"),
    ],
)
def test_files_of_the_user_are_replaced_with_overwrite_only(
    words: list[str], name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def savefig(figure: Figure, file: Path | BinaryIO, **options: object) -> None:  # drawing takes seconds
        (file.write_bytes if isinstance(file, Path) else file.write)(b"a picture")

    monkeypatch.setattr(Figure, "savefig", savefig)
    monkeypatch.chdir(tmp_path)
    simulate(tmp_path / "runs/one", rounds=2)
    path = tmp_path / name if "mine" in name else tmp_path / "runs" / name
    command = list(words)
    command.insert(2 if words[0] == "plot" else 1, "runs")
    assert main(command) == 0
    assert main(command) == 0  # these are fedsim's own
    path.write_text("my notes")
    before = contents(tmp_path)
    assert main(command) == 2
    assert f"{name}: exists, and is not as fedsim has written it" in capsys.readouterr().err
    assert contents(tmp_path) == before
    assert main([*command, "--overwrite"]) == 0
    assert path.read_bytes() != b"my notes"


def test_a_tilde_is_the_home_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    assert simulate(Path("~/run"), rounds=1).path == tmp_path / "run"
    assert [path.name for path in tmp_path.iterdir()] == ["run"]


@pytest.mark.parametrize("opens", [record.RunDirectory.reopen, lambda path: simulate(path, overwrite=True)])
def test_a_run_is_in_use_while_it_renames_a_draft(tmp_path, monkeypatch, opens):
    path, walk = tmp_path / "run", os.walk
    simulate(path, rounds=1)
    writer = record.RunDirectory.reopen(path)

    def with_renamed_draft(top):
        return ((folder, folders, [*names, ".manifest.json.1.draft"]) for folder, folders, names in walk(top))

    monkeypatch.setattr(os, "walk", with_renamed_draft)
    with pytest.raises(fedsim.ConfigError, match="another"):
        opens(path)
    monkeypatch.undo()
    writer.close()


def test_damaged_rows_are_noticed(tmp_path: Path) -> None:
    """Each flipped bit is noticed, or changes no row."""
    simulate(tmp_path / "run")
    directory = record.RunDirectory.reopen(tmp_path / "run")
    part = sorted((tmp_path / "run/events.parquet").iterdir())[-1]
    part = part.rename(part.with_name("part-000000.parquet"))
    sound, count = part.read_bytes(), len(pd.read_parquet(part))
    (table,) = directory.read_parts("events", 1, count)
    noticed = 0
    for place in range(0, len(sound), 5):
        part.write_bytes(sound[:place] + bytes([sound[place] ^ 1 << place % 8]) + sound[place + 1 :])
        try:
            assert directory.read_parts("events", 1, count)[0].equals(table), place
        except fedsim.FedsimError:
            noticed += 1
    assert noticed > len(sound) // 10
    directory.close()
