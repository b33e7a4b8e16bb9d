"""Measures what fedsim itself costs with a large model and 100 clients, for each method in a new process.

A gradient is one pass over the model, so the results are the memory and the time that no GPU and no worker takes over.
``python -m experiments.benchmarks.paper_size METHOD PARAMETERS`` makes one measurement.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import psutil
import torch
from torch import Tensor
from typing_extensions import override

import fedsim
from experiments.benchmarks.processes import in_new_process, peak_bytes
from experiments.benchmarks.tables import Report, markdown
from experiments.benchmarks.targets import TARGETS
from fedsim.core.randomness import Randomness
from fedsim.devices.compute import LognormalCompute
from fedsim.pool.inline import InlinePool
from fedsim.runs.preparation.memory import estimated_bytes
from fedsim.simulation.engine import Simulation
from fedsim.strategies.afa import AfaCd, AfaCs
from fedsim.strategies.dfedavg import DFedAvg
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedau import FedAU
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff
from fedsim.strategies.fedcompass import FedCompass
from fedsim.strategies.scaffold_m import ScaffoldMomentum
from fedsim.training import TaskInput

CLIENTS, COHORT, UPDATES = 100, 10, 300

PARAMETERS, GOSSIP_PARAMETERS = 11_200_000, 1_400_000
"""The size of ResNet-18, and an eighth of it. Gossip with the whole size would need up to 15 GB."""

SPARE_COPIES = 25
"""A method's target is its state, the versions in flight, and this many copies of the model."""

GOSSIP = "dfedsam_mgs"

LOCAL = fedsim.LocalSGD(lr=0.01, steps=1)


class Method(NamedTuple):
    """A strategy, and the vectors that the header of its file lists as its state."""

    make: Callable[[], fedsim.Strategy]
    at_server: int = 1
    per_client: int = 0
    """Vectors for each client that has taken part."""
    keeps_updates: bool = False
    """Whether each update that waits is state, too."""


METHODS = {
    "fedavg": Method(lambda: FedAvg(LOCAL)),
    "fedau": Method(lambda: FedAU(LOCAL)),
    "fedbuff": Method(lambda: FedBuff(LOCAL), COHORT + 1),
    "scaffold_m": Method(lambda: ScaffoldMomentum(LOCAL), 3, 1),
    "fedadmm": Method(lambda: FedADMM(LOCAL), 2, 2),
    "afa_cd": Method(lambda: AfaCd(LOCAL, server_lr=0.01), COHORT + 1),
    "afa_cs": Method(lambda: AfaCs(LOCAL, server_lr=0.01), COHORT + 3, 1),  # the sum has double precision
    "fedcompass": Method(lambda: FedCompass(fedsim.LocalSGD(lr=0.01), min_steps=1, max_steps=5), keeps_updates=True),
    GOSSIP: Method(lambda: DFedAvg(LOCAL, gossip=4)),  # without SAM, which only adds to the time in the pool
}


class Distances(fedsim.Problem):
    """Each client's loss is the squared distance from a constant vector of its own."""

    def __init__(self, parameters: int) -> None:
        self.layout = fedsim.Layout.flat(parameters, torch.float32)

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.clients, self.samples = clients, np.full(clients, 100)

    @override
    def initial(self) -> Tensor:
        return self.layout.zeros()

    @override
    def gradient(self, x: Tensor, client: int, batch: Any, seed: int) -> Tensor:
        return x - client / self.clients

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {"loss": (x[0].item() - 0.5) ** 2}


class TimedPool(InlinePool):
    """Adds up the processor time of the training."""

    seconds = 0.0

    @override
    def submit(self, tasks: Sequence[TaskInput]) -> None:
        began = time.process_time()
        super().submit(tasks)
        self.seconds += time.process_time() - began


class Needs:
    """An observer that finds the most vectors that a method needs at once: its state and the versions in flight."""

    def __init__(self, method: Method) -> None:
        self.method, self.vectors, self.estimate = method, 0, 0.0

    def __call__(self, sim: Simulation) -> None:
        self.estimate = self.estimate or estimated_bytes(sim)
        method, running = self.method, sim.tasks.of_client
        has_replied = sim.tasks.preparation.started > np.isin(np.arange(sim.clients), list(running))
        state = method.at_server + method.per_client * int(has_replied.sum())
        state += len(sim.tasks.waiting()) if method.keeps_updates else 0
        self.vectors = max(self.vectors, state + len({task.version for task in running.values()} - {sim.version}))


def seconds_of_a_pass(parameters: int) -> float:
    """Return the processor time of ``x += y``, for vectors that are not in the processor's cache."""
    vectors, passes = [torch.ones(parameters) for _ in range(8)], 64
    began = time.process_time()
    for number in range(passes):
        vectors[number % 8].add_(vectors[(number + 3) % 8])
    return (time.process_time() - began) / passes


def simulate(name: str, parameters: int, updates: int, pool: InlinePool, observer: Needs | None = None) -> int:
    """Run a method on clients with log-normal speeds, and return the number of applied updates."""
    system, stop = fedsim.System(compute=LognormalCompute()), fedsim.Stop(rounds=None, updates=updates)
    run = fedsim.simulate(
        METHODS[name].make(), Distances(parameters), system, pool, stop, clients=CLIENTS, cohort=COHORT,
        observer=observer, progress=False,
    )  # fmt: skip
    return int((run.events.outcome == "applied").sum())


def measure_once(name: str, parameters: int) -> dict[str, float]:
    """Return the peak, the need and the estimate in copies of the model, and the passes outside the pool per update."""
    torch.set_num_threads(1)
    simulate(name, 10, CLIENTS, InlinePool())  # imports all libraries
    pool, needs, vector = TimedPool(), Needs(METHODS[name]), 4 * parameters
    before, began = psutil.Process().memory_info().rss, time.process_time()
    applied = simulate(name, parameters, UPDATES, pool, needs)
    outside, peak = (time.process_time() - began - pool.seconds) / applied, (peak_bytes() - before) / vector
    passes = outside / seconds_of_a_pass(parameters)
    return {"peak": peak, "needed": needs.vectors, "estimate": needs.estimate / vector, "passes": passes}


def measure_methods(report: Report) -> None:
    """Make all measurements, and add them to the report."""
    limits, rows, deviations = {each.key: each.value for each in TARGETS}, [], []
    for name in METHODS:
        parameters = GOSSIP_PARAMETERS if name == GOSSIP else PARAMETERS
        found = in_new_process(__name__, name, parameters)
        if name == GOSSIP:
            report.results |= {"gossip copies": found["peak"], "gossip passes": found["passes"]}
            target = limits["gossip copies"]
        else:
            target = found["needed"] + SPARE_COPIES
            report.results[f"{name} memory"] = found["peak"] / target
        deviations.append(abs(found["estimate"] / found["peak"] - 1))
        numbers = found["peak"], target, found["estimate"], found["passes"]
        rows.append([name, f"{parameters / 1e6:g}", *(f"{each:.0f}" for each in numbers)])
    heads = ["method", "million parameters", "peak, copies", "target", "estimate", "passes outside the pool per update"]
    report.add(f"## fedsim's own memory and time: {CLIENTS} clients, {UPDATES} updates", markdown(heads, rows))
    report.results["estimate"] = 100 * max(deviations)


if __name__ == "__main__":
    print(json.dumps(measure_once(sys.argv[1], int(sys.argv[2]))))
