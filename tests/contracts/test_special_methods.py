"""Methods with local rules or models of their own: they learn pictures, resume, and need their clients."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any

import pytest
from support import hashes, interrupted
from support.every_strategy import run

import fedsim
from fedsim import Stop
from fedsim.problems.convex import Bilinear
from fedsim.strategies.masha import Masha1, Masha2
from fedsim.strategies.svrs import AccSVRS

SMALL_HYPERFL = ["model.hidden=16", "model.units=16", "model.embedding=8", "clients=4"]

SETTINGS = {
    "onebit_adam": ["strategy.lr=0.003", "strategy.warm_up=30"],
    "spiderboost": ["strategy.lr=0.15", "strategy.noise=0.001", "strategy.bound=5"],
    "hyperfl": SMALL_HYPERFL,
    "hidenseek": ["strategy.iterations=10"],
    "m_sgc": ["strategy.lr=1", "compute=bursty"],
    "sr_sgc": ["strategy.lr=1", "compute=bursty"],
    "gc": ["strategy.lr=1", "compute=bursty"],
}

ROUNDS = {"hidenseek": 15, "hyperfl": 6, "m_sgc": 20, "sr_sgc": 20, "gc": 20}


@pytest.mark.parametrize("name", SETTINGS)
def test_it_learns_pictures(name: str, tmp_path: Path) -> None:
    model = [] if name == "hyperfl" else ["model=logistic"]
    rounds = ROUNDS.get(name, 50)
    small = [*model, "clients=8", "cohort=8", f"rounds={rounds}", f"eval_every={rounds}", *SETTINGS[name]]
    once = partial(run, name, *small)
    whole = once(out=tmp_path / "whole")
    assert whole.metrics.accuracy.iloc[0] < 0.3
    assert whole.metrics.accuracy.iloc[-1] > 0.6
    if name in ("m_sgc", "sr_sgc"):  # with work to repeat after a burst; test_every_strategy resumes all methods
        resumed = interrupted(once, tmp_path / "parts", lambda sim: sim.round == rounds // 2)
        assert hashes(resumed) == hashes(whole)


@pytest.mark.parametrize("method", [Masha1, Masha2, AccSVRS])
def test_methods_of_many_steps_resume_to_the_same_bits(method: type[fedsim.Strategy], tmp_path: Path) -> None:
    def solve(**more: Any) -> fedsim.Run:
        problem, stop = Bilinear(dimension=5), Stop(rounds=30)
        return fedsim.simulate(method(), problem, stop=stop, clients=4, cohort=4, **more)

    assert hashes(interrupted(solve, tmp_path, lambda sim: sim.round == 20)) == hashes(solve())


@pytest.mark.parametrize("name", ["masha1", "masha2", "onebit_adam", "one_byte"])
def test_clients_that_follow_the_model_must_be_there(name: str, tmp_path: Path) -> None:
    for devices, line in (
        ("availability=markov", "availability=Markov: must be always"),
        ("faults=dropout", "faults.dropout=0.1: must be 0"),
    ):
        with pytest.raises(fedsim.ConfigError, match=f"^{line}, the clients of"):
            run(name, "problem=quadratic", devices, out=tmp_path / "run")
        assert not (tmp_path / "run").exists()


def test_hyperfl_is_stable_with_its_defaults(tmp_path: Path) -> None:
    done = run("hyperfl", "clients=10", "cohort=10", "rounds=1", "local.steps=20", out=tmp_path / "run")
    assert (done.events.outcome == "rejected").sum() == 0
    assert done.metrics.accuracy.iloc[-1] > 0.5


def test_only_the_network_of_hyperfl_travels(tmp_path: Path) -> None:
    done = run("hyperfl", "clients=4", "cohort=4", "rounds=1", *SMALL_HYPERFL, out=tmp_path / "run")
    made = 16 * (28 * 28 + 1)
    network = (8 + 1) * 16 + (16 + 1) * made
    assert set(done.events[done.events.outcome == "applied"].up_bytes) == {4 * network}
