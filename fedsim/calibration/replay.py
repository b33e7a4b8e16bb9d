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
from fedsim.simulation.shared_link import SharedLink

_DOWNLOAD, _TRAIN, _UPLOAD, _ARRIVE = range(4)


def replay(calibration: Calibration) -> pd.DataFrame:
    """Return the finished tasks, with the further columns ``replay_dispatched`` and ``replay_arrived`` (s)."""
    tasks = calibration.tasks[calibration.tasks["total"].notna()].reset_index(drop=True)
    devices = calibration.devices.loc[tasks["client"]].reset_index(drop=True)
    training = nanoseconds((devices["startup"] + devices["seconds_per_step"] * tasks["gradients"]).to_numpy()).tolist()
    links, sizes, durations = {}, {}, {}
    for stage, way in ((_DOWNLOAD, "down"), (_UPLOAD, "up")):
        sizes[stage] = tasks[f"{way}_bytes"].where(devices[way].notna(), 0).tolist()
        alone = tasks[f"{way}_bytes"] / (devices[way] * BYTES_PER_MEGABIT)
        durations[stage] = nanoseconds(alone.fillna(0).to_numpy()).tolist()
        if (mbps := calibration.server[way]) is not None:
            links[stage] = SharedLink(mbps * BYTES_PER_MEGABIT)
    groups, awaited, delays = _causes(tasks)
    followers: dict[int, list[int]] = {}
    for group, causes in enumerate(awaited):
        for cause in causes:
            followers.setdefault(cause, []).append(group)
    times, events, latency = (
        np.zeros((len(tasks), 2)),
        list[tuple[int, int, int]](),
        nanoseconds(calibration.latency + 0.0),
    )

    def dispatch(group: int, now: int) -> None:
        for task in groups[group]:
            heappush(events, (now + delays[group], task, _DOWNLOAD))

    for group in (group for group, causes in enumerate(awaited) if not causes):
        dispatch(group, 0)
    while True:
        due = min(
            ((time, stage) for stage, link in links.items() if (time := link.next_time()) is not None), default=None
        )
        if due is not None and (not events or due[0] <= events[0][0]):
            for flow in links[due[1]].advance(due[0]):
                heappush(events, (due[0], flow.owner, due[1] + 1))
            continue
        if not events:
            return tasks.assign(replay_dispatched=times[:, 0] / NS, replay_arrived=times[:, 1] / NS)
        now, task, stage = heappop(events)
        if stage in (_DOWNLOAD, _ARRIVE):
            times[task, int(stage == _ARRIVE)] = now
        if stage == _ARRIVE:
            for group in followers.get(task, ()):
                awaited[group].remove(task)
                if not awaited[group]:
                    dispatch(group, now)
        elif stage == _TRAIN:
            heappush(events, (now + training[task], task, _UPLOAD))
        else:
            duration = durations[stage][task]
            start = now + (latency if duration else 0)
            if stage in links and duration:
                links[stage].add(task, sizes[stage][task], duration, start, start + duration)
            else:
                heappush(events, (start + duration, task, stage + 1))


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
