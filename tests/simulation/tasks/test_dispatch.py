"""What ``fed.dispatch`` accepts, and which steps, rates and outcomes its tasks get."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from support import Hooks, apply, simulate

import fedsim
from fedsim import ConfigError, LocalSGD, Stop
from fedsim.core.errors import SimulationError
from fedsim.simulation.tasks import starting


def events(start, local=None, **handlers):
    """The tasks of three clients, after ``start(fed)`` in a run of 20 seconds. A step takes a second."""

    def begin(self, fed):
        start(fed)
        fed.timer(30, "keeps the run going")

    strategy = Hooks(local or LocalSGD(steps=1), start=begin, **{"on_reply": apply} | handlers)
    problem, stop = fedsim.Quadratic(), Stop(rounds=None, time_limit=20)
    return simulate(strategy, stop, problem, clients=3, cohort=1, eval_every=0).events


def test_a_rejected_call_dispatches_nothing():
    def start(fed):
        fed.dispatch(1)
        size = len(fed.model)
        calls = [
            ((3,), {}, "clients are 0 to 2, asked for 3 to 3"),
            ((-1,), {}, "asked for -1 to -1"),
            (([0, 3],), {}, "asked for 0 to 3"),
            (([-1, 0],), {}, "asked for -1 to 0"),
            ((1,), {}, "client 1 has a task"),
            (([0, 1],), {}, "client 1 has a task"),
            (([2, 0, 2],), {}, "client 2 has a task"),
            ((0.5,), {}, "clients: must be whole"),
            ((0,), {"job": "other"}, "no job 'other'"),
            ((0,), {"steps": -1}, "steps=-1"),
            ((0,), {"steps": 0.5}, "steps: must be whole"),
            (([0, 2],), {"steps": [1]}, "for 2 clients"),
            (([0, 2], torch.zeros(1, size)), {}, "start has shape"),
        ]
        for arguments, options, text in calls:
            with pytest.raises(ValueError, match=text):
                fed.dispatch(*arguments, **options)
        assert fed.dispatch([], steps=[]) == []
        assert fed.dispatch([2, 0], steps=[0, 4]) == [1, 2]

    assert events(start)[["client", "steps"]].to_numpy().tolist() == [[1, 1], [2, 0], [0, 4]]


def test_a_task_that_is_cancelled_before_its_start_has_only_a_version():
    def on_reply(self, fed, reply):
        apply(self, fed, reply)
        if reply.client == 0:
            cancelled, _ = fed.dispatch([1, 2])
            fed.cancel(cancelled)
            with pytest.raises(ValueError, match="not in flight"):
                fed.cancel(cancelled)

    table = events(lambda fed: fed.dispatch(0), on_reply=on_reply)
    assert (list(table.outcome), list(table.version)) == (["applied", "cancelled", "applied"], [0, 1, 1])
    assert (list(table.down_bytes > 0), list(table.started.isna())) == ([True, False, True], [False, True, False])


def test_each_task_starts_from_a_copy_of_its_own_model():
    starts = {}

    class Noting(LocalSGD):
        def finish(self, ctx, x):
            return {"delta": ctx.start.expand_as(x).clone()}

    def start(fed):
        models = torch.arange(3.0, dtype=fed.model.dtype)[:, None].repeat(1, len(fed.model))
        fed.dispatch([2, 0], models[:2]), fed.dispatch(1, models[2])
        models += 5

    events(start, Noting(steps=1), on_reply=lambda _, fed, reply: starts.update({reply.client: reply["delta"][0]}))
    assert starts == {2: 0, 0: 1, 1: 2}


@dataclass
class ByClient(LocalSGD):
    answer: object = None

    def local_steps(self, clients, samples):
        return clients + 1 if self.answer is None else self.answer


@pytest.mark.parametrize("rule", [ByClient(), LocalSGD(steps=[1, 2, 3])])
def test_clients_of_equal_size_may_have_their_own_steps(rule):
    table = events(lambda fed: [fed.dispatch([0, 1]), fed.dispatch(2, steps=7)], rule)
    assert list(table.steps) == list(table.arrived) == [1, 2, 7]


@pytest.mark.parametrize("answer", [-1, 1.5, np.array([1, 2])])
def test_steps_that_a_rule_chooses_are_checked(answer):
    with pytest.raises(SimulationError, match=r"ByClient\.local_steps\(\) must give whole numbers"):
        events(lambda fed: fed.dispatch([0, 1, 2]), ByClient(answer=answer))


def test_the_rate_that_a_rule_chooses_may_be_zero_but_not_negative():
    @dataclass
    class Lower(LocalSGD):
        def rate(self, round):
            return self.lr - 0.5

    assert list(events(lambda fed: fed.dispatch(0), Lower(lr=0.5, steps=1)).outcome) == ["applied"]
    with pytest.raises(ConfigError, match=r"Lower\.rate\(\)=-0\.25"):
        events(lambda fed: fed.dispatch(0), Lower(lr=0.25, steps=1))


def test_requested_steps_are_not_confused_also_when_their_cache_is_full(monkeypatch):
    monkeypatch.setattr(starting, "MAXIMUM_CACHED", 2)
    assert list(events(lambda fed: fed.dispatch([0, 1, 2], steps=[3, 0, 2])).steps) == [3, 0, 2]
