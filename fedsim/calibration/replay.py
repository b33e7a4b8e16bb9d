"""Repeats the finished tasks of a run on calibrated devices, without the run's code and data.

A task has its recorded steps and bytes. It follows the arrivals that it followed in the run, after the same delay. So
errors add up as in a simulation, but the strategy makes no other decisions than it has made.
"""

from __future__ import annotations

from heapq import heappop, heappush

import numpy as np
import pandas as pd

from fedsim.calibration.devices import Calibration
from fedsim.core.event_queue import NS, nanoseconds
from fedsim.devices.network import BYTES_PER_MEGABIT
from fedsim.devices.shared_link import SharedLink

_DOWNLOAD, _TRAIN, _UPLOAD, _ARRIVE = range(4)

_Events = list[tuple[int, int, int]]
"""A heap of the time (ns), the task, and the stage that the task then reaches."""


def replay(calibration: Calibration) -> pd.DataFrame:
    """Return the finished tasks, with the further columns ``replay_dispatched`` and ``replay_arrived`` (s)."""
    tasks = calibration.tasks[calibration.tasks["total"].notna()].reset_index(drop=True)
    devices = calibration.devices.loc[tasks["client"]].reset_index(drop=True)
    training = nanoseconds((devices["startup"] + devices["seconds_per_step"] * tasks["gradients"]).to_numpy()).tolist()
    events: _Events = []
    transfers, dispatcher = _Transfers(calibration, tasks, devices, events), _Dispatcher(tasks, events)
    dispatched, arrived = np.zeros(len(tasks)), np.zeros(len(tasks))
    dispatcher.begin()
    while True:
        transfers.advance()
        if not events:
            return tasks.assign(replay_dispatched=dispatched / NS, replay_arrived=arrived / NS)
        now, task, stage = heappop(events)
        if stage == _DOWNLOAD:
            dispatched[task] = now
            transfers.start(task, _DOWNLOAD, now)
        elif stage == _TRAIN:
            heappush(events, (now + training[task], task, _UPLOAD))
        elif stage == _UPLOAD:
            transfers.start(task, _UPLOAD, now)
        else:
            arrived[task] = now
            dispatcher.on_arrival(task, now)


class _Transfers:
    """The downloads and uploads of the tasks. The end of a transfer is the event of its task's next stage."""

    def __init__(self, calibration: Calibration, tasks: pd.DataFrame, devices: pd.DataFrame, events: _Events) -> None:
        self._events, self._latency = events, nanoseconds(calibration.latency + 0.0)
        self._sizes: dict[int, list[int]] = {}
        self._durations: dict[int, list[int]] = {}
        self._links: dict[int, SharedLink] = {}
        for stage, way in ((_DOWNLOAD, "down"), (_UPLOAD, "up")):
            self._sizes[stage] = tasks[f"{way}_bytes"].where(devices[way].notna(), 0).tolist()
            alone = tasks[f"{way}_bytes"] / (devices[way] * BYTES_PER_MEGABIT)
            self._durations[stage] = nanoseconds(alone.fillna(0).to_numpy()).tolist()
            if (mbps := calibration.server[way]) is not None:
                self._links[stage] = SharedLink(mbps * BYTES_PER_MEGABIT)

    def start(self, task: int, stage: int, now: int) -> None:
        duration = self._durations[stage][task]
        start = now + (self._latency if duration else 0)
        if stage in self._links and duration:
            self._links[stage].add(task, self._sizes[stage][task], duration, start, start + duration)
        else:
            heappush(self._events, (start + duration, task, stage + 1))

    def advance(self) -> None:
        """Advance the server's links up to the next event, which may be the end of one of their transfers."""
        while due := [(time, stage) for stage, link in self._links.items() if (time := link.next_time()) is not None]:
            now, stage = min(due)
            if self._events and self._events[0][0] < now:
                return
            for flow in self._links[stage].advance(now):
                heappush(self._events, (now, flow.owner, stage + 1))


class _Dispatcher:
    """Dispatches each group of tasks when the tasks that it waited for in the run have arrived."""

    def __init__(self, tasks: pd.DataFrame, events: _Events) -> None:
        self._events = events
        self._groups, self._awaited, self._delays = _causes(tasks)
        self._followers: dict[int, list[int]] = {}
        for group, causes in enumerate(self._awaited):
            for cause in causes:
                self._followers.setdefault(cause, []).append(group)

    def begin(self) -> None:
        for group, causes in enumerate(self._awaited):
            if not causes:
                self._dispatch(group, 0)

    def on_arrival(self, task: int, now: int) -> None:
        for group in self._followers.get(task, ()):
            self._awaited[group].remove(task)
            if not self._awaited[group]:
                self._dispatch(group, now)

    def _dispatch(self, group: int, now: int) -> None:
        for task in self._groups[group]:
            heappush(self._events, (now + self._delays[group], task, _DOWNLOAD))


def _causes(tasks: pd.DataFrame) -> tuple[list[list[int]], list[set[int]], list[int]]:
    """Return the groups of tasks that were dispatched together, the tasks that each waited for, and its delay (ns).

    A group waits for the arrivals since the last dispatch, or else for the last one, and for its clients' last tasks.
    """
    arrived, clients = tasks["arrived"].to_numpy(), tasks["client"].tolist()
    by_arrival = np.argsort(arrived, kind="stable")
    arrivals = arrived[by_arrival]
    groups, awaited, delays, last_task, seen = [], [], [], dict[int, int](), 0
    for time, rows in tasks.groupby("dispatched"):
        group, now = rows.index.tolist(), float(str(time))
        count = int(np.searchsorted(arrivals, now, "right"))
        causes = set(by_arrival[min(seen, max(count - 1, 0)) : count].tolist())
        causes |= {last_task[clients[task]] for task in group if clients[task] in last_task}
        last_task |= {clients[task]: task for task in group}
        groups.append(group)
        awaited.append({task for task in causes if task < group[0]})
        delays.append(nanoseconds(now - (float(arrivals[count - 1]) if count else 0.0)))
        seen = count
    return groups, awaited, delays
