"""Large models are trained a few tasks at a time, and their updates are added up as they arrive."""

from __future__ import annotations

import gc
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from support import hashes, interrupted
from torch import Tensor, nn

import fedsim
from fedsim.aggregation.robust import Median
from fedsim.communication.attacks import SignFlip
from fedsim.communication.compression import TopK
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.vectors import RunningSum, weighted_sum
from fedsim.data.partitions import Dirichlet
from fedsim.devices import Faults
from fedsim.devices.availability import Bernoulli
from fedsim.pool import InlinePool
from fedsim.simulation.selection import Oort, Selection
from fedsim.simulation.tasks import large_models
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedau import FedAU, KnownProbability
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentumVR
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.feddyn import FedDyn
from fedsim.strategies.fedhyper import FedHyper
from fedsim.strategies.fednova import FedNova
from fedsim.strategies.scaffold import Scaffold
from fedsim.strategies.scaffold_m import ScaffoldMomentum, ScaffoldMomentumVR

LOCAL = fedsim.LocalSGD(steps=1, batch_size=4)
SOMETIMES = fedsim.System(availability=Bernoulli(0.5, slot=0.1))


@pytest.fixture
def enlarge(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """A function after whose call every model counts as large."""

    def patch() -> None:
        monkeypatch.setattr(large_models, "LARGE_MODEL", 1)
        for module in ("inline", "ray"):
            monkeypatch.setattr(f"fedsim.pool.{module}.BYTES_AT_ONCE", 1)

    return patch


def simulate(strategy: fedsim.Strategy, **more: Any) -> fedsim.Run:
    """Run a model with BatchNorm on clients of different sizes."""
    torch.manual_seed(0)
    data = torch.randn(240, 4), torch.arange(240) % 3
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Linear(6, 3))
    private: dict[str, Any] = {"buffers": "local", "client_test": 0.2} if "privacy" in more else {}
    problem = fedsim.Classification(data, model, Dirichlet(), **private)
    return fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=3), clients=12, cohort=5, eval_every=0, **more)


class Summed:
    """An observer that finds the largest number of updates in a running sum."""

    count = 0

    def __call__(self, sim: Any) -> None:
        self.count = max([self.count, *(each.count for each in (sim.tasks.sums or {}).values())])


KNOWN_WEIGHTS: dict[str, Callable[..., fedsim.Run]] = {
    "fedavg": lambda **more: simulate(FedAvg(LOCAL), **more),
    "fedbuff": lambda **more: simulate(FedBuff(LOCAL, max_staleness=1), **more),
    "unbiased": lambda **more: simulate(FedBuff(LOCAL, unbiased=True, staleness="constant"), **more),
    "scaffold": lambda **more: simulate(Scaffold(LOCAL, weighting="samples"), **more),
    "fedavg_m": lambda **more: simulate(FedAvgMomentumVR(LOCAL), **more),
    "scaffold_m": lambda **more: simulate(ScaffoldMomentum(LOCAL), **more),
    "scaffold_m_vr": lambda **more: simulate(ScaffoldMomentumVR(LOCAL), **more),
    "fedau": lambda **more: simulate(FedAU(LOCAL, cutoff=2), system=SOMETIMES, **more),
    "known": lambda **more: simulate(KnownProbability(LOCAL), system=SOMETIMES, **more),
    "fedadmm": lambda **more: simulate(
        FedADMM(LOCAL, weighting="samples"), system=fedsim.System(faults=Faults(dropout=0.3)), **more
    ),
    "fedadmm grid": lambda **more: fedsim.simulate(
        FedADMM(LOCAL, grid=0.01), fedsim.Quadratic(), stop=fedsim.Stop(rounds=3), clients=12, cohort=5, **more
    ),
    "fedhyper": lambda **more: simulate(FedHyper(LOCAL), **more),
    "channel": lambda **more: simulate(FedAvg(LOCAL), compression=TopK(share=0.3), attack=SignFlip(), **more),
    "oort": lambda **more: simulate(FedAvg(LOCAL), selection=Oort(), **more),
}
OTHER_WEIGHTS: dict[str, Callable[..., fedsim.Run]] = {
    "late": lambda **more: simulate(FedAvg(LOCAL, round=fedsim.Round(1.6, stragglers="late")), **more),
    "dropouts": lambda **more: simulate(Scaffold(LOCAL), system=fedsim.System(faults=Faults(dropout=0.3)), **more),
    "samples": lambda **more: simulate(FedBuff(LOCAL, weighting="samples"), **more),
    "fednova": lambda **more: simulate(FedNova(LOCAL.replace(steps=[1, 2, 3] * 4, momentum=0.5)), **more),
    "feddyn": lambda **more: simulate(FedDyn(LOCAL, weighting="samples"), **more),
    "private": lambda **more: simulate(FedAvg(LOCAL, "uniform"), privacy=GaussianNoise(clip=0.1, quantile=0.5), **more),
    "private buffer": lambda **more: simulate(FedBuff(LOCAL), privacy=GaussianNoise(clip=0.1), **more),
}
RUNS = KNOWN_WEIGHTS | OTHER_WEIGHTS


