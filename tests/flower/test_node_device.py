"""A node trains on the run's ``pool.device``, unless it has a setting ``device`` of its own."""

from __future__ import annotations

import pytest
import torch
from support.grids import deployed, grid_of

from fedsim.flower.node import learner


@pytest.mark.slow
def test_nodes_train_on_the_device_of_the_run_or_their_own(tmp_path, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    asked, trainer_for = set(), learner.trainer_for
    monkeypatch.setattr(
        learner,
        "trainer_for",
        lambda *given, flags: asked.add((given[3], *flags)) or trainer_for(*given[:3]),
    )
    settings = (
        "problem=classification",
        "data=digits",
        "model=logistic",
        "local.steps=1",
        "clients=2",
        "cohort=2",
        "rounds=1",
        "eval_every=0",
        "pool.device=cuda",
        "pool.deterministic=false",
        "pool.fused_attention=true",
    )
    grid = grid_of(tmp_path, *settings, speeds=())
    grid.add(1000, 0.0, partition_id=0)
    grid.add(1001, 0.0, partition_id=1, device="cuda:1")
    run = deployed(grid)
    assert run.manifest["execution"] == {"deterministic": False}
    assert list(run.events.outcome).count("applied") == 2
    assert asked == {("cuda", True, False), ("cuda:1", True, False)}
