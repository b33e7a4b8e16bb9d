"""Checkpoints: what they can contain, how often they are written, and that loading one executes no code."""

from __future__ import annotations

import dataclasses
import enum
import hashlib
import io
import math
import os
import pickle
import subprocess
import sys
import threading
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pytest
import torch

import fedsim
from fedsim.runs.storage.checkpoint import CheckpointFolder
from fedsim.runs.storage.serialization import KIND, CheckpointError
from fedsim.strategies.fedbuff import FedBuff


@dataclasses.dataclass(frozen=True)
class Note:
    text: str
    twin: Any = None


class Colour(enum.Enum):
    RED = (1,)


class Slotted:
    __slots__ = ("x", "y")


class Pair(NamedTuple):
    left: int
    right: Any


class Loud:
    """Raises whenever one of its methods is called."""

    y: int

    def __init__(self, *_: Any) -> None:
        raise AssertionError

    __new__ = __setattr__ = __setstate__ = __getattr__ = __init__  # type: ignore[assignment]


class Evil:
    def __reduce__(self) -> Any:
        return os.system, ("touch pwned",)


@pytest.mark.parametrize(
    "payload",
    [
        Evil.__reduce__,
        os.system,
        subprocess.Popen,
        getattr,
        fedsim.simulate,
        fedsim.Quadratic(),
        threading.Lock(),
        np.array([None, "x"], dtype=object),
        np.zeros(2, dtype=[("a", "i4"), ("b", "O")]),
        torch.nn.Parameter(torch.zeros(2)),
        torch.zeros(2, requires_grad=True) * 2,
        type("Mine", (dict,), {})(a=1),
    ],
    ids=lambda payload: type(payload).__name__,
)
def test_values_that_cannot_be_restored_are_rejected_when_saving(payload: Any, tmp_path: Path) -> None:
    folder = CheckpointFolder(tmp_path, {}, [Note("a")])
    with pytest.raises(CheckpointError, match="contains "):
        folder.write({"state": payload})
    assert list(tmp_path.iterdir()) == []


def craft(folder: Path, content: bytes) -> None:
    """Write a crafted checkpoint file with a valid digest."""
    (folder / "checkpoint-000001").write_bytes(hashlib.sha256(content).digest() + content)


def saved(value: Any) -> bytes:
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def made(name: str, kind: str = "object", **more: Any) -> dict[str, Any]:
    return {KIND: kind, "class": name, "state": {}, "items": [], "name": "work", **more}


REJECTED: dict[str, Any] = {
    "a class": made("subprocess:Popen", state={"args": "touch pwned"}),
    "a function": made("os:system"),
    "a class of ours": made("fedsim.runs.directory:RunDirectory"),
    "a builtin": made("builtins:object"),
    "an enum that is none": made("fedsim.simulation.state.live_tasks:LiveTask", "member"),
    "a tuple that is none": made("fedsim.simulation.state.live_tasks:LiveTask", "tuple"),
    "an attribute that calls": made("fedsim.simulation.state.live_tasks:LiveTask.moved"),
    "a name of another module": made("test_checkpoints:os.system"),
    "an unloaded module": made("antigravity:fly"),
    "no kind": {"a": 1},
    "another kind": made("test_checkpoints:Note", "__init__"),
    "an unknown shared object": {KIND: "shared", "name": "nobody"},
    "a factory": {KIND: "defaultdict", "keys": [], "values": [], "factory": "eval"},
    "a dtype of objects": {KIND: "scalar", "dtype": "|O", "value": []} | {"dtype": "O8x"},
    "code when it is read": Evil(),
    "a class of torch's": torch.nn.Linear(1, 1),
}


