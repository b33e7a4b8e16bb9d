"""A strategy learns if only its name is given, and what it brings for this never replaces a choice of the user."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support import TESTS, hashes
from support.every_strategy import LONG_WITH_DEFAULTS, PEERS, improvement, run

import fedsim
from fedsim.configuration.choices import choices, preset
from fedsim.configuration.compose import Composer
from fedsim.configuration.own_defaults import describe_defaults, own_default_overrides
from fedsim.configuration.resolving import resolved
from fedsim.runs.preparation.own_defaults import DEFAULT_CLIENTS, apply_own_defaults
from fedsim.strategies.dadao import DADAO
from fedsim.strategies.fedamd import FedAMD
from fedsim.strategies.fedpca import FedPG
from fedsim.strategies.fzoos import FedZO
from fedsim.strategies.sapo import SAPO
from fedsim.strategies.slim_kl import SlimKL
from fedsim.strategies.spiderboost import SpiderBoost

PRESET_NAMES = {name for name, path in choices("strategy", TESTS).items() if preset(path)}
CHEAPER = {
    **dict.fromkeys(("fzoos", "slim_kl"), ("rounds=2",)),
    **dict.fromkeys(("diloco", "async_diloco"), ("cohort=2",)),
    **dict.fromkeys(("gc", "m_sgc", "sr_sgc"), ("clients=20",)),
    # With ten clients an epoch has ten times as many steps, which is too many at the rate and momentum of DFedAvgM.
    **dict.fromkeys((*(PEERS - {"dfedavgm"}), "single_merge", "local"), ("clients=10",)),
    **dict.fromkeys(("fedpe", "fedpg"), ("rounds=10",)),
    "one_byte": ("clients=10", "rounds=2"),
}
"""Fewer rounds or clients for methods that take more than a few seconds with their defaults."""


@pytest.mark.parametrize("name", sorted(choices("strategy", TESTS).keys() - {"flower"} - LONG_WITH_DEFAULTS))
def test_a_strategy_learns_by_its_name(name: str, tmp_path: Path) -> None:
    """Strategies with defaults of their own diverge without them, some late. The others stop once they have learnt.

    ``test_every_strategy`` makes the same run, and a longer one, of those that are left out here.
    """
    runs_to_the_end = name == "one_byte" or (name not in PRESET_NAMES and describe_defaults(name))
    end = "eval_every=20" if runs_to_the_end else "target=0.35"
    done = run(name, "rounds=20", end, *CHEAPER.get(name, ()), out=tmp_path / "run")
    if runs_to_the_end:
        assert improvement(done) > (0.015 if name == "one_byte" else 0.1)  # two of its small steps
    else:
        assert done.metrics.accuracy.iloc[0] < 0.15
        assert done.metrics.accuracy.iloc[-1] > 0.25


@pytest.mark.parametrize(
    ("command", "brought"),
    [
        ("fedavg", ""),
        ("ffa_lora", ""),
        ("fzoos problem=quadratic", ""),
        ("fzoos problem.dimension=3", "problem=quadratic clients=10"),
        ("fzoos problem.validation=0.2", ""),
        ("fzoos data=digits", ""),
        ("fedzo local.lr=0.0001", ""),
        ("dadao clients=100", "problem=quadratic"),
        ("sapo local.lr=1", "problem=questions clients=4"),
        ("fedpe local.epochs=3", "problem=pca"),
        ("fedpe data=shuttle", "problem=pca"),
    ],
)
def test_the_users_settings_take_precedence(command: str, brought: str) -> None:
    given = dict(word.split("=") for word in f"strategy={command}".split())
    assert own_default_overrides(given, TESTS) == brought.split()


def test_a_command_is_composed_as_if_it_had_the_strategys_settings() -> None:
    compose = Composer()
    whole = ["strategy=slim_kl", "problem=gaussian_process", "data=temperatures", "clients=4"]
    assert resolved(compose(whole[:1])) == resolved(compose(whole))


@pytest.mark.parametrize(
    ("make", "problem", "clients"),
    [
        (FedAMD, None, 100),
        (FedZO, "Quadratic", 10),
        (SpiderBoost, "LeastSquares", 100),
        (lambda: SpiderBoost(noise=0), None, 100),
        (DADAO, "Quadratic", 10),
        (SlimKL, "GaussianProcess", 4),
        (FedPG, "PrincipalComponents", 100),
    ],
)
def test_python_has_the_same_defaults(make: Callable[[], Any], problem: str | None, clients: int) -> None:
    found, count = apply_own_defaults(make(), DEFAULT_CLIENTS)
    assert (found and type(found).__name__, count) == (problem, clients)
    assert apply_own_defaults(make(), 100)[1] == 100


def test_a_run_by_name_has_the_same_bits_in_python(tmp_path: Path) -> None:
    python = fedsim.simulate(SAPO(), stop=fedsim.Stop(rounds=3), out=tmp_path / "python")
    assert hashes(python) == hashes(run("sapo", "rounds=3", out=tmp_path / "command"))


@pytest.mark.parametrize("advice", ["fedcompass strategy.server_lr=10"])
def test_the_advice_for_many_clients_helps(advice: str, tmp_path: Path) -> None:
    assert f"`{advice}`" in (TESTS.parent / "experiments/which/README.md").read_text()
    name, *settings = advice.split()
    plain = run(name, "rounds=20", "eval_every=20", out=tmp_path / "plain")
    advised = run(name, "rounds=20", "eval_every=20", *settings, out=tmp_path / "advised")
    assert advised.metrics.accuracy.iloc[-1] > plain.metrics.accuracy.iloc[-1] + 0.15