@pytest.mark.parametrize("name", RUNS)
def test_a_running_sum_gives_the_model_of_a_sum_at_the_end(name: str, enlarge: Callable[[], None]) -> None:
    summed = Summed()
    whole = RUNS[name](observer=summed)
    assert summed.count == 0
    enlarge()
    running = RUNS[name](observer=summed)
    assert summed.count >= 2
    assert hashes(running)[1] == hashes(whole)[1]
    tolerance = 0 if name in KNOWN_WEIGHTS else 1e-6
    torch.testing.assert_close(running.model, whole.model, rtol=0, atol=tolerance)


@pytest.mark.parametrize("name", ["late", "dropouts", "samples", "private", "fedadmm"])
def test_groups_and_a_resume_within_a_sum_change_no_bit(
    name: str, enlarge: Callable[[], None], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    enlarge()
    expected = hashes(RUNS[name]())
    monkeypatch.setattr("fedsim.pool.inline.BYTES_AT_ONCE", 1000)
    resumed = interrupted(RUNS[name], tmp_path / "run", lambda sim: sim.version > 0 and bool(sim.tasks.sums))
    assert hashes(resumed) == expected
    assert resumed.manifest["group_sizes"]["max"] > 1


@pytest.mark.usefixtures("cluster", "no_task_is_short")
def test_ray_changes_no_bit(enlarge: Callable[[], None]) -> None:
    from fedsim.pool.ray import RayPool

    enlarge()
    for name in ("dropouts", "samples"):
        assert hashes(RUNS[name](pool=RayPool(1))) == hashes(RUNS[name]())


@pytest.mark.parametrize("make", [FedAvg, FedBuff, Scaffold, FedADMM])
def test_updates_are_freed_as_they_arrive(make: Any, enlarge: Callable[[], None]) -> None:
    updates: list[weakref.ref[Tensor]] = []
    alive: list[int] = []

    class Watched(InlinePool):
        def ready(self, task_ids: Sequence[int]) -> Any:
            results = super().ready(task_ids)
            updates.extend(weakref.ref(each.payload["delta"]) for each in results.values())
            alive.append(sum(each() is not None for each in updates))
            return results

    enlarge()
    gc.disable()
    try:
        fedsim.simulate(make(), fedsim.Quadratic(), pool=Watched(), stop=fedsim.Stop(rounds=2), clients=20, cohort=20)
    finally:
        gc.enable()
    assert len(updates) >= 40
    assert max(alive) <= 3


def messages_of_a_round(strategy: fedsim.Strategy) -> list[Tensor]:
    sent: list[Tensor] = []

    class Watched(InlinePool):
        def submit(self, tasks: Sequence[Any]) -> None:
            sent.extend(each.message["correction"] for each in tasks)
            super().submit(tasks)

    fedsim.simulate(strategy, fedsim.Quadratic(), pool=Watched(), stop=fedsim.Stop(rounds=1), clients=6, cohort=6)
    return sent


def test_equal_messages_of_a_round_share_one_copy() -> None:
    assert len({each.data_ptr() for each in messages_of_a_round(ScaffoldMomentum())}) == 1


def test_messages_that_differ_in_one_bit_are_not_shared() -> None:
    class Signed(ScaffoldMomentum):
        def message(self, fed: Any, task: Any) -> dict[str, Tensor]:
            self.control[-1] = -0.0 if task.client % 2 else 0.0
            return {"correction": self.control}

    assert sum(each.signbit().sum() for each in messages_of_a_round(Signed())) == 3


class OwnAggregate(FedAvg):
    def aggregate(self, fed: Any, replies: Any) -> Tensor:
        assert all(isinstance(reply["delta"], Tensor) for reply in replies)
        return super().aggregate(fed, replies)


class Between(Scaffold, OwnAggregate):
    """SCAFFOLD's ``super().aggregate`` is the user's."""


class OwnReply(FedAvg):
    def on_reply(self, fed: Any, reply: Any) -> None:
        super().on_reply(fed, reply)


class ReadsBuffer(FedBuff):
    def metrics(self, fed: Any) -> dict[str, float]:
        return {"norms": sum(float(each["delta"].norm()) for each in self.buffer)}


class OwnDelta(FedADMM):
    def delta(self, reply: Any) -> Tensor:
        return super().delta(reply) / len(self._asked)


class OwnSelection(Selection):
    def on_used(self, sim: Any, replies: Any) -> None:
        assert all(isinstance(reply["delta"], Tensor) for reply in replies)


class OwnMean(fedsim.Mean):
    def __call__(self, updates: Any, weights: Any, discounts: Any = None) -> Tensor:
        return torch.stack(list(updates)).mean(0)


def assigned() -> FedAvg:
    strategy: Any = FedAvg(LOCAL)
    strategy.aggregate = lambda fed, replies: fed.model + replies[0]["delta"]
    return strategy


@pytest.mark.parametrize(
    "run",
    [
        lambda **more: simulate(OwnAggregate(LOCAL), **more),
        lambda **more: simulate(Between(LOCAL), **more),
        lambda **more: simulate(OwnReply(LOCAL), **more),
        lambda **more: simulate(ReadsBuffer(LOCAL), **more),
        lambda **more: simulate(assigned(), **more),
        lambda **more: simulate(OwnDelta(LOCAL), **more),
        lambda **more: simulate(FedADMM(LOCAL, server_lr=0.5), **more),
        lambda **more: simulate(FedAvg(LOCAL), selection=OwnSelection(), **more),
        lambda **more: simulate(FedAvg(LOCAL, aggregator=OwnMean()), **more),
        lambda **more: simulate(FedBuff(LOCAL, aggregator=Median()), **more),
    ],
)
def test_code_that_sees_replies_gets_every_update(run: Any, enlarge: Callable[[], None]) -> None:
    expected, summed = hashes(run()), Summed()
    enlarge()
    assert hashes(run(observer=summed)) == expected
    assert summed.count == 0


def test_a_function_assigned_to_the_class_gets_every_update(
    enlarge: Callable[[], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    enlarge()
    monkeypatch.setattr(FedAvg, "aggregate", lambda self, fed, replies: fed.model + replies[0]["delta"])
    assert simulate(Scaffold(LOCAL)).summary["outcomes"]["applied"] == 15


def test_a_running_sum_rejects_weights_that_it_cannot_give() -> None:
    running = RunningSum(torch.zeros(1), torch.float32)
    summands: Any = [running.add(torch.ones(1), 1.0), running.add(torch.full((1,), 10.0), 2.0)]
    assert weighted_sum([*summands, torch.full((1,), 100.0)], [2, 4, 1]).item() == 142
    for vectors, weights in ((summands, [1, 1]), (summands[:1], [1])):
        with pytest.raises(ValueError, match="all waiting updates"):
            weighted_sum(vectors, weights)
