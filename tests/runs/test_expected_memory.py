"""Runs that keep much for each client are announced, and large intermediate arrays are computed in parts."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim.core import randomness
from fedsim.devices.availability import Bernoulli
from fedsim.runs.preparation import memory
from fedsim.strategies import fzoos
from fedsim.strategies.dadao import DADAO
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.mifa import FedVARP
from fedsim.strategies.scaffold import Scaffold


def simulate(strategy: fedsim.Strategy, rounds: int = 2, **more: Any) -> fedsim.Run:
    """Run 20 clients with vectors of 1,000 bytes."""
    return fedsim.simulate(strategy, fedsim.Quadratic(125), stop=fedsim.Stop(rounds=rounds), clients=20, **more)


@pytest.mark.parametrize(
    ("make", "rounds", "is_large"),
    [(FedAvg, 2, False), (Scaffold, 1, False), (Scaffold, 2, True), (FedVARP, 2, True), (DFedAvg, 1, True)],
)
def test_much_memory_is_announced_for_the_clients_that_can_take_part(
    make: Callable[[], Any], rounds: int, is_large: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(memory, "LARGE_MEMORY", 15_000)
    monkeypatch.setattr(memory, "warn_once", warnings.append)
    simulate(make(), rounds)
    wanted = [True] if is_large else []
    assert ["model of 125 parameters" in each for each in warnings] == wanted


@pytest.mark.parametrize("make", [fzoos.FZooS, DADAO])
def test_a_first_round_that_cannot_fit_is_rejected(
    make: Callable[[], Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "LARGE_MEMORY", 15_000)
    monkeypatch.setattr(memory, "total_memory", lambda: 100_000)
    with pytest.raises(fedsim.ConfigError, match=r"^clients=20: .* take a smaller model or fewer clients$"):
        simulate(make(), out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_each_run_has_the_warning_in_its_log(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "usable_memory", lambda: 10_000)
    for name in ("first", "second"):  # the terminal shows it only once
        simulate(Scaffold(), out=tmp_path / name)
        assert (tmp_path / name / "run.log").read_text().count("WARNING this run will probably not fit") == 1


@pytest.mark.parametrize(("p", "rounds"), [(0.1, 10), (0.1, 40), (1.0, 2)])
def test_the_estimate_counts_the_states_of_clients_that_are_online(p: float, rounds: int) -> None:
    counts, estimates = [], []

    def observe(sim: Any) -> None:
        counts.append(len(sim.tasks.client_states.stored) + len(sim.tasks.waiting()))
        if not estimates:
            estimates.append(memory._of_clients(sim, memory._kept(sim, None)).bytes / 1000)

    strategy = Scaffold(fedsim.LocalSGD(lr=0.001, steps=1), round=fedsim.Round(sampling="online"))
    system = fedsim.System(availability=Bernoulli(p, "round"))
    fedsim.simulate(strategy, fedsim.Quadratic(125), system, stop=fedsim.Stop(rounds=rounds), observer=observe)
    assert estimates[0] == pytest.approx(max(counts), rel=0.25)


@pytest.mark.parametrize(("free", "gigabytes"), [(10**4, None), (10**6, None), (10**6, 0)])
def test_the_disk_is_announced_and_compared_with_the_free_space(
    free: int, gigabytes: float | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "LARGE_MEMORY", 15_000)
    monkeypatch.setattr(memory.shutil, "disk_usage", lambda _: SimpleNamespace(free=free))
    simulate(Scaffold(), out=tmp_path / "run", checkpoint=fedsim.CheckpointSchedule(client_gigabytes=gigabytes))
    log = (tmp_path / "run/run.log").read_text()
    assert (log.count("GB on disk"), log.count("this disk has room for")) == (1, free == 10**4)


def test_an_exchange_of_two_peers_keeps_only_their_rows() -> None:
    rows: set[int] = set()

    def observe(sim: Any) -> None:
        rows.update(len(each.tensors["mixed"]) for each in sim.links.snapshot()["transfers"])

    fedsim.simulate(DADAO(), fedsim.Quadratic(), stop=fedsim.Stop(rounds=1), clients=5, observer=observe)
    assert rows == {2}


def test_normal_numbers_are_the_same_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    draw = fedsim.Draw(2**64 - 5)
    whole = draw.normal((31, 7))
    monkeypatch.setattr(randomness, "_NORMALS_AT_ONCE", 50)
    np.testing.assert_array_equal(draw.normal((31, 7)), whole)


def test_the_uncertainty_of_a_surrogate_is_the_same_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    points, x = torch.from_numpy(fedsim.Draw(0).normal((2, 5, 3)))
    surrogate = fzoos.Surrogate(points, points.sum(dim=1), 1.0)
    whole = surrogate.uncertainty(x)
    monkeypatch.setattr(fzoos, "LARGEST_BLOCK", 30)
    torch.testing.assert_close(surrogate.uncertainty(x), whole, rtol=1e-12, atol=0)