@pytest.mark.parametrize("case", REJECTED)
def test_a_crafted_checkpoint_is_rejected_without_executing_code(
    case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    craft(tmp_path, saved([REJECTED[case]]))
    with pytest.raises(CheckpointError, match="checkpoint-000001: "):
        CheckpointFolder(tmp_path, {"federation": object()}, [Note("a")]).newest()
    assert not (tmp_path / "pwned").exists()
    assert "antigravity" not in sys.modules


def test_no_method_of_a_restored_class_is_called(tmp_path: Path) -> None:
    craft(tmp_path, saved(made("test_checkpoints:Loud", state={"x": 1, "y": 2})))
    loud = CheckpointFolder(tmp_path, {}, [Note("a")]).newest()
    assert vars(loud) == {"x": 1, "y": 2}


@pytest.mark.parametrize("content", [b"", b"[]", b"PK", saved(1)[:-90], pickle.dumps(Evil())])
def test_other_files_are_rejected(content: bytes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    craft(tmp_path, content)
    with pytest.raises(CheckpointError, match="checkpoint-000001: cannot be read"):
        CheckpointFolder(tmp_path, {}, []).newest()
    assert not (tmp_path / "pwned").exists()


def test_every_flipped_bit_is_noticed(tmp_path: Path) -> None:
    folder = CheckpointFolder(tmp_path, {}, [])
    folder.write([torch.arange(9.0), 1])
    (path,) = tmp_path.iterdir()
    sound = path.read_bytes()
    for place in range(0, len(sound), 41):
        path.write_bytes(sound[:place] + bytes([sound[place] ^ 1 << place % 8]) + sound[place + 1 :])
        with pytest.raises(CheckpointError, match="is damaged"):
            folder.newest()


def test_all_types_of_state_are_restored_and_shared_memory_is_shared_again(tmp_path: Path) -> None:
    tensor, array = torch.arange(12.0), np.arange(6.0).reshape(2, 3)
    slotted = Slotted()
    slotted.x = [1]
    loop: list[Any] = [1]
    loop.append(loop)
    note = Note("a", slotted)
    grad = torch.ones(3, requires_grad=True)
    state = {
        "views": [tensor[2:], tensor.view(3, 4).t(), tensor.numpy()],
        "arrays": [array, array[1], array.T[::-1], torch.from_numpy(array)],
        "notes": [note, note, Colour.RED, Pair(1, note), slotted, loop],
        "containers": [deque([1, 2], maxlen=2), defaultdict(list, {1: [2]}), Counter("aab"), OrderedDict(a=1)],
        "odd": [b"\x00", range(3), frozenset({2}), torch.Size([2]), grad, np.zeros((0, 3)), {(1, "a"), 2}],
    }
    folder = CheckpointFolder(tmp_path, {}, [note])
    folder.write(state)
    back = folder.newest()
    back["views"][0][0] = 77.0
    assert back["views"][1][2, 0] == 77.0
    assert back["views"][2][2] == 77.0
    assert back["views"][1].stride() == tensor.view(3, 4).t().stride()
    back["arrays"][0][1, 0] = -5.0
    assert back["arrays"][1][0] == back["arrays"][2][2, 1] == back["arrays"][3][1, 0] == -5.0
    first, second, colour, pair, slots, circle = back["notes"]
    assert first is second is pair.right
    assert colour is Colour.RED
    assert type(pair) is Pair
    assert slots is first.twin
    assert slots.x == [1]
    assert not hasattr(slots, "y")
    assert circle[1] is circle
    assert back["containers"] == state["containers"]
    assert [type(each) for each in back["containers"]] == [type(each) for each in state["containers"]]
    assert back["containers"][0].maxlen == 2
    assert back["odd"][:4] == state["odd"][:4]
    assert back["odd"][4].requires_grad
    assert back["odd"][5].shape == (0, 3)
    assert back["odd"][6] == {(1, "a"), 2}


def test_arrays_that_overlap_otherwise_are_rejected(tmp_path: Path) -> None:
    array = np.arange(6.0)
    with pytest.raises(CheckpointError, match="overlap in memory"):
        CheckpointFolder(tmp_path, {}, []).write([array, torch.from_numpy(array[2:])])


def test_values_and_tensors_are_restored_to_the_bit(tmp_path: Path) -> None:
    tensor = torch.arange(12, dtype=torch.float32).reshape(3, 4)
    federation = object()
    state = {
        "view": tensor.t(),
        "row": tensor[1],
        "twice": [tensor, tensor],
        "kinds": [torch.tensor(3), torch.tensor([True]), torch.ones(2, dtype=torch.bfloat16), torch.empty(0)],
        "array": np.arange(5)[::2],
        "numbers": [np.float64(0.1), np.int32(4), 1 << 70, float("nan"), None, 1.5 + 2j],
        "sets": {frozenset({1}), ("a", 2)},
        "dtype": (torch.bfloat16, torch.int8),
        "fed": federation,
    }
    folder = CheckpointFolder(tmp_path, {"federation": federation}, [])
    folder.write(state)
    back = folder.newest()
    assert torch.equal(back["view"], tensor.t())
    assert torch.equal(back["row"], tensor[1])
    assert back["twice"][0] is back["twice"][1]
    for one, other in zip(back["kinds"], state["kinds"], strict=True):
        assert one.dtype == other.dtype
        assert torch.equal(one, other)
    assert back["array"].tolist() == [0, 2, 4]
    assert repr(back["numbers"]) == repr(state["numbers"])
    assert back["sets"] == state["sets"]
    assert back["dtype"] == state["dtype"]
    assert back["fed"] is federation


# ---- when checkpoints are written ------------------------------------------------------------------


def test_the_next_checkpoint_is_due_after_the_set_seconds_or_events() -> None:
    assert fedsim.CheckpointSchedule(seconds=60, events=7).after(1000.5, 20) == (1060.5, 27)
    assert fedsim.CheckpointSchedule(seconds=None, events=7).after(1000.5, 20) == (math.inf, 27)
    assert fedsim.CheckpointSchedule(seconds=60, events=None).after(1000.5, 20) == (1060.5, math.inf)


def parts_written(tmp_path: Path, attribute: Any) -> int:
    class WithAttribute(FedBuff):
        def start(self, fed):
            super().start(fed)
            self.attribute = attribute

    parts = []

    def watch(sim):
        parts.append(len(list((tmp_path / "run" / "events.parquet").glob("part-*"))))

    fedsim.simulate(
        WithAttribute(concurrency=4, buffer_size=2),
        fedsim.ScheduleOnly(),
        stop=fedsim.Stop(updates=40),
        clients=40,
        cohort=2,
        eval_every=0,
        out=tmp_path / "run",
        observer=watch,
        checkpoint=fedsim.CheckpointSchedule(seconds=None, events=1),
    )
    return max(parts)


def test_each_checkpoint_writes_the_new_rows(tmp_path: Path) -> None:
    assert parts_written(tmp_path, 1) >= 5


def test_a_run_that_cannot_be_saved_writes_its_rows_by_age_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fedsim.runs.storage.recorder.Recorder.FLUSH_SECONDS", 1e9)
    assert parts_written(tmp_path, open) == 0
