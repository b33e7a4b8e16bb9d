"""Measures training: fedsim, the naive loop and other simulators on the same workload."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from experiments.benchmarks import tensors
from experiments.benchmarks.contest import Contestant, Measured, contest, measure_in_turns
from experiments.benchmarks.workloads import ASYNCHRONOUS, IN_FLIGHT, Workload

WARM_UP = 2.0
"""Seconds in which a contestant loads its libraries and reads most of its data once."""

RAY_WARM_UP = 8.0
"""The same for contestants with Ray, whose workers take longer to start."""

AGREEMENT = 1e-5
"""Largest difference between the weights of two models that can be a rounding error."""


def naive(path: Path, workload: Workload, device: str = "cpu") -> Contestant:
    """Return the contestant with the naive loop."""
    command = [sys.executable, "-m", "experiments.benchmarks.naive", str(path), workload.to_json(), device]
    return Contestant("naive", command, WARM_UP)


def ours(path: Path, workload: Workload, pool: str = "inline", method: str = "fedavg") -> Contestant:
    """Return a contestant with fedsim; :mod:`experiments.benchmarks.ours` describes pools and methods."""
    names = {
        "inline": "fedsim inline",
        "torch": "fedsim inline, kernel=torch",
        "cuda": "fedsim",
        "ray:1": "fedsim Ray, 1 worker",
    }
    name = names.get(pool, f"fedsim Ray, {pool.removeprefix('ray:')} workers")
    if method != "fedavg":
        name = f"{name}, {method}"
    out = path.parent / f"{path.stem}-{pool.replace(':', '')}-{method}"
    arguments = [str(path), workload.to_json(), method, pool, str(out)]
    command = [sys.executable, "-m", "experiments.benchmarks.ours", *arguments]
    return Contestant(name, command, RAY_WARM_UP if pool.startswith("ray") else WARM_UP)


def other_simulator(simulator: str, python: str, path: Path, workload: Workload) -> Contestant:
    """Return the contestant with ``flwr`` or ``pfl``, which runs in the environment of this ``python``."""
    module = f"experiments.benchmarks.{simulator}_adapter"
    return Contestant(simulator, [python, "-m", module, str(path), workload.to_json()], RAY_WARM_UP)


def run_contest(
    workload: Workload,
    folder: Path,
    pools: Sequence[str],
    others: Mapping[str, str],
    repeats: int,
    seconds: float,
    warm_up: float = 1.0,
) -> Mapping[str, Measured]:
    """Measure all contestants on one workload, in turns.

    Args:
        workload: the workload.
        folder: for data and records.
        pools: the pools with which fedsim takes part, see :mod:`experiments.benchmarks.ours`.
        others: the Python of each other simulator, by name.
        repeats: how often each is measured.
        seconds: about how long the naive loop trains in each repeat.
        warm_up: share of the usual warm-up.
    """
    path = tensors.write(workload, folder)
    contestants = [naive(path, workload), *(ours(path, workload, pool) for pool in pools)]
    contestants += [other_simulator(name, python, path, workload) for name, python in others.items()]
    with contest(contestants, warm_up):
        return measure_in_turns(contestants, repeats, seconds)


def run_workers(workload: Workload, folder: Path, repeats: int, seconds: float) -> tuple[Measured, Measured]:
    """Measure fedsim with one and with two Ray workers, without other contestants.

    Two workers need both cores of a small machine, and every waiting Ray uses a few per cent of a core.

    Args:
        workload: the workload.
        folder: for data and records.
        repeats: how often each is measured.
        seconds: about how long each trains in a repeat.
    """
    inner = folder / "workers"
    inner.mkdir(exist_ok=True)
    path = tensors.write(workload, inner)
    contestants = [ours(path, workload, pool) for pool in ("ray:1", "ray:2")]
    with contest(contestants):
        one, two = measure_in_turns(contestants, repeats, seconds).values()
    return one, two


def run_gpu_contest(workload: Workload, folder: Path, repeats: int, seconds: float) -> Mapping[str, Measured]:
    """Measure fedsim and the naive loop on a GPU. fedsim trains the whole cohort at once."""
    path = tensors.write(workload, folder)
    with contest([naive(path, workload, "cuda"), ours(path, workload, "cuda")]) as contestants:
        return measure_in_turns(contestants, repeats, seconds)


def run_asynchronous(
    folder: Path, repeats: int, seconds: float, rounds: int, warm_up: float = 1.0
) -> tuple[Mapping[str, Measured], float]:
    """Measure FedBuff and FedAvg on the same 500 clients.

    Args:
        folder: for data and records.
        repeats: how often each is measured.
        seconds: about how long each trains in a repeat.
        rounds: fewest rounds in a repeat. A few rounds are too inaccurate, because up to 50 of their updates were
            trained in the repeat before.
        warm_up: share of the usual warm-up.

    Returns:
        The measurements, and how many tasks FedBuff has trained together on average.
    """
    path = tensors.write(ASYNCHRONOUS, folder)
    fedbuff = ours(path, ASYNCHRONOUS, method="fedbuff")
    contestants = [ours(path, ASYNCHRONOUS), fedbuff]
    with contest(contestants, warm_up):
        # In the first rounds, more tasks are trained than updates received, because all clients start together.
        fedbuff.train(IN_FLIGHT // ASYNCHRONOUS.cohort)
        measured = measure_in_turns(contestants, repeats, seconds, minimum=rounds)
        return measured, float(fedbuff.finish()["group"])


def check_agreement(workload: Workload, folder: Path, pools: Sequence[str], others: Mapping[str, str]) -> float:
    """Check that all contestants train the same model, and return the largest difference between two weights.

    They train one round in which nothing is random, so that only rounding errors differ. Arguments are those of
    :func:`run_contest`.

    Raises:
        RuntimeError: if a model differs from that of the naive loop by more than ``AGREEMENT``.
    """
    deterministic = workload.without_randomness()
    inner = folder / "agreement"
    inner.mkdir(exist_ok=True)
    path = tensors.write(deterministic, inner)
    contestants = [naive(path, deterministic), *(ours(path, deterministic, pool) for pool in pools)]
    contestants += [other_simulator(name, python, path, deterministic) for name, python in others.items()]
    with contest(contestants, warm_up=0.0):
        models = {each.name: each.model() for each in contestants}
    worst = 0.0
    for name, model in models.items():
        difference = float(np.abs(model - models["naive"]).max())
        if not difference <= AGREEMENT:
            raise RuntimeError(
                f"{workload.name}: the model of {name} differs from the naive loop by {difference:.2g} after one round"
            )
        worst = max(worst, difference)
    return worst
