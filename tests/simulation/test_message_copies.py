"""Tasks share the copy of a message on a GPU without a wait, and never get one that has changed since."""

from __future__ import annotations

import torch
from support.second_device import DEVICE, Traffic, second_device

from fedsim.simulation.tasks.message_copies import MessageCopies


def test_only_an_unchanged_tensor_shares_its_copy() -> None:
    with second_device():
        copies, tensor, other = MessageCopies(), torch.zeros(2).to(DEVICE), torch.full((2,), 5.0).to(DEVICE)
        with Traffic() as traffic:
            first, again = copies.of("c", tensor), copies.of("c", tensor)
            of_other = copies.of("c", other)
            changed = copies.of("c", other.add_(1))
        assert again is first
        assert [each.tolist() for each in (first, of_other, changed)] == [[0, 0], [5, 5], [6, 6]]
        assert not traffic.waits
