"""The memory, disk space and time that checkpoints take."""

from __future__ import annotations

import errno
import gc
import os
import tracemalloc
import weakref
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from support import hashes

import fedsim
from fedsim.core import files
from fedsim.runs.storage import checkpoint, recorder
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.strategies.fedavg import FedAvg


class WithTensors(FedAvg):
    def __init__(self, count: int, size: int) -> None:
        super().__init__()
        self.count, self.size = count, size

    def start(self, fed: fedsim.Federation) -> None:
        super().start(fed)
        self.tensors = [torch.ones(self.size, dtype=torch.uint8) for _ in range(self.count)]


def simulate(out: Path | None, count: int = 1, size: int = 10**6, rounds: int = 4, **more: Any) -> fedsim.Run:
    more.setdefault("checkpoint", fedsim.CheckpointSchedule(seconds=None, events=2))
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(
        WithTensors(count, size), fedsim.Quadratic(), stop=stop, clients=4, cohort=2, out=out, **more
    )


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 1000])
def test_a_state_is_checked_written_and_read_without_a_copy(tmp_path: Path, count: int) -> None:
    size, schedule = 4 * 10**7, fedsim.CheckpointSchedule(keep_final=True)
    simulate(tmp_path / "imports")
    tracemalloc.start()  # it counts Python's bytes, but no tensors
    try:
        for rounds in (1, 2):
            simulate(tmp_path / "run", count, size // count, rounds, checkpoint=schedule, resume=rounds == 2)
        assert tracemalloc.get_traced_memory()[1] < 0.75 * size
    finally:
        tracemalloc.stop()


def test_a_loaded_tensor_is_freed_as_soon_as_the_run_replaces_it(tmp_path: Path) -> None:
    state: dict[str, Any] = {"models": torch.ones(3)}
    state["cycle"] = (state,)
    folder = CheckpointFolder(tmp_path, {}, [])
    folder.write(state)
    gc.disable()
    try:
        loaded = folder.newest()
        memory = weakref.ref(loaded.pop("models").untyped_storage())
        assert memory() is None
    finally:
        gc.enable()


def test_a_saved_tensor_can_still_grow(tmp_path: Path) -> None:
    tensor = torch.ones(2**16)
    CheckpointFolder(tmp_path, {}, []).write(tensor)
    assert len(tensor.resize_(2**17)) == 2**17


def test_the_reserve_has_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoint, "LARGEST_RESERVE", 3_000_000)
    folder, sizes = CheckpointFolder(tmp_path, {}, []), []
    for call, size in ((folder.reserve, 10**7), (folder.reserve, 10), (folder.enlarge_reserve, 10**7)):
        call(size)
        sizes.append((tmp_path / "reserve").stat().st_size)
    assert sizes == [3_000_000, 10, 3_000_000]


def limit_disk(monkeypatch: pytest.MonkeyPatch, folder: Path, capacity: float) -> None:
    write_new = files.write_new

    def limited(path: Path, *arguments: Any) -> None:
        write_new(path, *arguments)
        if sum(each.stat().st_size for each in folder.rglob("*")) > capacity:
            path.unlink()
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(files, "write_new", limited)
    monkeypatch.setattr(checkpoint, "LARGEST_RESERVE", 10**5)


def test_room_for_two_checkpoints_is_enough(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit_disk(monkeypatch, tmp_path, 2.5e6)
    assert simulate(tmp_path / "run").finished


def test_a_checkpoint_stays_if_the_next_one_does_not_fit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        limit_disk(patch, tmp_path, 1.5e6)
        with pytest.raises(fedsim.SimulationError, match=r"its last checkpoint is from .* continue with"):
            simulate(tmp_path / "run")
    assert hashes(simulate(tmp_path / "run", resume=True)) == hashes(simulate(None))
    assert "run resumed at" in (tmp_path / "run/run.log").read_text()


def test_a_damaged_checkpoint_makes_room_and_not_the_good_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for state in ("older", "newer"):
        CheckpointFolder(tmp_path, {}, []).write(state)
    (tmp_path / "checkpoint-000002").write_bytes(b"damaged")
    folder = CheckpointFolder(tmp_path, {}, [])
    folder.newest()
    limit_disk(monkeypatch, tmp_path, 0)
    with pytest.raises(OSError, match="No space"):
        folder.write("newest")
    folder.make_room()
    assert folder.newest() == "older"


@pytest.mark.parametrize(("cost", "events", "expected"), [(0, None, 20), (10, None, 8), (10, 1, 41)])
def test_slow_checkpoints_are_written_less_often(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cost: int, events: int | None, expected: int
) -> None:
    """On a made-up clock, each of 41 instants takes 30 s, and a checkpoint takes ``cost``."""
    instants: list[Any] = []
    written: list[Any] = []
    on_instant = recorder.Recorder.on_instant
    monkeypatch.setattr(recorder, "time", SimpleNamespace(monotonic=lambda: 30 * len(instants) + cost * len(written)))
    monkeypatch.setattr(recorder.Recorder, "on_instant", lambda *both: instants.append(0) or on_instant(*both))
    monkeypatch.setattr(CheckpointFolder, "write", written.append)
    simulate(tmp_path / "run", rounds=20, checkpoint=fedsim.CheckpointSchedule(events=events))
    assert (len(instants), len(written)) == (41, expected)
    assert (tmp_path / "run/run.log").read_text().count("checkpoint.seconds is extended to 150 s") == bool(cost)
