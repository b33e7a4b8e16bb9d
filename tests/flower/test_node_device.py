"""A node trains on the run's ``pool.device``, unless it has a setting ``device`` of its own."""

from __future__ import annotations

import torch
from support.grids import deployed, grid_of

from fedsim.flower.node import learner
from fedsim.training.determinism import Determinism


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
        "pool.graphs=true",
    )
    grid = grid_of(tmp_path, *settings, speeds=())
    grid.add(1000, 0.0, partition_id=0)
    grid.add(1001, 0.0, partition_id=1, device="cuda:1")
    run = deployed(grid)
    assert run.manifest["execution"] == {"deterministic": False}
    assert list(run.events.outcome).count("applied") == 2
    assert asked == {("cuda", True, False, False, True), ("cuda:1", True, False, False, True)}


def test_all_nodes_leave_the_strict_mode_after_one_has(tmp_path, monkeypatch):
    seen = []

    def rejecting(_, train, group):
        (result,) = train(group)
        if group[0].job == "train":
            seen.append(group[0].is_strict)
            result.special_cases = ("not_deterministic", "not_strict", "larger_round") if len(seen) == 1 else ()
        return [result]

    monkeypatch.setattr(Determinism, "train", rejecting)
    run = deployed(grid_of(tmp_path, "rounds=2"))
    assert seen == [True] * (len(seen) // 2) + [False] * (len(seen) // 2)
    assert run.summary["special_cases"] == ["not_deterministic", "not_strict"]
