"""Measures whole runs of fedsim: without training, with a million clients, and with a single round.

A run without training shows the speed of the event queue and the records. Each measurement is made in a new process,
which runs this module:
``python -m experiments.benchmarks.whole_runs schedule METHOD IN_FLIGHT SECONDS OUT``, ``... link DEVICES`` or
``... million ROUNDS OUT``.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from experiments.benchmarks.contest import ENVIRONMENT, ROOT
from experiments.benchmarks.processes import peak_bytes

if TYPE_CHECKING:
    from fedsim.simulation.engine import Simulation

CLIENTS = 10_000

SCHEDULES = (("fedavg", 10), ("fedavg", 100), ("fedavg", 1000), ("fedbuff", 10), ("fedbuff", 50), ("fedbuff", 1000))
"""The measured runs without training: the method, and how many of the ``CLIENTS`` clients work at a time."""

WARM_UP_COHORTS = 5
"""Number of cohorts of updates before the measurement starts."""


class Stopwatch:
    """An observer that measures the speed of a run.

    Args:
        warm_up: number of updates before the measurement starts.
        seconds: duration of the measurement, after which the run is stopped.
    """

    def __init__(self, warm_up: int, seconds: float) -> None:
        self._warm_up, self._seconds = warm_up, seconds
        self._wall = self._cpu = 0.0
        self._updates = 0

    def __call__(self, sim: Simulation) -> None:
        """Start or end the measurement, after an instant of the run."""
        if not self._wall:
            if sim.updates >= self._warm_up:
                self._updates, self._wall, self._cpu = sim.updates, time.perf_counter(), time.process_time()
        elif time.perf_counter() - self._wall > self._seconds:
            sim.stop("measured")

    def rates(self, updates: int) -> dict[str, float]:
        """Return the client tasks per second since the start of the measurement.

        Args:
            updates: number of updates of the whole run.

        Returns:
            ``wall`` by elapsed time, and ``cpu`` by processor time.
        """
        tasks = updates - self._updates
        return {"wall": tasks / (time.perf_counter() - self._wall), "cpu": tasks / (time.process_time() - self._cpu)}


def schedule(method: str, in_flight: int, seconds: float, out: str) -> dict[str, float]:
    """Simulate a method without training, and return its speed as :meth:`Stopwatch.rates` does.

    Speeds and bandwidths are log-normal, and FedBuff has a buffer of 10. The measurement ends when all tables are on
    disk.
    """
    import pandas  # noqa: F401 - imported before the measurement

    import fedsim
    from fedsim.devices import compute, network
    from fedsim.strategies.fedavg import FedAvg
    from fedsim.strategies.fedbuff import FedBuff

    strategy = FedAvg() if method == "fedavg" else FedBuff(concurrency=in_flight)
    cohort = in_flight if method == "fedavg" else 10
    watch = Stopwatch(WARM_UP_COHORTS * cohort, seconds)
    run = fedsim.simulate(
        strategy,
        fedsim.ScheduleOnly(),
        fedsim.System(compute.LognormalCompute(sigma=1.0), network.LognormalNetwork()),
        stop=fedsim.Stop(rounds=10**9),
        clients=CLIENTS,
        cohort=cohort,
        eval_every=0,
        out=out,
        observer=watch,
    )
    return watch.rates(run.summary["updates"])


def shared_link(devices: int) -> dict[str, float]:
    """Simulate one round of all devices through a limited link of the server, without training.

    The link has 1 Mbit/s for each device in each direction, so the level is among the devices' log-normal bandwidths.

    Returns:
        ``cpu``: processor seconds; ``delayed``: the share of the uploads that the link has made slower.
    """
    import pandas  # noqa: F401 - imported before the measurement

    import fedsim
    from fedsim.devices import compute, network
    from fedsim.strategies.fedavg import FedAvg

    links = network.LognormalNetwork(server_in=devices, server_out=devices)
    began = time.process_time()
    run = fedsim.simulate(
        FedAvg(),
        fedsim.ScheduleOnly(),
        fedsim.System(compute.LognormalCompute(sigma=1.0), links),
        stop=fedsim.Stop(rounds=1),
        clients=devices,
        cohort=devices,
    )
    seconds = time.process_time() - began
    tasks = run.events[run.events["outcome"] == "applied"]
    alone = links.latency + tasks["up_bytes"] / run.clients["up_bytes_per_second"].to_numpy()[tasks["client"]]
    return {"cpu": seconds, "delayed": float((tasks["up_seconds"] > alone + 1e-6).mean())}


def million(rounds: int, out: str) -> dict[str, float]:
    """Run ``experiment=million``, and return the peak memory (bytes) and the client tasks per second."""
    from fedsim.cli.main import main as fedsim_main

    status = fedsim_main(["run", "experiment=million", f"rounds={rounds}", f"out={out}"])
    if status:
        raise SystemExit(status)
    manifest = json.loads((Path(out) / "manifest.json").read_text())
    return {"bytes": peak_bytes(), "tasks": manifest["tasks_per_second"]}


def in_new_process(*arguments: Any) -> dict[str, float]:
    """Call :func:`schedule`, :func:`shared_link` or :func:`million` in a new process, and return the result.

    Raises:
        RuntimeError: with the end of its output, if the process fails.
    """
    done = _run([sys.executable, "-m", "experiments.benchmarks.whole_runs", *map(str, arguments)])
    numbers: dict[str, float] = json.loads(done.stdout.splitlines()[-1])
    return numbers


def start_up(folder: Path, repeats: int) -> float:
    """Return the median duration of the command ``fedsim run rounds=1`` in seconds."""
    taken = []
    for repeat in range(repeats):
        began = time.perf_counter()
        _run([str(Path(sys.executable).parent / "fedsim"), "run", "rounds=1", f"out={folder / f'start-{repeat}'}"])
        taken.append(time.perf_counter() - began)
    return statistics.median(taken)


def _run(command: list[str]) -> subprocess.CompletedProcess[str]:
    """Run a command to its end, and raise an error with its last output if it fails."""
    environment = {**os.environ, **ENVIRONMENT}
    done = subprocess.run(command, capture_output=True, text=True, cwd=ROOT, env=environment, check=False)
    if done.returncode:
        output = (done.stderr or done.stdout).strip().splitlines()[-15:]
        raise RuntimeError("\n".join([f"{' '.join(command)} failed with status {done.returncode}:", *output]))
    return done


def main(kind: str, *arguments: str) -> None:
    if kind == "schedule":
        method, in_flight, seconds, out = arguments
        numbers = schedule(method, int(in_flight), float(seconds), out)
    elif kind == "link":
        numbers = shared_link(int(arguments[0]))
    else:
        rounds, out = arguments
        numbers = million(int(rounds), out)
    print(json.dumps(numbers))


if __name__ == "__main__":
    main(*sys.argv[1:])
