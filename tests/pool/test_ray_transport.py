"""Values arrive at workers bit for bit, in memory of their own, with tensors beside the pickle."""

from __future__ import annotations

import importlib
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError
from fedsim.pool.transport import GROWTH, Region, pack, pack_with_code, unpack, unpack_with_code

pytest.importorskip("ray")

LARGE = 2**16
LONG = LARGE // 4


@dataclass
class Holder:
    """A class of a module that no worker could import."""

    value: Any


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.int64, torch.uint8, torch.bool])
def test_a_tensor_travels_beside_the_pickle_bit_for_bit(dtype: torch.dtype) -> None:
    sent = torch.randint(0, 2**7, (LARGE, 3, 1)).to(dtype)
    parts = pack_with_code(sent)
    assert len(parts[0]) < len(pack_with_code(None)[0]) + 500  # which has the folders of sys.path
    assert [each.nbytes for each in parts[1:]] == [sent.nbytes]
    got = unpack_with_code(parts)
    assert got.dtype == dtype
    assert torch.equal(got, sent)


def test_tensors_can_be_packed_separately_and_keep_their_identity() -> None:
    one, two, empty = torch.ones(3), torch.tensor(2.5, dtype=torch.bfloat16), torch.empty(0, 3)
    parts = pack({"one": one, "again": [one, two, empty]}, separate=[one])
    got = unpack(parts, separate=[one])
    assert got["one"] is got["again"][0] is one
    assert torch.equal(got["again"][1], two)
    assert got["again"][1].shape == ()
    assert got["again"][2].shape == (0, 3)


def test_what_arrives_can_be_written_to_and_what_was_sent_stays() -> None:
    sent = {"tensor": torch.zeros(LONG), "array": np.zeros(LONG), "small": np.zeros(3)}
    parts = pack_with_code(sent)
    for part in parts:
        part.flags.writeable = False  # as they come out of a store that workers share
    got = unpack_with_code(parts)
    for name in sent:
        got[name] += 1
        assert not sent[name].any()
        assert got[name].all()


def test_arrays_keep_their_form_order_and_identity() -> None:
    array, tensor = np.asfortranarray(np.arange(2.0 * LONG).reshape(2, LONG)), torch.arange(float(LONG))
    got = unpack_with_code(pack_with_code([array, array, tensor, tensor]))
    assert got[0] is got[1]
    assert got[2] is got[3]
    assert np.array_equal(got[0], array)
    assert got[0].flags.f_contiguous
    assert torch.equal(got[2], tensor)


def odd_tensors() -> dict[str, Tensor]:
    base = torch.arange(4.0 * LONG)
    return {
        "transposed": base.view(4, LONG).t(),
        "expanded": torch.ones(1).expand(2 * LONG),
        "learnt": nn.Parameter(base.clone()),
        "needs gradient": base.clone().requires_grad_(),
        "complex": torch.complex(base, base),
        "scalar": torch.tensor(3.0),
    }


@pytest.mark.parametrize("name", sorted(odd_tensors()))
def test_other_tensors_travel_as_they_always_do(name: str) -> None:
    sent = odd_tensors()[name]
    got = unpack_with_code(pack_with_code(sent))
    assert type(got) is type(sent)
    assert got.stride() == sent.stride()
    assert got.requires_grad == sent.requires_grad
    assert torch.equal(got, sent)


def test_objects_of_a_users_own_class_hold_their_tensors() -> None:
    sent = Holder([torch.ones(LONG)])
    got = unpack_with_code(pack_with_code(sent))
    assert torch.equal(got.value[0], sent.value[0])


def test_what_cannot_be_sent_is_refused_in_one_line() -> None:
    with pytest.raises(ConfigError, match=r"cannot be sent to workers: .*generator"):
        pack_with_code(each for each in ())


@pytest.mark.parametrize(("folder", "by_value"), [("mine", True), ("site-packages", False)])
def test_only_code_outside_every_installed_package_travels(
    folder: str, by_value: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = tmp_path / folder
    home.mkdir()
    (home / f"sent_{by_value}.py").write_text("class Thing:\n    size = 3\n")
    monkeypatch.syspath_prepend(home)
    module = importlib.import_module(f"sent_{by_value}")
    parts = pack_with_code(module.Thing())
    monkeypatch.delitem(sys.modules, module.__name__)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry != str(home)])
    if by_value:
        assert unpack_with_code(parts).size == 3
    else:
        with pytest.raises(ModuleNotFoundError):
            unpack_with_code(parts)


# ---- shared memory -----------------------------------------------------------------------------------


def test_a_region_is_read_and_written_by_both_sides_and_grows() -> None:
    one = Region()
    other = Region(one.address)
    for writer, reader, size in ((one, other, 10), (other, one, GROWTH + 1), (one, other, 3)):
        parts = [np.arange(size, dtype=np.uint8), np.empty(0, dtype=np.uint8), np.ones(5, dtype=np.uint8)]
        found = reader.read(writer.write(parts))
        assert [each.tobytes() for each in found] == [each.tobytes() for each in parts]


def test_a_region_is_gone_with_its_processes_and_no_other_file_is_taken_for_it(tmp_path: Path) -> None:
    def times_opened() -> int:
        return sum(address[1] in os.path.realpath(each) for each in Path("/proc/self/fd").iterdir())

    region = Region()
    address = region.address
    assert times_opened() == 1
    del region
    assert times_opened() == 0
    with pytest.raises(OSError):  # noqa: PT011 - no file, or another one that has been opened since
        Region(address)
    with open(tmp_path / "other", "w+") as file, pytest.raises(FileNotFoundError, match="is another file"):
        Region((f"/proc/{os.getpid()}/fd/{file.fileno()}", address[1]))


def test_a_lack_of_memory_is_reported_before_anything_is_written(monkeypatch: pytest.MonkeyPatch) -> None:
    region = Region()
    places = region.write([np.arange(5, dtype=np.uint8)])

    def refuse(*_: int) -> None:
        raise OSError("no space left")

    monkeypatch.setattr("os.posix_fallocate", refuse)
    with pytest.raises(OSError, match="no space left"):
        region.write([np.zeros(2 * GROWTH, dtype=np.uint8)])
    assert region.read(places)[0].tolist() == [0, 1, 2, 3, 4]
