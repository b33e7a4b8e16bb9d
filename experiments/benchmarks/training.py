"""Measures training: fedsim, the naive loop and other simulators on the same workload."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from experiments.benchmarks import tensors
from experiments.benchmarks.contest import Contestant, Measured, contest, measure_in_turns
from experiments.benchmarks.workloads import ASYNCHRONOUS, IN_FLIGHT, Workload

WARM_UP = 0.7
"""Seconds after its first round in which a contestant reads most of its data once."""

RAY_WARM_UP = 4.0
"""The same for fedsim with Ray, whose second worker may start late."""

AGREEMENT = 1e-5
"""Largest difference between the weights of two models that can be a rounding error."""

CHECKED_ROUNDS = 2
"""Rounds before models are compared. Control variates, duals and gossip have an effect from the second round on."""

NAMES = {
    "inline": "fedsim inline",
    "torch": "fedsim inline, kernel=torch",
    "ray:1": "fedsim Ray, 1 worker",
    "ray:2": "fedsim Ray, 2 workers",
}
"""The names of fedsim's contestants, by the pools of :mod:`experiments.benchmarks.ours`."""

OTHERS_METHODS = {"flwr": ("fedavg", "momentum", "adam", "fedsam"), "pfl": ("fedavg", "momentum", "adam", "scaffold")}
"""The methods that other simulators have, if the user provides at most the local steps."""

UNCHECKED = {("pfl", "scaffold")}
"""Contestants and methods that are measured although their models differ. The control variates of pfl 0.6.0 have the
opposite sign, which takes the same time."""


def naive() -> Contestant:
    """Return the contestant with the naive loop."""
    return Contestant("naive", [sys.executable, "-m", "experiments.benchmarks.naive"], WARM_UP)


def ours(pool: str = "inline") -> Contestant:
    """Return the contestant with fedsim and one of the pools in ``NAMES``."""
    command = [sys.executable, "-m", "experiments.benchmarks.ours", pool]
    return Contestant(NAMES[pool], command, RAY_WARM_UP if pool.startswith("ray") else WARM_UP)


def contestants_for(pools: Sequence[str], others: Mapping[str, str]) -> list[Contestant]:
    """Return the naive loop, fedsim with each pool, and other simulators, for which ``others`` has a Python by name."""
    adapters = [
        Contestant(name, [python, "-m", f"experiments.benchmarks.{name}_adapter"], WARM_UP)
        for name, python in others.items()
    ]
    return [naive(), *map(ours, pools), *adapters]


def able_to_train(workload: Workload, contestants: Sequence[Contestant]) -> list[Contestant]:
    """Return the contestants that have a workload's method."""
    return [each for each in contestants if workload.method in OTHERS_METHODS.get(each.name, (workload.method,))]


def begin(contestants: Sequence[Contestant], workload: Workload, folder: Path, warm_up: float = 0.0) -> None:
    """Let each contestant train a first round of a workload, and then for this share of its warm-up."""
    path = tensors.write(workload, folder)
    for each in contestants:
        each.begin(path, workload)
        each.train_for(warm_up * each.warm_up)


def check_agreement(contestants: Sequence[Contestant], workload: Workload, folder: Path) -> float:
    """Check that all contestants train the same model, and return the largest difference between two weights.

    They train ``CHECKED_ROUNDS`` rounds in which nothing is random, so that only rounding errors differ.

    Raises:
        RuntimeError: if a model differs from that of the naive loop by more than ``AGREEMENT``.
    """
    begin(contestants, workload.without_randomness(), folder)
    models = {}
    for each in contestants:
        each.train(CHECKED_ROUNDS - 1)
        if (each.name, workload.method) not in UNCHECKED:
            models[each.name] = each.model()
    worst = 0.0
    for name, model in models.items():
        difference = float(np.abs(model - models["naive"]).max())
        if not difference <= AGREEMENT:
            raise RuntimeError(f"{workload.name}: the model of {name} differs from the naive loop by {difference:.2g}")
        worst = max(worst, difference)
    return worst


def run_asynchronous(
    folder: Path, repeats: int, seconds: float, rounds: int, warm_up: float = 1.0
) -> tuple[Mapping[str, Measured], float]:
    """Measure FedBuff and FedAvg on the same 500 clients.

    Args:
        folder: for the data.
        repeats: how often each is measured.
        seconds: about how long each trains in a repeat.
        rounds: fewest rounds in a repeat. A few rounds are too inaccurate, because up to 50 of their updates were
            trained in the repeat before.
        warm_up: share of the usual warm-up.

    Returns:
        The measurements, and how many tasks FedBuff has trained together on average.
    """
    with contest([ours(), ours()]) as (fedavg, fedbuff):
        fedbuff.name += ", fedbuff"
        begin([fedavg], ASYNCHRONOUS, folder, warm_up)
        begin([fedbuff], replace(ASYNCHRONOUS, method="fedbuff"), folder, warm_up)
        # In the first rounds, more tasks are trained than updates received, because all clients start together.
        fedbuff.train(IN_FLIGHT // ASYNCHRONOUS.cohort)
        measured = measure_in_turns([fedavg, fedbuff], repeats, seconds, minimum=rounds)
        return measured, float(fedbuff.finish()["group"])
