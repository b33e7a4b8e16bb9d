"""Measures how many of 16 Ray workers a run keeps busy, how much training it discards, and the driver's time per task.

A local step sleeps instead of computing, so that two cores can hold all workers.
``python -m experiments.benchmarks.many_workers`` measures the busy workers, and prints them as JSON. With a method and
a number of parameters as arguments, it measures the driver.
"""

from __future__ import annotations

import heapq
import json
import statistics
import sys
import time
import timeit
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

import fedsim
from experiments.benchmarks.paper_size import Distances
from experiments.benchmarks.processes import in_new_process
from experiments.benchmarks.tables import Report, markdown
from fedsim.core.randomness import Randomness
from fedsim.devices.compute import LognormalCompute
from fedsim.pool.connection import connect, import_ray
from fedsim.pool.ray import RayPool
from fedsim.strategies.afa import AfaCd
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.scaffold_m import ScaffoldMomentum

WORKERS, CLIENTS, UPDATES, STEP_SECONDS = 16, 100, 2560, 0.02

LOCAL = fedsim.LocalSGD(lr=0.01, steps=10)
CASES: dict[str, tuple[Callable[[], fedsim.Strategy], int]] = {
    "FedAvg": (lambda: FedAvg(LOCAL), 64),
    "FedAvg with a deadline": (lambda: FedAvg(LOCAL, round=fedsim.Round(deadline=0.8)), 64),
    "FedAvg with over-selection": (lambda: FedAvg(LOCAL, round=fedsim.Round(over_selection=1.3)), 64),
    "FedBuff": (lambda: FedBuff(LOCAL, buffer_size=10), 64),
    "AFA-CD": (lambda: AfaCd(fedsim.LocalSGD(lr=0.01), buffer_size=10, server_lr=0.01), 10),
    "FedCompass": (lambda: FedCompass(fedsim.LocalSGD(lr=0.01), min_steps=4, max_steps=20), 10),
}
"""The strategy and the cohort of each row."""

METHODS: dict[str, Callable[[fedsim.LocalSGD], fedsim.Strategy]] = {
    "FedAvg": FedAvg,
    "FedBuff": FedBuff,
    "SCAFFOLD-M": ScaffoldMomentum,
    "FedADMM": FedADMM,
}
SIZES = {"ResNet-20": 270_000, "ResNet-18": 11_200_000}
"""The methods and the numbers of parameters for which the driver's time is measured."""

DRIVER_CLIENTS, DRIVER_COHORT, DRIVER_UPDATES = 20, 10, 300


class Sleeping(Distances):
    """A problem whose gradient takes :data:`STEP_SECONDS`."""

    def gradient(self, x: Tensor, client: int, batch: Any, seed: int) -> Tensor:
        time.sleep(STEP_SECONDS)
        return super().gradient(x, client, batch, seed)


class TimedPool(RayPool):
    """Times a run from the moment at which all workers have started, and counts the steps that they train."""

    def open(self, problem: fedsim.Problem, jobs: Mapping[str, fedsim.LocalSGD], randomness: Randomness) -> None:
        super().open(problem, jobs, randomness)
        while any(worker.start_report is not None for worker in self._handles):
            self._handle_reports(blocks=True)
        self.steps, send = 0, self._calls._send

        def counting(group: Any, worker: Any) -> None:
            self.steps += sum(task.steps for task in group.tasks)
            send(group, worker)

        vars(self._calls)["_send"] = counting
        self._began = time.perf_counter(), time.process_time()

    def close(self) -> None:
        if self._handles:
            self.wall, self.cpu = time.perf_counter() - self._began[0], time.process_time() - self._began[1]
        super().close()


