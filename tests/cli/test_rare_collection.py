"""``fedsim run`` loads its data and its model with few garbage collections."""

from __future__ import annotations

import gc
from pathlib import Path

import pytest

from fedsim.cli.main import main
from fedsim.core.process.memory import RARE_COLLECTION
from fedsim.problems.supervised import Supervised


def test_the_collector_is_rare_during_the_preparation_and_restored_afterwards(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, prepare_data, before = [], Supervised.prepare_data, gc.get_threshold()

    def watched(*arguments, **named):
        seen.append(gc.get_threshold()[0])
        return prepare_data(*arguments, **named)

    monkeypatch.setattr(Supervised, "prepare_data", watched)
    gc.set_threshold(700)
    try:
        assert main(["run", "rounds=0", f"out={tmp_path / 'run'}"]) == 0
        assert (seen, gc.get_threshold()[0]) == ([RARE_COLLECTION[0]], 700)
    finally:
        gc.set_threshold(*before)
