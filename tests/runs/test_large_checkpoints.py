"""The memory, disk space and time that checkpoints take."""

from __future__ import annotations

import errno
import gc
import itertools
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
from fedsim.core.disk import files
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


@pytest.mark.parametrize(
    ("settings", "costs", "gaps", "logged"),
    [
        ({}, [0], [60, 60, 60, 60], None),
        ({}, [10], [60, 150, 150, 150], "INFO checkpoints take 10 s, so checkpoint.seconds is extended to 150 s"),
        ({}, [600, 0], [30, 60, 60, 60], None),
        ({}, [0, 0, 600, 0], [60, 60, 30, 60], None),
        ({}, [10, 10, 600, 0], [60, 150, 150, 150, 60], "extended to 150 s"),
        ({}, [600], [30, 1800], "extended to 1800 s"),
        ({"events": 1}, [10], [30, 30, 30, 30], None),
        ({"seconds": 60}, [10], [60, 60, 60, 60], None),
        ({"seconds": 60}, [20], [60, 60, 60, 60], "WARNING checkpoint.seconds=60: checkpoints take 25% of"),
        ({"seconds": 60}, [0, 600, 0], [60, 30, 60, 60], None),
        ({"seconds": 1}, [2], [30, 30, 30, 30], None),
    ],
)
def test_only_the_default_interval_grows_with_the_usual_duration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: Any, costs: list[int], gaps: list[int], logged: Any
) -> None:
    """On a made-up clock, an instant takes 30 s. Checkpoints take ``costs``, of which the last one repeats."""
    clock, saved_after = SimpleNamespace(working=0, writing=0), []
    durations = itertools.chain(costs, itertools.repeat(costs[-1]))
    on_instant = recorder.Recorder.on_instant

    def work(*arguments: Any) -> None:
        clock.working += 30
        on_instant(*arguments)

    def write(*_: Any) -> None:
        clock.writing += next(durations)
        saved_after.append(clock.working)

    monkeypatch.setattr(recorder, "time", SimpleNamespace(monotonic=lambda: clock.working + clock.writing))
    monkeypatch.setattr(recorder.Recorder, "on_instant", work)
    monkeypatch.setattr(CheckpointFolder, "write", write)
    simulate(tmp_path / "run", size=1, rounds=sum(gaps) // 60 + 2, checkpoint=fedsim.CheckpointSchedule(**settings))
    assert [later - earlier for earlier, later in itertools.pairwise(saved_after)][: len(gaps)] == gaps
    lines = [line for line in (tmp_path / "run/run.log").read_text().splitlines() if "checkpoint.seconds" in line]
    assert len(lines) == bool(logged)
    assert all(logged in line for line in lines)
