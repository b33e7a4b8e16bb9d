"""Lasting tensors leave a GPU's memory to the training, to other processes, and to torch's limit for this one."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from fedsim.core.tensors.gpu_memory import DeviceShare

GB, STATE = 10**9, 10**8


@pytest.fixture
def gpu(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    now = SimpleNamespace(total=140 * GB, fraction=1.0, others=0, held=0)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (now.total - now.others - now.held, now.total))
    monkeypatch.setattr(torch.cuda, "get_per_process_memory_fraction", lambda _: now.fraction)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: now.held)
    return now


def filled(gpu: SimpleNamespace) -> DeviceShare:
    share = DeviceShare(torch.device("cuda:0"))
    while share.admit(STATE):
        gpu.held += STATE
    return share


@pytest.mark.parametrize(
    ("machine", "gigabytes"),
    [({}, 67.5), ({"fraction": 8 / 140}, 1), ({"others": 132 * GB}, 1), ({"others": 134 * GB}, 0)],
)
def test_states_take_at_most_half_of_the_rest_and_leave_a_quarter(gpu: SimpleNamespace, machine, gigabytes) -> None:
    vars(gpu).update(machine, held=5 * GB)
    assert filled(gpu).used == pytest.approx(gigabytes * GB, abs=STATE)


def test_room_is_used_again_unless_another_process_has_taken_it(gpu: SimpleNamespace) -> None:
    share = filled(gpu)
    share.release(2 * STATE)
    assert share.admit(STATE)
    share.release(STATE)
    gpu.others = GB
    assert not share.admit(STATE)
