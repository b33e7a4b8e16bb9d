"""These tests use a real GPU if the machine has one, as in ``make gpu``, and otherwise the stand-in."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import pytest
import torch
from support.second_device import DEVICE, second_device

from fedsim.core.messages.repeats import shown_texts
from fedsim.training.lanes.lane import Lane


@pytest.fixture
def device() -> Iterator[torch.device]:
    shown_texts().clear()
    if torch.cuda.is_available():
        yield torch.device("cuda")
        return
    with second_device():
        yield DEVICE


@pytest.fixture
def replays(monkeypatch: pytest.MonkeyPatch) -> Counter[int]:
    """How many gradients each lane has replayed, by its id."""
    counts: Counter[int] = Counter()
    replay = Lane.replay

    def counted(lane: Lane, *arguments: object) -> None:
        replay(lane, *arguments)
        counts[id(lane)] += 1

    monkeypatch.setattr(Lane, "replay", counted)
    return counts
