"""A learning rate for each client, and the warm-up of schedules."""

from __future__ import annotations

import copy
import math
from dataclasses import dataclass
from functools import partial

import pytest
import torch
from support import hashes, interrupted, plain_system
from support.deployed import difference
from support.grids import composed, deployed, grid_of
from support.small_runs import flat, small

import fedsim
from fedsim import ConfigError, LocalSGD
from fedsim.configuration.constructors import build
from fedsim.core.errors import ListForNumberError
from fedsim.core.settings.config_hash import config_sha256
from fedsim.optimizers import CosineDecay, ExponentialDecay, LinearDecay, RefinedDecay, RexDecay, Schedule, StepDecay
from fedsim.runs.provenance.code.digest import Digest
from fedsim.strategies.centralized import Centralized
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedavg_m import FedAvgMomentum
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedhyper import FedHyper
from fedsim.strategies.fednova import FedNova
from fedsim.strategies.mifa import MIFA
from fedsim.strategies.scaffold_m import ScaffoldMomentum

RATES = [0.4, 0.0, 0.1]


def run(strategy, problem=None, rounds=3, **more):
    stop = fedsim.Stop(rounds=rounds)
    return fedsim.simulate(strategy, problem or small(3), plain_system(), stop=stop, clients=3, cohort=3, **more)


def by_a_loop(problem, rate):
    """FedAvg with equal weights, and two steps on all examples at ``rate(client, round)``."""
    model = problem.module_at(problem.initial())
    for round in range(3):
        trained = [copy.deepcopy(model) for _ in range(3)]
        for client, own in enumerate(trained):
            optimizer, (x, y) = torch.optim.SGD(own.parameters(), rate(client, round)), problem.examples(client)
            for _ in range(2):
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(own(x), y).backward()
                optimizer.step()
        states = [each.state_dict() for each in trained]
        model.load_state_dict({name: sum(each[name] for each in states) / 3 for name in states[0]})
    return torch.cat([each.reshape(-1) for each in model.state_dict().values()])


@dataclass
class OwnRate(LocalSGD):
    def rate(self, round):
        return self.lr * self.schedule(round) / (round + 1)


@pytest.mark.parametrize("kind", [LocalSGD, OwnRate])
def test_each_client_has_its_rate_times_schedule_and_warmup(kind):
    problem, schedule = small(3), ExponentialDecay(0.5, warmup=2)
    done = run(FedAvg(kind(RATES, batch_size=None, steps=2, schedule=schedule), "uniform"), problem)
    factors = [0.5, 0.5, 0.25] if kind is LocalSGD else [0.5, 0.5 / 2, 0.25 / 3]
    torch.testing.assert_close(flat(done), by_a_loop(problem, lambda client, round: RATES[client] * factors[round]))


@pytest.mark.parametrize("kind", [FedAvg, FedBuff])
def test_a_run_with_rates_is_resumed_to_the_same_bits(kind, tmp_path):
    def simulate(**more):
        return run(kind(LocalSGD(RATES, schedule=Schedule(warmup=3))), rounds=4, **more)

    assert hashes(interrupted(simulate, tmp_path / "a", lambda sim: sim.round == 1)) == hashes(
        simulate(out=tmp_path / "b")
    )


@pytest.mark.parametrize("kind", [FedAvgMomentum, ScaffoldMomentum, MIFA, FedNova, FedHyper, Centralized])
def test_a_method_that_needs_one_rate_says_so(kind):
    with pytest.raises(ConfigError, match=r"local\.lr: must be one number for all clients, "):
        kind(LocalSGD(RATES))


def test_a_users_method_that_reads_the_rate_of_the_round_is_told():
    class Scaled(FedAvg):
        def aggregate(self, fed, replies):
            return super().aggregate(fed, replies) * self.rate

    assert not hasattr(Scaled(), "rate")
    with pytest.raises(ConfigError, match=r"Scaled computes with self\.rate"):
        run(Scaled(LocalSGD(RATES)))


def test_a_list_of_another_length_may_be_meant_as_a_grid():
    with pytest.raises(ListForNumberError, match=r"local\.lr: 2 numbers for 3 clients"):
        run(FedAvg(LocalSGD([0.1, 0.2])))


def test_nodes_train_with_their_rates_and_the_warmup(tmp_path):
    words = "local.lr=[0.01,0,0.002]", "schedule.warmup=4"
    done = deployed(grid_of(tmp_path, *words))
    rule = LocalSGD([0.01, 0, 0.002], batch_size=50, schedule=Schedule(warmup=4))
    simulated = run(FedAvg(rule), fedsim.problems.convex.LeastSquares(), rounds=2)
    assert difference(done.model, simulated.model) < 1e-6


@pytest.mark.parametrize(
    "make",
    [Schedule, ExponentialDecay, StepDecay, partial(RefinedDecay, [1, 2, 3, 4, 5, 6])]
    + [partial(each, 8) for each in (LinearDecay, CosineDecay, RexDecay)],
)
def test_the_warmup_multiplies_every_schedule(make):
    plain, warm = make(), make(warmup=4)
    shares = [0.25, 0.5, 0.75, 1, 1]
    assert [warm(round) for round in range(5)] == [plain(round) * share for round, share in enumerate(shares)]
    with pytest.raises(ConfigError, match="warmup=-1: must be"):
        make(warmup=-1)


@dataclass
class Floored(CosineDecay):
    floor: float = 0.5

    def __call__(self, round):
        return max(super().__call__(round), self.floor)


@dataclass
class OwnWarmup(CosineDecay):
    floor: float
    warmup: int

    def __call__(self, round):
        return self.floor if round < self.warmup else super().__call__(round)


def test_a_users_schedule_gets_the_warmup_once():
    configured = build({"_target_": f"{__name__}.Floored", "rounds": 2, "warmup": 4}, "schedule")
    for schedule in (configured, Floored(2, warmup=4), copy.deepcopy(configured)):
        assert [schedule(round) for round in range(5)] == [0.25, 0.25, 0.375, 0.5, 0.5]
    assert Floored(2)(0) == 1


def test_a_subclass_keeps_its_own_warmup_and_the_order_of_its_arguments():
    for schedule in (OwnWarmup(4, 0.3, 2), OwnWarmup(4, floor=0.3, warmup=2)):
        assert [schedule(round) for round in range(3)] == [0.3, 0.3, 0.5 * (1 + math.cos(math.pi / 2))]


def test_the_version_of_a_notebooks_schedule_follows_its_code_and_not_the_use_of_warmup():
    @dataclass
    class Falling(Schedule):
        scale: float = 1.0

        def __call__(self, round):
            return self.scale / (round + 1)

    def version():
        return Digest(Falling).sha256

    before = version()
    Falling(warmup=2)
    assert version() == before
    Falling.__call__.__wrapped__.__defaults__ = (0,)
    assert version() != before


def test_new_settings_change_the_hash_only_if_they_are_set():
    def hashed(*words):
        return config_sha256(composed("problem=classification", *words)[0])

    assert hashed("schedule.warmup=0", "compute.slow_classes=null", "problem.evaluate_train=false") == hashed()
    for word in ("schedule.warmup=3", "compute.slow_classes=[0]", "problem.evaluate_train=true"):
        assert hashed(word) != hashed()
    with pytest.raises(ConfigError, match="slow_classes"):
        hashed("compute.slow_class=[0]")
