"""Tasks that the server has given up do not keep a node behind, and their replies are collected."""

from __future__ import annotations

import pytest
from support.grids import deployed, grid_of

from fedsim.communication.privacy import epsilon
from fedsim.flower.messages import TRAIN

ROUNDS = ("rounds=14", "round.deadline=10", "local.steps=1", "eval_every=0")


def after_the_first_task(grid, **changes):
    """Change node 1002 as soon as it has got its first task."""
    grid.clock.later(2.0, lambda: vars(grid.nodes[1002]).update(changes))


def outcomes(run):
    return run.events["outcome"][run.events["client"] == 2].tolist()


@pytest.mark.parametrize("slow_seconds", [12.0, 35.0, 59.9])
def test_a_node_that_was_slow_once_is_useful_again(tmp_path, slow_seconds):
    grid = grid_of(tmp_path, *ROUNDS, speeds=(1.0, 1.0, slow_seconds), poll_seconds=1.0)
    after_the_first_task(grid, per_step=9.5)
    run = deployed(grid)
    # It misses the rounds of its slow task, and at most two more.
    missed = int(slow_seconds // 10) + 3
    assert set(outcomes(run)[missed:-1]) == {"applied"}
    assert len(grid.asked) <= 3  # only the tasks of the end have replies that were not pulled


def test_a_node_whose_task_was_lost_is_useful_again(tmp_path):
    grid = grid_of(tmp_path, *ROUNDS, speeds=(1.0, 1.0, 1.0), poll_seconds=1.0)
    grid.nodes[1002].silent = (TRAIN,)
    after_the_first_task(grid, silent=())
    assert outcomes(deployed(grid))[:-1] == ["cancelled"] * 3 + ["applied"] * 11


def test_a_task_that_expires_at_the_server_costs_neither_bytes_nor_privacy(tmp_path):
    private = ("privacy=gaussian", "privacy.noise_by=client", "strategy.weighting=uniform", "rounds=4")
    grid = grid_of(tmp_path, *ROUNDS[1:], *private, speeds=(25.0, 25.0, 25.0), poll_seconds=1.0)
    run = deployed(grid)
    sent = sum(each.metadata.message_type == TRAIN for each in grid.pushed)
    assert sent == (run.events["down_bytes"] > 0).sum() == 6
    assert run.guarantee.epsilon == epsilon(2, 0.5, 1e-5)
