"""Client selection: choices on made-up losses and durations, their traffic and time, and what is rejected."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from support import hashes, interrupted

import fedsim
from fedsim.communication.privacy import GaussianNoise
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Randomness
from fedsim.devices import System
from fedsim.devices.compute import ConstantCompute, LognormalCompute
from fedsim.devices.network import ConstantNetwork
from fedsim.local_rules import Pacing
from fedsim.simulation.selection import ClientCurriculum, Fastest, Oort, PowerOfChoice, Selection
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


class MadeUp(SimpleNamespace):
    """A run in which clients have these losses, one number for each of their examples, and these seconds per task."""

    def __init__(self, losses: list[Any], seconds: Any = 1.0) -> None:
        super().__init__(
            losses=[np.atleast_1d(np.asarray(each, dtype=float)) for each in losses],
            clients=len(losses), cohort=2, round=0, now=0.0, picks=0, reports=0, clock="virtual",
            channel=SimpleNamespace(privacy=SimpleNamespace(active=False)),
            problem=SimpleNamespace(initial=lambda: None, example_losses=lambda x, client: None),
            strategy=FedAvg(fedsim.LocalSGD(steps=1)), randomness=Randomness(0),
        )  # fmt: skip
        self.samples = np.array([len(each) for each in self.losses])
        self.seconds = np.broadcast_to(seconds, self.clients).astype(float)

    def expected_seconds(self, clients: Any, gradients: Any) -> Any:
        return self.seconds[clients]

    def _further_gradients(self, rule: Any, steps: Any) -> int:
        return 0

    def example_losses(self, client: int) -> Any:
        return self.losses[client]

    def report_losses(self, clients: Any) -> Any:
        self.reports += len(clients)
        return np.array([self.losses[client].mean() for client in clients])

    def use(self, selection: Selection, *clients: int, dispatched: float = 0.0) -> None:
        tasks = [fedsim.Task(0, client, "train", None, 0, 1, dispatched) for client in clients]
        selection.on_used(self, [fedsim.Reply(task, self.now, 1, {}) for task in tasks])  # type: ignore[arg-type]

    def choose(self, selection: Selection, k: int, idle: Any = None) -> set[int]:
        self.picks += 1
        idle = np.arange(self.clients) if idle is None else np.array(idle)
        chosen = selection.choose(self, idle, k).tolist()  # type: ignore[arg-type]
        assert len(chosen) == len(set(chosen)) == k
        assert set(chosen) <= set(idle.tolist())
        return set(chosen)


def frequencies(sim: MadeUp, selection: Selection, k: int, picks: int = 1500) -> Any:
    counts = np.zeros(sim.clients)
    for _ in range(picks):
        counts[list(sim.choose(selection, k))] += 1
    return counts / picks


# ---- choices ---------------------------------------------------------------------------------------


def test_power_of_choice_takes_the_largest_losses_of_its_candidates() -> None:
    sim = MadeUp([5, 1, 4, 2, 3, 6])
    assert sim.choose(PowerOfChoice(ratio=3), 2) == {0, 5}  # all are candidates
    assert sim.choose(PowerOfChoice(ratio=9), 2, idle=[1, 3, 4]) == {3, 4}
    assert sim.reports == 6 + 3
    # The pairs of candidates are equally likely, and the larger loss of a pair wins.
    ranks = np.argsort(np.argsort([5, 1, 4, 2, 3, 6]))
    np.testing.assert_allclose(frequencies(sim, PowerOfChoice(ratio=2), 1), ranks / 15, atol=0.05)


def test_power_of_choice_with_as_many_candidates_as_clients_is_a_random_draw() -> None:
    equal, unequal = MadeUp([1, 2, 3, 4, 5]), MadeUp([[9], [0] * 2, [1] * 3, [5] * 4])
    np.testing.assert_allclose(frequencies(equal, PowerOfChoice(ratio=1), 2), 2 / 5, atol=0.05)
    np.testing.assert_allclose(frequencies(unequal, PowerOfChoice(ratio=1), 1), [0.1, 0.2, 0.3, 0.4], atol=0.05)
    assert equal.reports == unequal.reports == 0


def test_fastest_takes_the_shortest_tasks() -> None:
    sim = MadeUp([0] * 6, seconds=[3, 1, 9, 2, 2, 2])
    assert sim.choose(Fastest(), 4) == {1, 3, 4, 5}
    assert sim.choose(Fastest(), 2, idle=[0, 2, 5]) == {0, 5}
    np.testing.assert_allclose(frequencies(sim, Fastest(), 2, 1000), [0, 1, 0, 1 / 3, 1 / 3, 1 / 3], atol=0.06)


def test_oort_scores_are_those_of_the_paper() -> None:
    losses = [[1, 2], [3], [0.5, 0.5, 0.5], [4, 0], [1]]
    seconds = np.array([1, 2, 4, 8, 16])
    sim, oort = MadeUp(losses, seconds), Oort(exploration=1, fast_share=0.5)
    oort.prepare(sim)  # type: ignore[arg-type]
    assert sim.choose(oort, 4, idle=range(4)) == {0, 1, 2, 3}
    for sim.round, client in enumerate((0, 1, 2), start=1):
        sim.use(oort, client)
    utility = [len(each) * math.sqrt(np.mean(np.square(each))) for each in losses[:3]]
    limit = np.quantile(utility, 0.95)
    clipped = [min(each, limit) for each in utility]
    expected = [
        ((clipped[i] - min(clipped)) / (max(clipped) - min(clipped)) + math.sqrt(0.1 * math.log(7) / (i + 1)))
        * min(4 / seconds[i], 1) ** 2
        for i in range(3)
    ]
    np.testing.assert_allclose(oort.scores(7, seconds), [*expected, np.nan, np.nan], rtol=1e-14)
    sim.round = 6  # the update of client 3 was never used, so it is as new as client 4
    explore, exploit = Oort(), Oort()
    vars(explore).update(vars(oort), exploration=1.0, exploration_decay=1.0)
    vars(exploit).update(vars(oort), exploration=0.0, least_exploration=0.0)
    assert sim.choose(explore, 2) == {3, 4}
    best = np.argsort(expected)[::-1]
    assert expected[best[1]] < 0.95 * expected[best[0]]
    assert sim.choose(exploit, 1) == {best[0]}
    assert sim.choose(exploit, 5) == {0, 1, 2, 3, 4}


def test_oort_takes_the_losses_of_the_task_whose_update_was_used() -> None:
    """The first update still waits in a buffer when the client gets its second task; the third one is lost."""
    sim, oort = MadeUp([2]), Oort()
    oort.prepare(sim)  # type: ignore[arg-type]
    found = []
    for sim.now in (0.0, 1.0, 2.0, 3.0):
        sim.losses = [np.full(1, 5 + sim.now)]
        sim.choose(oort, 1)
    for dispatched in (0.0, 1.0, 3.0):
        sim.use(oort, 0, dispatched=dispatched)
        found += oort._utility.tolist()
    assert found == [5, 6, 8]
    assert oort._next_utilities == {0: {}}


def test_oort_relaxes_the_preferred_duration_when_utilities_fall() -> None:
    sim, oort = MadeUp([[2]] * 4, seconds=[1, 2, 3, 4]), Oort(fast_share=0.0)
    oort.prepare(sim)  # type: ignore[arg-type]
    for sim.round in range(61):
        sim.losses = [np.ones(1) if sim.round < 40 else np.zeros(1)] * 4
        chosen = sim.choose(oort, 2)
        sim.use(oort, *chosen)
    assert oort._fast_share == 0.05


@pytest.mark.parametrize("order", ["easy", "hard", "random"])
def test_a_curriculum_uses_up_its_pools(order: str) -> None:
    sim = MadeUp([[i, i] for i in range(20)])
    curriculum = ClientCurriculum(rounds=30, order=order, first_share=0.2)
    curriculum.prepare(sim)  # type: ignore[arg-type]
    sizes, pools = [], []
    while sum(sizes) < 60:
        sim.round = sum(sizes) // 2
        sizes.append(Pacing()(20, sim.round / 30))
        pools.append(set().union(*(sim.choose(curriculum, 1) for _ in range(sizes[-1]))))
    assert [len(pool) for pool in pools] == sizes == [4, 5, 6, 8, 11, 15, 20]
    assert sim.reports == (0 if order == "random" else 20 * (len(pools) - 1))  # the last pool has all clients
    if order != "random":
        ranked = list(range(20)) if order == "easy" else list(range(19, -1, -1))
        assert pools == [set(ranked[: len(pool)]) for pool in pools]


def test_a_curriculum_of_all_clients_needs_no_losses() -> None:
    sim = MadeUp([[i] for i in range(6)])
    curriculum = ClientCurriculum(rounds=9, first_share=1)
    sim.problem = None  # prepare() must not look for losses
    curriculum.prepare(sim)  # type: ignore[arg-type]
    assert sim.choose(curriculum, 4) | sim.choose(curriculum, 2) == set(range(6))
    assert sim.reports == 0


def test_a_curriculum_completes_small_pools_and_passes_over_absent_clients() -> None:
    sim = MadeUp([[i] for i in range(10)])
    curriculum = ClientCurriculum(rounds=100, first_share=0.3)
    curriculum.prepare(sim)  # type: ignore[arg-type]
    assert sim.choose(curriculum, 5) == {0, 1, 2, 3, 4}  # more than the pool has
    assert sim.choose(curriculum, 2) < {0, 1, 2}
    assert sim.choose(curriculum, 2, idle=[5, 6, 7, 8, 9]) < {5, 6, 7}


# ---- traffic and time --------------------------------------------------------------------------------


def quadratic(selection: Selection | None, strategy: Any = None, **more: Any) -> fedsim.Run:
    strategy = FedAvg(fedsim.LocalSGD(lr=0.1, steps=3)) if strategy is None else strategy
    system = System(ConstantCompute(3.0), ConstantNetwork(down=8e-6, up=4e-6, latency=0.5))  # 1 and 0.5 bytes/s
    settings: dict[str, Any] = {"clients": 8, "cohort": 2, "stop": fedsim.Stop(rounds=3), **more}
    return fedsim.simulate(strategy, fedsim.Quadratic(dimension=1), system, selection=selection, **settings)


def test_reports_of_losses_take_traffic_and_time() -> None:
    plain, run = quadratic(None), quadratic(PowerOfChoice(ratio=3))
    # The model has 8 bytes. Six candidates download it and compute a loss for 1 s. A loss has 4 bytes.
    download, report = 0.5 + 8, 0.5 + 4 / 0.5
    task = download + 3 * 3 + 0.5 + 8 / 0.5
    assert plain.summary["time"] == pytest.approx(3 * task, rel=1e-12)
    assert run.summary["time"] == pytest.approx(3 * (task + 1 + report), rel=1e-12)
    arrived = run.links[run.links.arrived.notna()]  # without the round that begins as the run ends
    models, losses = arrived[arrived.src == fedsim.SERVER], arrived[arrived.dst == fedsim.SERVER]
    assert models.bytes.tolist() == [8] * 3 * 4  # the other two of the six download it with their tasks
    assert losses.bytes.tolist() == [4] * 3 * 6
    np.testing.assert_allclose(losses.sent[:6], download + 1, rtol=1e-12)
    np.testing.assert_allclose(losses.arrived[:6], download + 1 + report, rtol=1e-12)
    np.testing.assert_allclose(run.events.started[:2], download + 1 + report, rtol=1e-12)
    assert run.summary["down_bytes"] == 3 * 6 * 8
    assert run.summary["up_bytes"] == 3 * (2 * 8 + 6 * 4)


def test_chosen_clients_have_the_largest_losses_at_the_current_model() -> None:
    problem = fedsim.Quadratic(dimension=3)
    run = fedsim.simulate(
        FedAvg(fedsim.LocalSGD(steps=1)), problem, selection=PowerOfChoice(ratio=9), stop=fedsim.Stop(rounds=1),
        clients=9, cohort=3,
    )  # fmt: skip
    losses = [problem.example_losses(problem.initial(), client).mean() for client in range(9)]
    assert set(run.events.client[run.events.outcome == "applied"]) == set(np.argsort(losses)[-3:].tolist())


# ---- checkpoints, strategies and settings --------------------------------------------------------------

SELECTIONS = [PowerOfChoice(), Fastest(), Oort(), ClientCurriculum(rounds=12)]


@pytest.mark.parametrize("selection", SELECTIONS, ids=lambda each: type(each).__name__)
@pytest.mark.parametrize("strategy", [FedAvg, FedBuff])
def test_interrupted_runs_choose_the_same_clients(selection: Selection, strategy: Any, tmp_path: Path) -> None:
    def run(**more: Any) -> fedsim.Run:
        return fedsim.simulate(
            strategy(fedsim.LocalSGD(steps=2)), fedsim.Quadratic(), System(LognormalCompute(jitter=0.5)),
            selection=selection, stop=fedsim.Stop(rounds=12), clients=12, cohort=3, eval_every=0, **more,
        )  # fmt: skip

    whole = run()
    assert hashes(interrupted(run, tmp_path / "run", lambda sim: sim.updates == 19)) == hashes(whole)
    assert whole.summary["updates"] == 36
    config = whole.config["selection"]
    assert config["_target_"].endswith(type(selection).__name__)
    assert config.keys() - {"_target_"} == vars(selection).keys()


REJECTED: dict[str, tuple[Any, dict[str, Any]]] = {
    "selection: must be random or fastest with privacy, Oort uses losses that have no noise": (
        partial(FedAvg, weighting="uniform"), {"selection": Oort(), "privacy": GaussianNoise()}
    ),
    "selection: PowerOfChoice needs losses of clients; problem: ScheduleOnly has no": (
        FedAvg, {"selection": PowerOfChoice(), "problem": fedsim.ScheduleOnly()}
    ),
    "selection='oort': must be a Selection object": (FedAvg, {"selection": "oort"}),
}  # fmt: skip


@pytest.mark.parametrize("message", REJECTED)
def test_what_does_not_fit_is_rejected(message: str) -> None:
    strategy, settings = REJECTED[message]
    with pytest.raises(ConfigError) as error:
        fedsim.simulate(strategy(), **{"problem": fedsim.Quadratic(), **settings})
    assert str(error.value).startswith(message)


def test_wrong_settings_are_rejected() -> None:
    for wrong in (
        partial(PowerOfChoice, 0.5), partial(Oort, exploration=2), partial(ClientCurriculum, -1),
        partial(ClientCurriculum, 9, order="curr"), partial(ClientCurriculum, 9, pacing="cubic"),
    ):  # fmt: skip
        with pytest.raises(ConfigError):
            wrong()
