"""The event heap against a sorted list: order within one instant, cancelling, limits, snapshots."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedsim.core.errors import SimulationError
from fedsim.core.event_queue import NS, EventQueue, Phase, to_ns


def drain(queue: EventQueue) -> list[tuple[int, Any]]:
    """Run to the end; (time, event) in the order they were handled."""
    seen: list[tuple[int, Any]] = []
    while queue.next_time() is not None:
        queue.run_instant(lambda event: seen.append((queue.now, event)))
    return seen


# ---- order ---------------------------------------------------------------------------------------


def test_phases_have_the_order_of_the_contract() -> None:
    names = [phase.name for phase in sorted(Phase)]
    assert names == ["ARRIVAL", "MESSAGE", "TASK_LOST", "AVAILABILITY", "TIMER", "SCHEDULE"]


def test_events_of_one_instant_run_phase_by_phase_however_they_were_scheduled() -> None:
    for order in (sorted(Phase), sorted(Phase, reverse=True)):
        queue = EventQueue()
        for phase in order:
            queue.add(5, phase, phase)
        assert [event for _, event in drain(queue)] == sorted(Phase)


def test_ties_go_by_client_then_task_then_order_of_scheduling() -> None:
    queue = EventQueue()
    keys = [(2, 1, "a"), (1, 9, "b"), (1, 3, "c"), (1, 3, "d"), (-1, 7, "e"), (10, 0, "f")]
    for client, task, event in keys:
        queue.add(0, Phase.ARRIVAL, event, client, task)
    assert [event for _, event in drain(queue)] == ["e", "c", "d", "b", "a", "f"]


def test_time_comes_before_phase_and_one_call_runs_one_instant() -> None:
    queue = EventQueue()
    queue.add(2, Phase.ARRIVAL, "later")
    queue.add(1, Phase.SCHEDULE, "sooner")
    seen: list[Any] = []
    queue.run_instant(seen.append)
    assert (seen, queue.now, len(queue)) == (["sooner"], 1, 1)


def test_events_are_never_compared_with_each_other() -> None:
    queue = EventQueue()
    events = [{"no": "order"}, object(), None]
    for event in events:
        queue.add(1, Phase.TIMER, event)
    assert [event for _, event in drain(queue)] == events


def test_events_added_to_the_running_instant_run_in_it_and_in_their_phase() -> None:
    queue, seen = EventQueue(), []

    def handle(event: str) -> None:
        seen.append((queue.now, event))
        if event == "first timer":
            queue.add(3, Phase.SCHEDULE, "schedule")
            queue.add(3, Phase.ARRIVAL, "arrival")  # its phase is over, so it is next
            queue.add(4, Phase.ARRIVAL, "next instant")

    queue.add(3, Phase.TIMER, "first timer", 0)
    queue.add(3, Phase.TIMER, "second timer", 1)
    queue.run_instant(handle)
    assert seen == [(3, each) for each in ("first timer", "arrival", "second timer", "schedule")]
    assert queue.next_time() == 4


# ---- the clock -----------------------------------------------------------------------------------


def test_seconds_become_the_nearest_nanosecond() -> None:
    assert to_ns(1) == NS == 10**9
    assert to_ns(0.1 + 0.2) == 300_000_000
    assert to_ns(1.6e-9) == 2
    assert to_ns(1.4e-9) == 1


def test_nothing_can_be_scheduled_in_the_past() -> None:
    queue = EventQueue()
    queue.now = 10
    queue.add(10, Phase.TIMER, "now is not past")
    with pytest.raises(ValueError, match="already 10 ns"):
        queue.add(9, Phase.TIMER, "past")
    assert drain(queue) == [(10, "now is not past")]


def test_a_cancelled_event_does_not_hold_up_the_clock() -> None:
    queue = EventQueue()
    queue.cancel(queue.add(7, Phase.TIMER, "event"))
    assert (len(queue), queue.next_time()) == (0, None)


def test_cancelling_takes_out_one_event_even_of_the_running_instant() -> None:
    queue, seen = EventQueue(), []
    handles = {name: queue.add(1, Phase.ARRIVAL, name, client) for client, name in enumerate("abcd")}
    queue.cancel(handles["b"])
    assert len(queue) == 3

    def handle(event: str) -> None:
        seen.append(event)
        if event == "a":
            queue.cancel(handles["c"])

    queue.run_instant(handle)
    assert seen == ["a", "d"]
    assert (len(queue), queue.next_time()) == (0, None)


# ---- errors --------------------------------------------------------------------------------------


def test_an_empty_heap_is_an_error_that_tells_the_time() -> None:
    queue = EventQueue()
    with pytest.raises(SimulationError, match=r"nothing left to happen at 0 s"):
        queue.run_instant(lambda event: None)
    queue.cancel(queue.add(5, Phase.TIMER, "only event"))
    queue.now = to_ns(2.5)
    with pytest.raises(SimulationError, match=r"nothing left to happen at 2\.5 s"):
        queue.run_instant(lambda event: None)


def test_an_instant_holds_as_many_events_as_the_limit_and_not_one_more() -> None:
    queue = EventQueue(limit=5)
    for time, count in ((1, 5), (2, 5), (3, 6)):
        for client in range(count):
            queue.add(time, Phase.TIMER, client, client)
    queue.run_instant(lambda event: None)
    queue.run_instant(lambda event: None)
    with pytest.raises(SimulationError, match="more than 5 events"):
        queue.run_instant(lambda event: None)


def test_events_that_answer_each_other_without_end_are_an_error() -> None:
    queue = EventQueue(limit=1000)
    queue.add(1, Phase.TIMER, "again")
    with pytest.raises(SimulationError, match="time stands still"):
        queue.run_instant(lambda event: queue.add(queue.now, Phase.TIMER, event))


# ---- against a sorted list -----------------------------------------------------------------------


class SortedList:
    """The queue's contract in the plainest way: a list, sorted before every event."""

    def __init__(self) -> None:
        self.now = self.count = 0
        self.entries: list[tuple[tuple[int, int, int, int, int], int]] = []

    def add(self, time: int, phase: Phase, event: int, client: int, task: int) -> int:
        self.count += 1
        self.entries.append(((time, int(phase), client, task, self.count), event))
        return self.count

    def cancel(self, handle: int) -> None:
        self.entries = [entry for entry in self.entries if entry[0][4] != handle]

    def next_time(self) -> int | None:
        return min((entry[0][0] for entry in self.entries), default=None)

    def run_instant(self, handle: Any) -> None:
        time = self.next_time()
        assert time is not None
        self.now = time
        while self.next_time() == time:
            self.entries.sort(key=lambda entry: entry[0])
            handle(self.entries.pop(0)[1])


