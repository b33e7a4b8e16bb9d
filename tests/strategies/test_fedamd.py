"""FedAMD against a second computation; its anchors, and its fixed point."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from support.corrections import (
    ByHand,
    Watch,
    distances,
    run,
    small,
    small_model,
)
from torch import Tensor

import fedsim
from fedsim import LocalSGD, Quadratic
from fedsim.strategies.fedamd import FedAMD


def test_fedamd_is_that_of_a_second_computation() -> None:
    """First all of eight clients, then three a round, of 1 to 8 sharpness-aware steps each; eta_g 0.7."""
    steps = [3, 1, 8, 5, 2, 7, 4, 6]
    watch = Watch()
    done = run(FedAMD(fedsim.SAM(lr=0.05, steps=steps, rho=0.3), probability=0.4, server_lr=0.7), 25, observer=watch)
    hand, latest, v, x = ByHand("", 8, 0, 0, rho=0.3), {}, np.zeros(4), np.zeros(4)
    for version, tasks in done.events.groupby("applied_version"):
        moves = []
        for client, job in zip(tasks.client, tasks.job, strict=True):
            if job == "anchor":
                latest[client] = hand.slope(client, x)
                continue
            before, y, u = x, x, v
            for _ in range(steps[client]):
                u = u + hand.slope(client, y) - hand.slope(client, before)
                before, y = y, y - 0.05 * u
            moves.append(y - x)
        v, x = np.mean(list(latest.values()), axis=0), x + 0.7 * np.mean(moves, axis=0) if moves else x
        np.testing.assert_allclose(watch.models[int(version) + 1], x, rtol=1e-12, atol=1e-12)
    applied = done.events[done.events.outcome == "applied"]
    assert {job: set(tasks.down_bytes) for job, tasks in applied.groupby("job")} == {"anchor": {32}, "train": {64}}
    assert set(applied.up_bytes) == {32}
    assert np.abs(x).max() > 0.1


def test_an_anchor_measures_its_whole_gradient_in_mini_batches() -> None:
    """Of unequal numbers of examples, and so with last batches of 1 to 7."""
    strategy, problem = FedAMD(LocalSGD(batch_size=7, steps=2)), small()
    latest: dict[int, Tensor] = {}
    run(strategy, 1, cohort=8, problem=problem, observer=lambda sim: latest.update(sim.strategy.latest))
    assert len(latest) == np.count_nonzero(problem.samples)
    for client, reply in latest.items():
        expected = problem.gradient(small_model(), client, None, 0)
        torch.testing.assert_close(reply["gradient"], expected, rtol=1e-4, atol=1e-6)


def test_fedamd_reaches_the_optimum_with_half_of_the_clients() -> None:
    """All clients of every second round are anchors."""
    half = {"problem": Quadratic(4, low=1.0), "clients": 8, "cohort": 4}
    done = run(FedAMD(LocalSGD(lr=0.1, steps=5), period=2), 100, eval_every=100, **half)
    assert done.metrics.distance.iloc[-1] < 1e-12
    assert done.events.job.tolist()[:400] == 8 * ["anchor"] + 49 * (4 * ["train"] + 4 * ["anchor"])


@pytest.mark.parametrize(("probability", "rounds"), [(0.2, 1500), (0.5, 400)])
def test_fedamd_reaches_the_optimum_with_random_anchors(probability: float, rounds: int) -> None:
    """20 bowls in ten dimensions, 5 a round."""
    strategy = FedAMD(LocalSGD(lr=0.05, steps=5), probability)
    assert distances(strategy, rounds, problem=Quadratic(10), clients=20, cohort=5)[-1] < 1e-12
