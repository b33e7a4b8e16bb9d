"""Participation that is drawn for each round, and the warning about few draws."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from support import StopAfter, StoppedError, hashes
from support.every_strategy import run

import fedsim
from fedsim.core.errors import SimulationError
from fedsim.core.messages.repeats import shown_texts
from fedsim.devices.availability import Bernoulli, Diurnal

BY_ROUND = ["problem=quadratic", "clients=12", "availability=bernoulli", "availability.slot=round", "rounds=12"]
LABELS = ["model=logistic", "availability=label_correlated", "availability.mean=0.2"]
BERNOULLI = ["problem=quadratic", "availability=bernoulli"]


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("fedau", [*BERNOULLI, "availability.p=0.08"]),  # a third of the draws is empty
        ("fedau", [*BERNOULLI, "availability.p=0.08", "round.deadline=1000"]),
        ("fedavg", [*BERNOULLI, "cohort=2"]),
        ("dfedavg", [*BERNOULLI, "availability.p=0.2", "topology=ring"]),
        ("fedau", [*LABELS, "availability.pattern=markov"]),
    ],
)
def test_stragglers_do_not_change_who_takes_part(name: str, settings: list[str], tmp_path: Path) -> None:
    """The oracle has slots of a second, and rounds that last exactly as long."""
    settings = [*settings, "clients=12", "rounds=20", "eval_every=20", "local.steps=2"]
    drawn = run(name, *settings, "availability.slot=round", out=tmp_path / "drawn")
    equal_times = ["compute=constant", "compute.mean=0.5", "network=none"]
    timed = run(name, *settings, "availability.slot=1", *equal_times, out=tmp_path / "timed")
    ours, expected = (sorted(zip(each.events.version, each.events.client, strict=True)) for each in (drawn, timed))
    assert ours == expected
    if name != "dfedavg":  # the oracle's peers gossip in the next slot
        torch.testing.assert_close(drawn.model, timed.model)


@pytest.mark.parametrize("name", ["scaffold_m", "fedbuff", "fedcompass", "afa_cd", "fedfix"])
def test_no_task_is_lost_and_a_resume_has_the_same_bits(name: str, tmp_path: Path) -> None:
    settings, instants = [*BY_ROUND, "availability.p=0.15", "cohort=3", "checkpoint.events=9"], list[Any]()
    whole = run(name, *settings, out=tmp_path / "whole", observer=instants.append)
    assert whole.events.client.nunique() > 6
    assert set(whole.events.outcome) <= {"applied", "pending"}
    with pytest.raises(StoppedError):
        run(name, *settings, out=tmp_path / "parts", observer=StopAfter(2 * len(instants) // 3))
    assert hashes(run(name, *settings, out=tmp_path / "parts", resume=True)) == hashes(whole)


def test_a_run_ends_if_no_client_is_ever_online(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedsim.simulation.engine.MAXIMUM_IDLE_CHANGES", 50)
    with pytest.raises(SimulationError, match="0 of 12 clients online"):
        run("fedavg", *BY_ROUND, "availability.p=0", out=tmp_path / "run")


@pytest.mark.parametrize(("slot", "p", "warns"), [(600, 0.5, True), (600, 1, False), (0.5, 0.5, False)])
def test_few_draws_get_a_warning(slot: float, p: float, warns: bool, tmp_path: Path, caplog) -> None:
    shown_texts().clear()
    run("fedavg", *BERNOULLI, "rounds=12", f"availability.slot={slot}", f"availability.p={p}", out=tmp_path / "run")
    assert ("set availability.slot=round" in caplog.text) == warns


def test_wrong_slots_are_rejected() -> None:
    with pytest.raises(fedsim.ConfigError, match=r"^slot=rounds: .*, or round$"):
        Bernoulli(slot="rounds")
    with pytest.raises(fedsim.ConfigError, match=r"^slot=round: must be a number"):
        Diurnal(slot="round")
