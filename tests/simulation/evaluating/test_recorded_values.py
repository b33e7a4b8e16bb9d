"""``fed.record`` adds columns to the events, on every path of a run."""

import sys
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from support import Given, StopAfter, StoppedError, hashes, plain_system

import fedsim
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


class Recording(FedBuff):
    """Records on arrival, and for waiting updates again later. ``late`` only appears from task 30 on."""

    def on_reply(self, fed, reply):
        for each in self.buffer:
            fed.record(each, followed_by=reply.task.id)
        fed.record(reply, doubled=2 * reply.client, is_stale=fed.staleness(reply) > 0, norm=reply["delta"].norm())
        if reply.task.id >= 30:
            fed.record(reply, late=np.float32(0.5))
        super().on_reply(fed, reply)


def run(strategy, rounds=20, **more):
    system = plain_system(Given(1.0, 0.2, 0.5, 0.73, 0.37, 0.61))
    return fedsim.simulate(
        strategy, fedsim.Quadratic(), system, stop=fedsim.Stop(rounds=rounds), clients=6, cohort=3, **more
    )


def calling(record):
    class Calling(fedsim.Asynchronous):
        def on_reply(self, fed, reply):
            record(fed, reply)
            fed.publish(fed.model, used=[reply])

    return Calling()


def test_values_reach_the_rows_of_their_tasks_and_change_nothing_else():
    recorded, plain = run(Recording(max_staleness=1)), run(FedBuff(max_staleness=1))
    events = recorded.events
    assert list(events.columns) == [*plain.events.columns, "doubled", "is_stale", "norm", "followed_by", "late"]
    pd.testing.assert_frame_equal(events[plain.events.columns], plain.events)
    assert hashes(recorded)[0] == hashes(plain)[0]
    arrived = events[events.arrived.notna()]
    assert {"applied", "rejected"} <= set(arrived.outcome)
    assert arrived.doubled.tolist() == (2 * arrived.client).tolist()
    assert arrived.late.notna().tolist() == (arrived.task >= 30).tolist()
    assert events.drop(arrived.index).doubled.isna().all()
    for _, buffer in events[events.outcome == "applied"].groupby("applied_version"):
        assert buffer.is_stale.tolist() == (buffer.staleness > 0).tolist()
        assert buffer.followed_by.count() == 2


@pytest.mark.parametrize("instants", [8, 24, 45])
def test_values_survive_a_resume_and_pandas_reads_those_that_began_late(instants, tmp_path):
    whole = run(Recording())
    stored = partial(run, out=tmp_path / "run", checkpoint=fedsim.CheckpointSchedule(events=5))
    with pytest.raises(StoppedError):
        stored(Recording(), observer=StopAfter(instants))
    assert hashes(stored(Recording(), resume=True)) == hashes(whole)
    for events in (fedsim.load(tmp_path / "run").events, pd.read_parquet(tmp_path / "run/events.parquet")):
        pd.testing.assert_frame_equal(events.drop(columns="group"), whole.events.drop(columns="group"))


def test_a_list_of_runs_has_the_values_of_those_that_record():
    events = fedsim.RunList([run(Recording(), 2), run(FedBuff(), 2)]).events
    assert events.groupby("method").doubled.count().to_dict() == {"Recording": 6, "FedBuff": 0}


def test_updates_in_the_running_sum_of_a_large_model_take_values(monkeypatch):
    class Weights(FedAvg):
        weights_on_arrival = FedAvg.weights_on_arrival

        def aggregate(self, fed, replies):
            for reply in replies:
                fed.record(reply, is_summed=not isinstance(reply["delta"], torch.Tensor))
            return super().aggregate(fed, replies)

    monkeypatch.setattr("fedsim.simulation.tasks.large_models.LARGE_MODEL", 1)
    events = run(Weights(), 2).events
    assert events[events.outcome == "applied"].is_summed.sum() >= 4


def test_a_deployment_stores_the_values(tmp_path, monkeypatch):
    from support.grids import deployed, grid_of

    monkeypatch.setitem(sys.modules, "recording", sys.modules[__name__])
    deployed(grid_of(tmp_path, "strategy=fedbuff", "strategy._target_=recording.Recording", "cohort=2", "rounds=3"))
    applied = fedsim.load(tmp_path / "out").events.query("outcome == 'applied'")
    assert len(applied) == 6
    assert applied.doubled.tolist() == (2 * applied.client).tolist()


@pytest.mark.parametrize(
    ("values", "expected"),
    [({"a": torch.ones(1, 1, requires_grad=True)}, 1), ({"a": np.True_}, 1), ({"a": None}, np.nan), ({"reply": 3}, 3)],
)
def test_what_counts_as_a_number(values, expected):
    events = run(calling(lambda fed, reply: fed.record(reply, **values)), 1).events
    np.testing.assert_equal(events.query("outcome == 'applied'").iloc[0, -1], expected)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"staleness": 1}, r"fed\.record\(staleness=\.\.\.\): events has a built-in column of this name"),
        ({"a": torch.ones(2)}, r"fed\.record\(a=\.\.\.\): has the shape \[2\], must be one number"),
        ({"a": "late"}, r"fed\.record\(a=\.\.\.\): is 'late', must be one number"),
    ],
)
def test_wrong_names_and_values_are_refused(values, message):
    with pytest.raises(fedsim.FedsimError, match=message):
        run(calling(lambda fed, reply: fed.record(reply, **values)), 1)


def test_a_value_after_the_outcome_is_refused():
    with pytest.raises(ValueError, match="was used or rejected before; record its values before"):
        run(calling(lambda fed, reply: [fed.reject(reply, "odd"), fed.record(reply, a=1)]), 1)


class Misnamed(FedBuff):
    def on_reply(self, fed, reply):
        fed.record(reply, steps=1)


def test_a_sweep_does_not_train_a_refused_run_again(tmp_path, capfd):
    assert not fedsim.sweep(strategy=Misnamed, problem="quadratic", rounds=1, jobs=1, out=tmp_path)
    printed = capfd.readouterr().err
    assert "events has a built-in column" in printed
    assert "run resumed" not in printed
