"""The queue of a Ray pool forms groups from the tasks that are due first."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from support import task_input

from fedsim.pool.ray_queue import TaskQueue


def filled(count, group="auto", stacks=False, step_seconds=1.0, due=None):
    queue, tasks = TaskQueue(group, stacks), [task_input(each) for each in range(count)]
    queue.add(tasks, due or {})
    queue.measure(tasks[:1], step_seconds * (tasks[0].steps + 1))
    return queue


def ids(groups):
    return [[task.id for task in group.tasks] for group in groups]


def test_a_later_task_that_is_due_earlier_overtakes():
    queue = filled(6, due=dict.fromkeys(range(6), 50))
    queue.add([task_input(9)], {9: 10})
    assert ids(queue.take_groups(free=1, workers=4, are_idle=True)) == [[9]]


def test_the_longest_tasks_of_a_round_come_first():
    queue = TaskQueue("auto", stacks=False)
    queue.add([replace(task_input(each), steps=steps) for each, steps in enumerate([2, 9, 5])], {})
    assert [task.steps for task in queue.take()] == [9, 5, 2]


@pytest.mark.parametrize("stacks", [False, True])
def test_a_round_is_divided_evenly(stacks):
    assert [len(each) for each in ids(filled(11, stacks=stacks).take_groups(2, 2, are_idle=True))] == [6, 5]


def test_a_busy_worker_gets_a_second_group_only_from_a_long_queue():
    assert filled(3).take_groups(4, 4, are_idle=False) == []
    assert len(filled(40).take_groups(4, 4, are_idle=False)) == 4


def test_long_tasks_that_could_be_overtaken_go_alone_and_to_idle_workers():
    due = {each: each for each in range(40)}
    queue = filled(40, due=due)
    assert queue.take_groups(4, 4, are_idle=False) == []
    assert ids(queue.take_groups(2, 4, are_idle=True)) == [[0], [1]]
    (group,) = ids(filled(40, step_seconds=0.01, due=due).take_groups(1, 4, are_idle=True))
    assert 1 < len(group) < 10


def test_short_tasks_wait_until_they_are_worth_a_message():
    assert filled(5, step_seconds=1e-5).take_groups(16, 16, are_idle=True) == []
    queue = filled(5000, step_seconds=1e-6)
    assert 1 <= len(queue.take_groups(16, 16, are_idle=True)) < 16


@pytest.mark.parametrize("stacks", [False, True])
@pytest.mark.parametrize("group", ["auto", 1, 3])
def test_every_task_that_is_not_forgotten_leaves_once_in_the_order_of_its_time(group, stacks):
    draw = random.Random(0)
    for _ in range(40):
        count, workers = draw.randint(1, 90), draw.randint(1, 9)
        due = dict(enumerate(draw.sample(range(1000), count)))
        queue = filled(count, group, stacks, draw.choice([1e-4, 1e-3, 1.0]), due)
        forgotten = {each for each in due if draw.random() < 0.3 and queue.discard(each)}
        expected = sorted(due.keys() - forgotten, key=due.get)
        while not queue.is_short():
            free = draw.randint(1, workers)
            groups = ids(queue.take_groups(free, workers, are_idle=True))
            taken = sorted((each for tasks in groups for each in tasks), key=due.get)
            assert 1 <= len(groups) <= free
            assert all(tasks and (group == "auto" or len(tasks) <= group) for tasks in groups)
            assert taken == expected[: len(taken)]
            del expected[: len(taken)]
        assert [task.id for task in queue.take()] == expected
