"""The times and bytes of one task, against a client that is followed nanosecond by nanosecond."""

from __future__ import annotations

import itertools
import math
from types import SimpleNamespace

import numpy as np
import pytest

from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import LONGEST, NS
from fedsim.core.records.log import EVENT_COLUMNS
from fedsim.devices.network import NoNetwork
from fedsim.simulation.state.live_tasks import ARRIVED, DispatchArguments, LiveTask, Plans, whole_numbers
from fedsim.simulation.tasks.starting import timed_steps

START, DOWN, TRAINING, UP = 10, 3, 4, 5
DOWN_BYTES, UP_BYTES = 300, 1000
NETWORK = NoNetwork()


def planned(dropout=math.inf, transfer=True, durations=(DOWN, TRAINING, UP), **fields):
    arguments = DispatchArguments("train", 7, START, transfer, True, None)
    task = LiveTask(5, 2, arguments, **{"down_bytes": DOWN_BYTES, "up_bytes": UP_BYTES} | fields)
    task.plan(START, (*durations, dropout))
    return task


def row_of(task, now, outcome="pending", applied_version=None):
    return dict(zip(EVENT_COLUMNS, task.row(now, outcome, (11, 13), applied_version), strict=True))


def assert_has_done(task, now, ticks):
    """``ticks`` has a letter for each nanosecond so far: down, training, up, or a pause."""
    down, training, up = map(ticks.count, "dtu")
    moved = DOWN_BYTES * down // DOWN, UP_BYTES * up // UP
    assert task.worked(now) == (down, training, up)
    assert task.transferred(now, NETWORK) == moved
    assert Plans([task]).transferred(now, NETWORK).tolist() == [list(moved)]
    row = row_of(task, now)
    assert (row["down_seconds"], row["train_seconds"], row["up_seconds"]) == (down / NS, training / NS, up / NS)
    ends = {"started": ("d", down == DOWN), "computed": ("t", training == TRAINING), "arrived": ("u", up == UP)}
    for column, (letter, has_ended) in ends.items():
        assert row[column] == ((START + ticks.rfind(letter) + 1) / NS if has_ended else None), column


@pytest.mark.parametrize("pauses", [(), (1,), (4,), (5,), (8,), (11,), (1, 2, 4, 6, 8, 10)])
def test_a_task_has_done_what_its_client_did_between_its_pauses(pauses):
    task, ticks = planned(), ""
    for done, letter in enumerate("d" * DOWN + "t" * TRAINING + "u" * UP + "--"):
        assert_has_done(task, START + len(ticks), ticks)
        if done in pauses:
            task.paused_at = START + len(ticks)
            assert_has_done(task, task.paused_at + 2, ticks)
            task.postpone(task.paused_at, 2)
            task.paused_at, ticks = None, ticks + "--"
        ticks += letter


@pytest.mark.parametrize(("since", "idle"), [(0, (2, 0, 0)), (3, (0, 2, 0)), (7, (0, 0, 2)), (12, (0, 0, 0))])
def test_a_pause_between_two_phases_belongs_to_the_later_one(since, idle):
    task = planned()
    task.postpone(START + since, 2)
    assert task.idle == idle
    assert (task.trains_at, task.uploads_at, task.arrives_at) == tuple(np.add([13, 17, 22], np.cumsum(idle)))


@pytest.mark.parametrize(("share", "ticks"), [(0, "ddd"), (0.5, "dddtt"), (0.7, "dddttt"), (1, "dddtttt")])
def test_a_client_that_drops_out_does_nothing_more(share, ticks):
    task = planned(share)
    assert (task.stops_at, task.why_lost) == (START + len(ticks), "dropped")
    for elapsed in range(14):
        assert_has_done(task, START + elapsed, ticks[:elapsed])
        assert row_of(task, START + elapsed)["upload_started"] is None
    task.postpone(START + 1, 6)
    assert task.stops_at == START + len(ticks) + 6


def test_the_row_of_an_applied_update():
    task = planned(steps=6, samples=48, version=3, group_size=9, upload_delay=1)
    task.status = ARRIVED
    times = {"dispatched": 10, "started": 13, "computed": 17, "upload_started": 18, "arrived": 22}
    times |= {"down_seconds": 3, "train_seconds": 4, "up_seconds": 5}
    assert row_of(task, 30, "applied", 8) == {name: each / NS for name, each in times.items()} | {
        "task": 5, "client": 2, "job": "train", "tag": "7", "version": 3, "applied_version": 8, "staleness": 5,
        "steps": 6, "samples": 48, "down_bytes": 11, "up_bytes": 13, "group": 9, "outcome": "applied",
    }  # fmt: skip
    assert tuple(task.view()) == (5, 2, "train", 7, 3, 6, START / NS)


def test_a_task_that_has_not_started_has_done_nothing():
    task = LiveTask(5, 2, DispatchArguments("train", None, 0, True, True, None))
    row = row_of(task, 0, "cancelled")
    assert [row[name] for name in ("started", "computed", "upload_started", "arrived", "staleness")] == [None] * 5
    assert (row["tag"], row["steps"], task.worked(9), task.transferred(9, NETWORK)) == ("", 0, (0, 0, 0), (0, 0))


def test_the_planned_times():
    def times(task):
        return task.trains_at - START, task.uploads_at - START, task.arrives_at - START

    assert times(planned(transfer=False)) == (0, 4, 4)
    assert times(planned(waited=2)) == (3, 9, 14)
    assert times(planned(durations=(0, 0, 0))) == times(planned(durations=(0, 0, 1))) == (0, 0, 1)
    assert planned(0, durations=(0, 4, 0)).stops_at == START + 1
    assert planned(durations=(0, 0, 0), transfer=False).worked(START + 1) == (0, 0, 0)
    for start in (1, 3, 8):
        task = planned()
        task.move_training(START + start)
        assert times(task) == (start, start + 4, start + 9)
    assert planned(durations=(0, LONGEST - START - 1, 0)).arrives_at == LONGEST - 1
    with pytest.raises(SimulationError, match="virtual time ends"):
        planned(durations=(0, LONGEST - START, 0))


def test_each_gradient_takes_the_time_of_a_step():
    def mean_steps(client, steps, examples):
        return client * steps + examples

    system = SimpleNamespace(compute=SimpleNamespace(mean_steps=mean_steps))
    for work, gradients, extra in itertools.product((1.0, 0.25, 2.0), (1, 3), (0, 5)):
        task = planned(steps=6, samples=100, work=work, gradients_per_step=gradients, extra_gradients=extra)
        assert timed_steps(task, system) == work * (112 * gradients + extra)
        assert isinstance(timed_steps(task, system), int) == (work == 1)
        task.timed_examples = 0.5  # its FLOPs include the share of the work
        assert timed_steps(task, system) == 2 * (6 * gradients + extra) + 0.5


def test_only_whole_numbers_are_clients_or_steps():
    for values in ([3.0, 1.0], np.array([3, 1], np.int8), (3, 1)):
        assert whole_numbers("steps", values).dtype == np.int64
        assert whole_numbers("steps", values).tolist() == [3, 1]
    for values, shown in ([1, 2.5, 3.5], "2.5"), (0.5, "0.5"), ([True, False], "booleans"):
        with pytest.raises(ValueError, match=f"steps: must be whole numbers, got {shown}"):
            whole_numbers("steps", values)
