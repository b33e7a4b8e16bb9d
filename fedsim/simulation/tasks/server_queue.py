"""The time that the server itself needs: ``compute.server_update``, ``server_step`` and ``server_gflops``."""

from __future__ import annotations

from collections import deque

from fedsim.core.event_queue import EventQueue, Phase, to_ns
from fedsim.federation import Timer
from fedsim.simulation.network.messages import Transfer
from fedsim.simulation.state.live_tasks import CLOSED, LiveTask


class ServerQueue:
    """The updates that have arrived and that the strategy has not got yet, in order of arrival.

    Update ``k`` is done at ``max(arrival_k, done_(k-1)) + server_update``. A step of the server comes before all
    waiting updates. A timer waits for the updates that have arrived before it, so that a deadline refers to arrivals.
    The message of an edge server counts as an update.

    Args:
        update_seconds: time for each update.
        step_seconds: time for each step.
        has_other_work: whether :meth:`occupy` may be called.
    """

    def __init__(self, update_seconds: float, step_seconds: float, has_other_work: bool = False) -> None:
        self._update, self._step = to_ns(update_seconds), to_ns(step_seconds)
        self.takes_time = bool(self._update or self._step or has_other_work)
        self.waiting: deque[LiveTask | Transfer | Timer] = deque()
        self.step_ends_at = 0
        """When the server has finished its last step (ns). It sends nothing before."""
        self._done_at = self._event = 0
        """Time (ns) and number of the event at which the first of ``waiting`` is done."""

    def add(self, item: LiveTask | Transfer | Timer, queue: EventQueue) -> None:
        """Let an update or a timer wait. At the event ``processed``, call :meth:`take`."""
        self.waiting.append(item)
        if len(self.waiting) == 1:
            self._begin_next(queue)

    def take(self, queue: EventQueue) -> LiveTask | Transfer | Timer:
        """Return the update or timer that is done now, and begin the next one."""
        item = self.waiting.popleft()
        self._begin_next(queue)
        return item

    def skip(self, task: LiveTask, queue: EventQueue) -> None:
        """Spend no more time on a task that was closed."""
        if self.waiting and self.waiting[0] is task:
            queue.cancel(self._event)
            self._begin_next(queue)

    def step(self, queue: EventQueue) -> None:
        """Occupy the server with a step."""
        self.occupy(self._step, queue)

    def occupy(self, duration: int, queue: EventQueue) -> None:
        """Occupy the server for some time (ns), before all waiting updates."""
        self.step_ends_at = max(queue.now, self.step_ends_at) + duration
        if self.waiting:
            queue.cancel(self._event)
            self._schedule(self._done_at + duration, queue)

    def _begin_next(self, queue: EventQueue) -> None:
        waiting = self.waiting
        while waiting and isinstance(waiting[0], LiveTask) and waiting[0].status == CLOSED:
            waiting.popleft()
        if waiting:
            duration = 0 if isinstance(waiting[0], Timer) else self._update
            self._schedule(max(queue.now, self.step_ends_at) + duration, queue)

    def _schedule(self, done_at: int, queue: EventQueue) -> None:
        self._done_at, self._event = done_at, queue.add(done_at, Phase.ARRIVAL, ("processed", None))
