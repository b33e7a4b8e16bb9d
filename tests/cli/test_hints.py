"""The hint after the last line of a run whose settings are known to suit its method poorly."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

import fedsim
from fedsim.cli.main import main
from fedsim.problems.convex import Quadratic
from fedsim.strategies.afa import AfaCd, AfaCs
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedcompass import FedCompass

SHORT = ["problem=quadratic", "strategy=afa_cs", "rounds=2", "eval_every=100"]


@pytest.mark.repeats_except(1)
@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("strategy", "clients", "limits", "keys"),
    [
        (FedCompass(min_steps=1, max_steps=2), 50, {"rounds": 2}, ["rounds", "time_limit"]),
        (FedCompass(min_steps=1, max_steps=2, server_lr=5), 50, {"rounds": 2}, []),
        (FedCompass(min_steps=1, max_steps=2), 50, {"time_limit": 0.2}, []),
        (FedCompass(min_steps=1, max_steps=2), 50, {"rounds": 2, "time_limit": 100}, []),
        (FedCompass(min_steps=1, max_steps=2), 10, {"rounds": 2}, []),
        (AfaCd(max_steps=1), 50, {"rounds": 2}, ["strategy.server_lr", "rounds", "time_limit"]),
        (AfaCd(max_steps=1), 50, {"rounds": 26}, ["strategy.server_lr"]),
        (AfaCs(max_steps=1, server_lr=0.1), 50, {"rounds": 2}, ["rounds", "time_limit"]),
        (AfaCs(max_steps=1, buffer_size=25), 50, {"updates": 50}, []),
        (AfaCs(max_steps=1, pause=30), 50, {"rounds": 2}, []),
        (FedAvg(), 50, {"rounds": 2}, []),
    ],
)
def test_a_hint_names_only_settings_that_are_poor(strategy, clients: int, limits: dict, keys: list[str]) -> None:
    run = fedsim.simulate(strategy, Quadratic(), clients=clients, stop=fedsim.Stop(**limits), eval_every=100)
    assert re.findall(r"([\w.]+)=", run.summary.get("hint", "")) == keys
    assert ("hint" in repr(run)) == bool(keys)


@pytest.mark.slow
def test_a_run_prints_one_hint_that_can_be_followed_and_a_sweep_none(tmp_path: Path, capfd) -> None:
    assert main(["run", *SHORT, f"out={tmp_path / 'first'}"]) == 0
    _, line, _ = capfd.readouterr().err.splitlines()
    assert line.startswith("fedsim: hint: ")
    assert main(["run", *SHORT[:2], *re.findall(r"[\w.]+=\S+", line), f"out={tmp_path / 'second'}"]) == 0
    assert main(["run", "-m", "-j", "1", *SHORT, "seed=0,1", f"out={tmp_path / 'sweep'}"]) == 0
    assert "hint:" not in "".join(capfd.readouterr())
