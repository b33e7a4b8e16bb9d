"""Robust aggregation: each rule against an independent computation, and runs with malicious updates."""

from __future__ import annotations

import importlib.util
import sys
import types
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import needs
from torch import Tensor

import fedsim
from fedsim import ConfigError, LocalSGD, Mean, Quadratic, Stop
from fedsim.aggregation.robust import (
    Bulyan,
    CentredClipping,
    Flag,
    GeometricMedian,
    Krum,
    Median,
    NeighbourMean,
    NormBound,
    TrimmedMean,
)
from fedsim.communication.attacks import SignFlip
from fedsim.core.randomness import Randomness
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold import Scaffold

HONEST = [(1, 2, 3), (1.2, 1.9, 3.3), (0.8, 2.2, 2.9), (1.1, 2.4, 3.1), (0.7, 1.8, 2.6)]
SEVEN = torch.tensor([*HONEST, (10, -10, 5), (9, -8, 0)], dtype=torch.float64)
"""Five honest updates and two malicious ones."""

RULES = [
    Median(), TrimmedMean(2), Krum(2), Krum(2, selected=None), Bulyan(1), GeometricMedian(), NeighbourMean(2),
    CentredClipping(), NormBound(), Flag(),
]  # fmt: skip


def combined(rule: Mean, x: Tensor, discounts: list[float] | None = None) -> list[float]:
    made: list[float] = rule(list(x), [1 / len(x)] * len(x), discounts).tolist()
    return made


@pytest.mark.parametrize(
    ("rule", "expected"),
    [
        (Mean(), (3.4, -1.1, 2.842857)),
        (Median(), (1.1, 1.9, 3)),
        (TrimmedMean(2), (1.1, 1.9, 3)),
        (TrimmedMean(1), (2.62, -0.02, 2.98)),
        (GeometricMedian(steps=3, smoothing=0.1), (1.14697, 1.82223, 2.99794)),
        (GeometricMedian(steps=1000, smoothing=0.1), (1.04568, 1.96125, 2.99971)),
        (CentredClipping(radius=1.0), (0.38326, 0.20212, 0.61484)),
        (NeighbourMean(2, next_rule="mean"), (1.93714, 0.76857, 2.92286)),
        (NeighbourMean(2, next_rule="trimmed_mean"), (0.96, 2.06, 2.98)),
        (NormBound(bound=4.0), (1.49098, 0.70479, 2.31123)),
    ],
)
def test_seven_updates_with_two_hostile_ones(rule: Mean, expected: tuple[float, ...]) -> None:
    assert combined(rule, SEVEN) == pytest.approx(expected, abs=6e-6)


def test_centred_clipping_continues_from_its_last_result() -> None:
    rule = CentredClipping(radius=1.0)
    combined(rule, SEVEN)
    assert combined(rule, SEVEN) == pytest.approx((0.71179, 0.43725, 1.20036), abs=6e-6)


def test_bulyan_averages_the_values_near_the_median() -> None:
    x = SEVEN.clone()
    x[6] = torch.tensor([0.9, 2.1, 2.8])
    assert combined(Bulyan(1), x) == pytest.approx((1, 2.1, 3))


def test_krum_takes_the_update_with_the_nearest_neighbours() -> None:
    """Against the definition, written out with loops."""
    x = torch.from_numpy(Randomness(0)("updates").normal((9, 4)))
    scores = []
    for i in range(9):
        squares = sorted(float(((x[i] - x[j]) ** 2).sum()) for j in range(9) if j != i)
        scores.append(sum(squares[: 9 - 2 - 2]))
    assert combined(Krum(2), x) == x[int(np.argmin(scores))].tolist()
    best = np.argsort(scores)[:5]
    assert combined(Krum(2, selected=None), x) == pytest.approx(x[best].mean(dim=0).tolist())


def test_stale_updates_are_compared_as_they_are_and_count_less() -> None:
    discounts = [(1 + staleness) ** -0.5 for staleness in (0, 1, 0, 3, 0, 0, 8)]
    assert combined(Mean(), SEVEN, discounts) == pytest.approx((2.41408, -0.58902, 2.48335), abs=6e-6)
    assert combined(Median(), SEVEN, discounts) == pytest.approx((1, 1.9, 3))
    assert combined(Krum(2, selected=5), SEVEN, discounts) == pytest.approx((0.77971, 1.7087, 2.47669), abs=6e-6)


@pytest.mark.parametrize("rule", RULES, ids=repr)
def test_clients_without_examples_do_not_count(rule: Any) -> None:
    with_zeros = [*SEVEN, torch.zeros(3, dtype=torch.float64)]
    expected = combined(rule, SEVEN)
    rule.centre = 0.0  # forget the last result
    assert rule(with_zeros, [1 / 7] * 7 + [0.0]).tolist() == pytest.approx(expected)


@pytest.mark.parametrize("rule", RULES, ids=repr)
def test_few_equal_and_zero_updates(rule: Any) -> None:
    for count in (1, 2, 7):
        assert np.isfinite(combined(rule, torch.zeros(count, 3))).all()
        assert np.isfinite(combined(rule, torch.ones(count, 3, dtype=torch.float64))).all()


def test_flag_keeps_what_most_updates_share() -> None:
    """Eight updates in a plane and seven random ones: the subspace holds the plane, and little of the others."""
    draw = Randomness(1)
    plane, others = draw("plane").normal((2, 400)), torch.from_numpy(draw("others").normal((4, 400)))
    shared = torch.from_numpy(draw("shares").normal((8, 2)) @ plane)
    x = torch.cat([shared, others])
    got = Flag(steps=20)(list(x), [1 / 12] * 12)
    basis = torch.linalg.qr(torch.from_numpy(plane.T.copy()))[0]
    expected = x.mean(dim=0)
    torch.testing.assert_close(basis.T @ got, basis.T @ expected, rtol=1e-4, atol=1e-6)


