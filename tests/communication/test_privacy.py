"""User-level privacy: the accountant against known values, clipping, noise, and runs with them."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pytest
import torch

import fedsim
from fedsim import ConfigError, LocalSGD, Quadratic, Round, Stop
from fedsim.aggregation.robust import Median
from fedsim.communication.privacy import Accountant, GaussianNoise, PrivateMean, epsilon
from fedsim.core.randomness import Randomness
from fedsim.strategies.dpsgd import DPSGD
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.onebit_adam import OneBitAdam
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.spiderboost import SpiderBoost


@pytest.mark.parametrize(
    ("rate", "noise", "steps", "expected"),
    [(0.01, 4, 10_000, 1.03549), (1, 5, 50, 7.07739), (0.1, 1, 100, 7.89926)],
)
def test_known_guarantees(rate: float, noise: float, steps: int, expected: float) -> None:
    assert epsilon(steps, noise, 1e-5, rate) == pytest.approx(expected, abs=5e-6)


def test_a_large_epsilon_needs_a_fractional_order() -> None:
    assert epsilon(100, 0.5, 1e-5, 0.1) == pytest.approx(35.23, abs=0.005)


def test_no_release_reveals_nothing_and_no_noise_everything() -> None:
    assert epsilon(0, 1.0, 1e-5) == 0
    assert epsilon(1, 0.0, 1e-5) == math.inf


def test_a_client_counts_for_each_of_its_updates() -> None:
    """Two updates in one sum change it twice as much, which costs as much as four releases."""
    accountant = Accountant(GaussianNoise(noise_multiplier=5.0), 4)
    for clients in ([0, 1], [0, 2], [3, 3]):
        accountant.count_release(clients)
    assert accountant.costs.tolist() == [2, 1, 1, 4]
    assert accountant.epsilon() == epsilon(4, 5.0, 1e-5)


def test_a_delta_that_guarantees_nothing_is_named(caplog: pytest.LogCaptureFixture) -> None:
    Accountant(GaussianNoise(delta=0.009), 100)
    assert not caplog.records
    Accountant(GaussianNoise(delta=0.01), 100)
    assert "delta=0.01: allows" in caplog.text


def test_clients_clip_everything_to_one_norm() -> None:
    privacy = GaussianNoise(noise_by="client", clip=2.0, noise_multiplier=0.0)
    update = {"delta": torch.tensor([3.0, 0.0]), "control_change": torch.tensor([0.0, 4.0]), "count": torch.tensor([7])}
    sent = privacy.protect(update, Randomness(0), 0, 0)
    assert sent["delta"].tolist() == pytest.approx([1.2, 0])
    assert sent["control_change"].tolist() == pytest.approx([0, 1.6])
    assert sent["count"].tolist() == [7]


def test_the_noise_has_its_deviation() -> None:
    update, size = {"delta": torch.zeros(100_000, dtype=torch.float64)}, 100_000
    sent = GaussianNoise(noise_by="client", clip=2.0, noise_multiplier=1.5).protect(update, Randomness(0), 0, 0)[
        "delta"
    ]
    assert float(sent.std()) == pytest.approx(3.0, rel=5 / math.sqrt(size))
    mean = PrivateMean(GaussianNoise(clip=2.0, noise_multiplier=1.5), 10, Randomness(0))
    assert float(mean([update["delta"]], [1.0]).std()) == pytest.approx(0.3, rel=5 / math.sqrt(size))


def test_the_server_divides_by_the_planned_number() -> None:
    mean = PrivateMean(GaussianNoise(clip=1.0, noise_multiplier=0.0), 4, Randomness(0))
    updates = [torch.tensor([0.5, 0.0]), torch.tensor([0.0, 3.0])]
    assert mean(updates, [0.5, 0.5]).tolist() == pytest.approx([0.125, 0.25])
    assert mean(updates, [0.5, 0.5], [1.0, 0.5]).tolist() == pytest.approx([0.125, 0.125])


def test_the_clipping_norm_follows_the_updates() -> None:
    """It ends near the median of the norms, from either side."""
    norms = np.exp(0.5 * Randomness(0)("norms").normal(200))
    updates = [torch.tensor([each]) for each in norms]
    for start in (0.1, 10.0):
        mean = PrivateMean(GaussianNoise(clip=start, noise_multiplier=0.0, quantile=0.5), 200, Randomness(0))
        for _ in range(150):
            mean(updates, [1 / 200] * 200)
        assert mean.clip == pytest.approx(float(np.median(norms)), rel=0.03)


def test_one_client_changes_the_count_of_short_updates_by_a_half() -> None:
    """Of four planned updates only two have come, and one of these is short."""
    for updates, share in [([0.5, 9.0], 0.5), ([0.5, 0.5], 0.75), ([0.5], 0.625)]:
        mean = PrivateMean(GaussianNoise(noise_multiplier=0.0, quantile=0.5), 4, Randomness(0))
        mean([torch.tensor([each]) for each in updates], [1.0] * len(updates))
        assert mean.clip == pytest.approx(math.exp(-0.2 * (share - 0.5)))


def test_adaptive_clipping_costs_no_more() -> None:
    mean = PrivateMean(GaussianNoise(noise_multiplier=1.0, quantile=0.5), 100, Randomness(0))
    assert mean.noise_multiplier == pytest.approx(1.00504, abs=5e-6)


# ---- runs ----------------------------------------------------------------------------------------------


def simulate(strategy: fedsim.Strategy, privacy: Any, **more: Any) -> fedsim.Run:
    settings = {"clients": 20, "cohort": 5, "stop": Stop(rounds=10), **more}
    return fedsim.simulate(strategy, Quadratic(dimension=5), privacy=privacy, **settings)


LOOSE = GaussianNoise(clip=1e9, noise_multiplier=0.0)


@pytest.mark.parametrize(("sampling", "cohort"), [("fixed", 5), ("online", 10)])
def test_no_noise_and_no_clipping_is_the_plain_run(sampling: str, cohort: int) -> None:
    plain, private = (
        simulate(FedAvg(weighting="uniform", round=Round(sampling=sampling)), privacy, cohort=cohort).model["x"]
        for privacy in (None, LOOSE)
    )
    torch.testing.assert_close(private, plain, rtol=1e-12, atol=1e-12)


def test_a_round_without_clients_stays_without_their_updates() -> None:
    """Such a round is drawn again. If that counted, clients would take part more often than the guarantee assumes."""
    for privacy, unchanged in [(None, False), (LOOSE, True)]:
        run = simulate(FedAvg(weighting="uniform", round=Round(sampling="binomial")), privacy, clients=4, cohort=1)
        assert bool((run.metrics.distance.diff() == 0).any()) is unchanged


@pytest.mark.parametrize("strategy", [FedAvg, FedBuff])
def test_epsilon_is_that_of_the_client_that_took_part_most(strategy: Any) -> None:
    run = simulate(strategy(weighting="uniform"), GaussianNoise(noise_multiplier=3.0))
    used = run.events[run.events.outcome == "applied"]
    counts = used.groupby(["client", "applied_version"]).size() ** 2
    maximum = counts.groupby("client").sum().max()
    assert run.metrics.epsilon.iloc[-1] == pytest.approx(epsilon(maximum, 3.0 / 2, 1e-5))
    assert run.metrics.epsilon.iloc[0] == 0


def test_sampling_counts_only_if_it_is_hidden() -> None:
    private, sampled = GaussianNoise(noise_multiplier=2.0), Round(sampling="binomial")
    run = simulate(FedAvg(weighting="uniform", round=sampled), private)
    assert run.metrics.epsilon.iloc[-1] == pytest.approx(epsilon(10, 2.0, 1e-5, 5 / 20))
    for system, deadline in [
        (fedsim.System(availability=fedsim.devices.availability.Markov()), None),
        (fedsim.System(faults=fedsim.devices.Faults(dropout=0.1)), None),
        (None, 100.0),
    ]:
        rounds = Round(sampling="binomial", deadline=deadline)
        run = simulate(FedAvg(weighting="uniform", round=rounds), private, system=system)
        assert run.metrics.epsilon.iloc[-1] > epsilon(10, 2.0, 1e-5, 5 / 20)


def test_a_run_ends_before_it_exceeds_its_budget() -> None:
    run = simulate(
        FedAvg(weighting="uniform"), GaussianNoise(noise_multiplier=6.0, budget=4.0), cohort=20, stop=Stop(rounds=500)
    )
    assert run.summary["stopped"] == "privacy budget"
    steps = run.summary["version"]
    assert epsilon(steps, 3.0, 1e-5) <= 4.0 < epsilon(steps + 1, 3.0, 1e-5)
    assert run.metrics.epsilon.max() <= 4.0


def test_several_updates_of_a_client_in_a_buffer_do_not_exceed_the_budget() -> None:
    private = GaussianNoise(noise_multiplier=10.0, budget=5.0)
    run = simulate(FedBuff(buffer_size=6), private, clients=5, stop=Stop(rounds=100))
    assert run.summary["stopped"] == "privacy budget"
    assert 0 < run.metrics.epsilon.max() <= 5.0


def test_what_does_not_go_together_is_rejected() -> None:
    for strategy, line in [
        (FedAvg(), r"^strategy\.weighting=samples: must be uniform with privacy, which does not hide"),
        (Scaffold(), r"^privacy\.noise_by=server: Scaffold .*; use client"),
        (FedAvg(weighting="uniform", aggregator=Median()), r"^aggregator=Median: must be the mean"),
        (FedBuff(unbiased=True, staleness="constant"), r"^strategy\.unbiased=true: must be false"),
        (FedBuff(), r"^privacy\.budget=1: the first update would exceed it"),
    ]:
        with pytest.raises(ConfigError, match=line):
            simulate(strategy, GaussianNoise(budget=1))
    with pytest.raises(ConfigError, match=r"^strategy\.weighting=samples: must be uniform"):
        simulate(FedAvg(), GaussianNoise(noise_by="client"))
    with pytest.raises(ConfigError, match=r"^privacy: must be none, SpiderBoost adds noise itself"):
        simulate(SpiderBoost(), GaussianNoise(noise_by="client"))
    for strategy in (DPSGD(), OneBitAdam()):
        with pytest.raises(ConfigError, match=r"^privacy: must be none with .*, noise does not protect"):
            simulate(strategy, GaussianNoise(noise_by="client"), cohort=20)
    simulate(Scaffold(LocalSGD(steps=2)), GaussianNoise(noise_by="client"))