def greedy_seconds(tasks: list[Any], workers: int) -> float:
    """Return the wall time of an ideal pool, whose free workers take the task that is due first.

    A task can start once all updates are trained that arrived before its dispatch. ``tasks`` are rows of ``events``.
    """
    due = sorted(tasks, key=lambda task: task.arrived)
    waiting, running, done, now, first = list(due), list[tuple[float, int]](), set[int](), 0.0, 0
    while first < len(due):
        startable = [task for task in waiting if task.dispatched < due[first].arrived]
        for task in startable[: workers - len(running)]:
            waiting.remove(task)
            heapq.heappush(running, (now + task.steps * STEP_SECONDS, task.task))
        now, number = heapq.heappop(running)
        done.add(number)
        while first < len(due) and due[first].task in done:
            first += 1
    return now


def simulate(
    strategy: fedsim.Strategy, size: int, pool: RayPool, updates: int, cohort: int, clients: int = CLIENTS
) -> fedsim.Run:
    """Run a strategy with log-normal speeds."""
    system, stop = fedsim.System(compute=LognormalCompute()), fedsim.Stop(rounds=None, updates=updates)
    return fedsim.simulate(strategy, Sleeping(size), system, pool, stop, clients=clients, cohort=cohort, progress=False)


def measure_case(name: str) -> dict[str, float]:
    """Return the busy and the possible workers of a row of :data:`CASES`, and the discarded share of its training."""
    (strategy, cohort), pool = CASES[name], TimedPool(WORKERS)
    events = simulate(strategy(), 1000, pool, UPDATES, cohort).events
    used = list(events.query("outcome == 'applied'").itertuples())
    steps = sum(task.steps for task in used)
    work = steps * STEP_SECONDS
    return {"busy": work / pool.wall, "possible": work / greedy_seconds(used, WORKERS), "lost": 1 - steps / pool.steps}


def driver_seconds(size: int, method: str = "FedBuff") -> float:
    """Return the driver's processor time per task, with one worker and one step per task."""
    pool, strategy = TimedPool(1), METHODS[method](LOCAL.replace(steps=1))
    simulate(strategy, size, pool, DRIVER_UPDATES, DRIVER_COHORT, DRIVER_CLIENTS)
    return pool.cpu / DRIVER_UPDATES


def pass_seconds(size: int) -> float:
    """Return the median duration of ``x += y`` for vectors of this size."""
    x, y = torch.ones(size), torch.ones(size)
    return statistics.median(timeit.repeat(lambda: x.add_(y), number=1, repeat=101))


def driver_table() -> str:
    """Measure the driver in a new process for each method and size, and return the table."""
    rows = []
    for model, size in SIZES.items():
        for method in METHODS:
            seconds, one_pass = in_new_process(__name__, method, size)
            rows.append([model, method, f"{1000 * seconds:.1f}", f"{seconds / one_pass:.0f}", f"{1 / seconds:.0f}"])
    return markdown(["size of the model", "method", "driver, CPU ms / task", "passes", "workers, computed"], rows)


def measure_many_workers(report: Report) -> None:
    """Make the measurements in a new process, and add them to the report."""
    cases = in_new_process(__name__)
    shares = {name: each["busy"] / each["possible"] for name, each in cases.items()}
    rows = [
        [name, f"{each['busy']:.1f}", f"{each['possible']:.1f}", f"{shares[name]:.0%}", f"{each['lost']:.1%}"]
        for name, each in cases.items()
    ]
    report.add(
        f"## Many workers: {WORKERS} Ray workers, {CLIENTS} clients, {UPDATES:,} updates",
        markdown(["", "busy workers", "possible", "share of the possible", "discarded training"], rows),
        "Steps sleep, so this measures scheduling alone: not memory traffic, shared caches, a network or GPUs.",
        driver_table(),
        "The workers that tasks of one second keep busy are computed: one second divided by the driver's time.",
    )
    report.results["workers busy"] = 100 * min(shares.values())
    report.results["workers used"] = 100 * (1 - max(each["lost"] for each in cases.values()))


if __name__ == "__main__":
    torch.set_num_threads(1)
    if len(sys.argv) > 1:
        parameters = int(sys.argv[2])
        print(json.dumps([driver_seconds(parameters, sys.argv[1]), pass_seconds(parameters)]))
    else:
        with connect(import_ray(), None, WORKERS):
            print(json.dumps({name: measure_case(name) for name in CASES}))
