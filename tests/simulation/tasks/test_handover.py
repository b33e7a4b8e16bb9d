"""The pool gets tasks in time, and none that is known to come too late."""

from __future__ import annotations

import pytest
from support import hashes

import fedsim
from fedsim.devices import Faults
from fedsim.devices.compute import LognormalCompute
from fedsim.devices.network import LognormalNetwork
from fedsim.pool import InlinePool
from fedsim.simulation.tasks import large_models
from fedsim.simulation.tasks.handover import Handover
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.scaffold_m import ScaffoldMomentum

LOCAL = fedsim.LocalSGD(lr=0.01, steps=10)
DEADLINE, OVER = fedsim.Round(deadline=0.8), fedsim.Round(over_selection=1.5)


class Recording(InlinePool):
    def open(self, *given):
        super().open(*given)
        self.batches, self.due, self.asked = [], {}, []

    def _expect_due_times(self, due):
        self.due |= due

    def submit(self, tasks):
        self.batches.append([task.id for task in tasks])
        super().submit(tasks)

    def ready(self, task_ids):
        self.asked += [(each, len(self.trained)) for each in task_ids]
        return super().ready(task_ids)

    @property
    def trained(self):
        return {each for batch in self.batches for each in batch}


class Background(Recording):
    trains_in_background = True


class Expiring(FedBuff):
    def schedule(self, fed):
        if len(clients := fed.pick(fed.cohort - fed.in_flight)):
            fed.dispatch(clients, deadline=fed.now + 0.8)


def simulate(strategy, pool, stop=None, **devices):
    system = fedsim.System(LognormalCompute(), LognormalNetwork(), **devices)
    return fedsim.simulate(strategy, fedsim.Quadratic(), system, pool, stop or fedsim.Stop(6), clients=40, cohort=12)


CASES = {
    "deadline": lambda pool: simulate(FedAvg(LOCAL, round=DEADLINE), pool),
    "over-selection": lambda pool: simulate(FedAvg(LOCAL, round=OVER), pool),
    "both, with state": lambda pool: simulate(ScaffoldMomentum(LOCAL, round=fedsim.Round(1.5, 1.2)), pool),
    "dropouts": lambda pool: simulate(FedAvg(LOCAL, round=OVER), pool, faults=Faults(dropout=0.2)),
    "deadlines of tasks": lambda pool: simulate(Expiring(LOCAL), pool, fedsim.Stop(None, time_limit=6.0)),
    "time limit": lambda pool: simulate(FedBuff(LOCAL), pool, fedsim.Stop(None, time_limit=3.0)),
}


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("kind", [Recording, Background])
@pytest.mark.parametrize("case", CASES)
def test_only_updates_that_arrive_are_trained_and_the_bits_stay(case, kind, is_large, monkeypatch):
    if is_large:
        monkeypatch.setattr(large_models, "LARGE_MODEL", 1)
    pool, everything = kind(), kind()
    run = CASES[case](pool)
    assert pool.trained == set(run.events.task[run.events.arrived.notna()])
    monkeypatch.setattr(Handover, "_wanted", lambda self, *_: list(self.waiting.values()))
    assert hashes(CASES[case](everything)) == hashes(run)
    assert len(everything.trained) > len(pool.trained)


def test_a_round_with_a_deadline_is_still_trained_together():
    pool = Recording()
    CASES["deadline"](pool)
    assert len(pool.batches) == 6


def test_a_task_that_was_held_back_is_trained_if_it_is_needed_after_all():
    class Choosy(FedAvg):
        def on_reply(self, fed, reply):
            if reply.client % 4:
                super().on_reply(fed, reply)
            else:
                fed.reject(reply, "unwanted")
                self.on_lost(fed, reply.task, "rejected")

    pool = Recording()
    events = simulate(Choosy(LOCAL, round=OVER), pool).events
    assert len(pool.batches) > 6
    assert pool.trained == set(events.task[events.arrived.notna()])


def test_workers_get_a_task_before_the_next_update_is_awaited():
    pool = Background()
    events = simulate(FedBuff(LOCAL), pool).events.set_index("task")
    for task, submitted in pool.asked:
        assert submitted == (events.dispatched < events.arrived[task]).sum()
    arrived = events.arrived.dropna()
    assert [pool.due[task] / 1e9 for task in arrived.index] == pytest.approx(list(arrived))


def test_a_gpu_keeps_the_groups_on_which_its_bits_depend():
    class Gpu(Background):
        def open(self, *given):
            super().open(*given)
            self.device = "cuda"

        def _assistance(self):
            return InlinePool()._assistance()

        def identity(self):
            return {}

    pool = Gpu()
    CASES["deadline"](pool)
    assert [len(batch) for batch in pool.batches] == [12] * 6