Request = tuple[int, Phase, int, int]
requests = st.tuples(
    st.integers(0, 3), st.sampled_from(list(Phase)), st.integers(-1, 3), st.integers(-1, 3)
)  # (delay, phase, client, task)
programmes = st.fixed_dictionaries(
    {
        "first": st.lists(requests, min_size=1, max_size=12),
        "follow": st.lists(st.lists(requests, max_size=2), max_size=10),  # what the n-th handled event schedules
        "cancel": st.lists(st.tuples(st.integers(0, 15), st.integers(0, 30)), max_size=6),  # (at n-th event, which)
    }
)


def play(queue: Any, programme: dict[str, Any]) -> list[Any]:
    """Run a programme on a queue to its end; (time, event) in the order they were handled."""
    log: list[Any] = []
    handles: dict[int, int] = {}

    def schedule(wanted: list[Request]) -> None:
        for delay, phase, client, task in wanted:
            event = len(handles)
            handles[event] = queue.add(queue.now + delay, phase, event, client, task)

    def handle(event: int) -> None:
        step = len(log)
        log.append((queue.now, event))
        handles[event] = -1
        schedule(programme["follow"][step] if step < len(programme["follow"]) else [])
        for at, which in programme["cancel"]:
            if at == step and handles.get(which, -1) > 0:
                queue.cancel(handles[which])
                handles[which] = -1

    schedule(programme["first"])
    while queue.next_time() is not None:
        queue.run_instant(handle)
    return log


@given(programmes)
@settings(max_examples=200, deadline=None)
def test_any_programme_runs_as_on_a_sorted_list(programme: dict[str, Any]) -> None:
    assert play(EventQueue(), programme) == play(SortedList(), programme)


@given(st.lists(requests, max_size=20), st.sets(st.integers(0, 19)), st.integers(0, 5), requests)
@settings(max_examples=200, deadline=None)
def test_a_restored_queue_has_the_same_future(
    wanted: list[Request], cancelled: set[int], instants: int, extra: Request
) -> None:
    queue = EventQueue(limit=77)
    handles = [queue.add(delay, phase, (delay, i), c, t) for i, (delay, phase, c, t) in enumerate(wanted)]
    for which in sorted(cancelled):
        if which < len(handles):
            queue.cancel(handles[which])
    for _ in range(instants):
        if queue.next_time() is not None:
            queue.run_instant(lambda event: None)
    seen = queue.snapshot()
    now, left = queue.now, len(queue)

    def future(one: EventQueue) -> tuple[list[Any], int, int]:
        assert (one.now, len(one)) == (now, left)
        delay, phase, client, task = extra
        handle = one.add(now + delay, phase, "extra", client, task)
        return drain(one), handle, one.limit

    first = future(queue)
    others = [EventQueue(), EventQueue()]
    for other in others:  # twice: running on from a snapshot must not use it up
        other.add(99, Phase.TIMER, "to be forgotten")
        other.restore(seen)
        assert future(other) == first
    queue.restore(seen)
    assert future(queue) == first