def test_flag_is_the_projection_on_principal_directions_after_one_step() -> None:
    """As the released code: then all updates have equal weights."""
    x = torch.from_numpy(Randomness(2)("updates").normal((7, 30)))
    directions = (x / x.norm(dim=1, keepdim=True)).T
    basis = torch.linalg.svd(directions, full_matrices=False)[0][:, :4]
    expected = basis @ (basis.T @ x.mean(dim=0))
    torch.testing.assert_close(Flag(steps=1)(list(x), [1 / 7] * 7), expected, rtol=1e-9, atol=1e-12)


# ---- another implementation ----------------------------------------------------------------------------


def byzfl() -> Any:
    """The module of byzfl 0.0.11 with its aggregators, without the package's ``__init__``, which needs torchvision."""
    found = importlib.util.find_spec("byzfl")
    assert found is not None
    assert found.origin is not None
    root = Path(found.origin).parent
    before = dict(sys.modules)
    try:
        for name, folder in {"byzfl": root, "byzfl.utils": root / "utils"}.items():
            package = types.ModuleType(name)
            package.__path__ = [str(folder)]
            sys.modules[name] = package
        spec = importlib.util.spec_from_file_location("byzfl.aggregators", root / "aggregators/aggregators.py")
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
        spec = importlib.util.spec_from_file_location("byzfl.pre", root / "aggregators/preaggregators.py")
        assert spec is not None
        assert spec.loader is not None
        pre = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(pre)
        return types.SimpleNamespace(**{**vars(pre), **vars(module)})
    finally:
        for name in [each for each in sys.modules if each.startswith("byzfl")]:
            del sys.modules[name]
        sys.modules.update({name: each for name, each in before.items() if name.startswith("byzfl")})


@needs("byzfl")
@pytest.mark.parametrize(("count", "size", "f"), [(7, 3, 2), (11, 40, 3), (25, 17, 5), (10, 5, 4)])
def test_rules_equal_another_implementation(count: int, size: int, f: int) -> None:
    theirs = byzfl()
    x = Randomness(count)("updates").normal((count, size))
    pairs: list[tuple[Mean, Any]] = [
        (Median(), theirs.Median()),
        (TrimmedMean(f), theirs.TrMean(f=f)),
        (GeometricMedian(steps=3, smoothing=0.1), theirs.GeometricMedian()),
        (CentredClipping(radius=0.7, steps=3), theirs.CenteredClipping(L=3, tau=0.7)),
        (NeighbourMean(f, next_rule="mean"), lambda each: theirs.NNM(f=f)(each).mean(axis=0)),
        *([(Krum(f), theirs.Krum(f=f + 1))] if 2 * (f + 1) < count else []),
    ]
    for ours, other in pairs:
        expected = np.asarray(other(x.copy()))
        np.testing.assert_allclose(
            combined(ours, torch.from_numpy(x)), expected, rtol=1e-9, atol=1e-12, err_msg=repr(ours)
        )


# ---- runs ----------------------------------------------------------------------------------------------


ATTACK = SignFlip(factor=10.0, clients=[0, 1])


def distance(strategy: fedsim.Strategy, rounds: int = 15) -> float:
    """The distance to the optimum at the end of a run with two hostile clients of ten."""
    problem, stop = Quadratic(dimension=5, spread=0.1), Stop(rounds=rounds)
    run = fedsim.simulate(strategy, problem, attack=ATTACK, clients=10, cohort=10, stop=stop, eval_every=rounds)
    return float(run.metrics.distance.iloc[-1])


@pytest.mark.parametrize(
    "rule", [each for each in RULES if not isinstance(each, (Flag, NormBound, CentredClipping))], ids=repr
)
def test_two_hostile_clients_of_ten_do_little(rule: Mean) -> None:
    strategy = FedBuff if isinstance(rule, (Median, Krum)) else FedAvg
    settings = {"weighting": "uniform", "server_lr": 0.5}
    assert distance(strategy(LocalSGD(lr=0.1, steps=2), aggregator=rule, **settings)) < 0.2


def test_the_mean_cannot_bear_them() -> None:
    assert not distance(FedAvg(LocalSGD(lr=0.1, steps=2), weighting="uniform", server_lr=0.5)) < 0.4


def test_rules_are_rejected_where_a_mean_is_needed() -> None:
    with pytest.raises(ConfigError, match=r"^aggregator=Median: Scaffold .*; use the mean$"):
        Scaffold(aggregator=Median())
    with pytest.raises(ConfigError, match=r"^unbiased=true: needs aggregator=Mean"):
        FedBuff(aggregator=Median(), unbiased=True, staleness="constant")
    with pytest.raises(
        ConfigError, match=r"^aggregator\.attackers=2: Bulyan needs 11 updates at a time, there are 10$"
    ):
        distance(FedAvg(aggregator=Bulyan(2)))
    with pytest.raises(ConfigError, match=r"^aggregator\.selected=11: must be <= 10"):
        distance(FedAvg(aggregator=Krum(selected=11)))


def test_the_mean_changes_no_bit() -> None:
    """FedAvg with a trimmed mean that trims nothing is FedAvg, apart from the order of additions."""
    problem = {"problem": Quadratic(dimension=5), "clients": 10, "cohort": 10, "stop": Stop(rounds=5), "eval_every": 0}
    one = fedsim.simulate(FedAvg(), **problem).model["x"]
    other = fedsim.simulate(FedAvg(aggregator=TrimmedMean(0)), **{**problem, "problem": Quadratic(dimension=5)}).model[
        "x"
    ]
    torch.testing.assert_close(one, other, rtol=1e-12, atol=1e-12)
