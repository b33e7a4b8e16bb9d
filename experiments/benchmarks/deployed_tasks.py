"""Measures the fixed time of a deployed task, from its dispatch to its arrival without its steps, on real nodes."""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np
import pandas as pd
import psutil

import fedsim
from experiments.benchmarks.printed_federation import printed_federation
from experiments.benchmarks.processes import cpu_seconds
from experiments.benchmarks.tables import Report, markdown
from fedsim.flower.messages import STARTED

ROUNDS, WARM_UP_ROUNDS = 20, 3


class Federation(NamedTuple):
    """The nodes of a deployment, and the rows of each one's own table; 0 for the embedded images."""

    text: str
    nodes: int
    rows: int = 0
    is_printed: bool = False
    """Whether it is the federation that ``--host`` prints, instead of that of ``--local``."""


FEDERATIONS = {
    "task with host": Federation("`--host`, 4 nodes, embedded images", 4, is_printed=True),
    "task": Federation("`--local`, 2 nodes, embedded images", 2),
    "task with table": Federation("`--local`, 2 nodes with 200,000 rows each", 2, 200_000),
    "eight nodes": Federation("`--local`, 8 nodes, embedded images", 8),
}


class Costs(NamedTuple):
    """The fixed time of a task (s), and the superlink's processor time for it (s)."""

    seconds: float
    superlink: float


def table_settings(folder: Path, rows: int) -> list[str]:
    """Write tables of 50 columns for the server and the nodes, and return the settings that name them."""
    for name, count in (("server", 2000), ("site", rows)):
        values = np.random.default_rng(count).normal(size=(count, 50)).round(4)
        pd.DataFrame(values).add_prefix("x").assign(label=values[:, 0] > 0).to_csv(folder / f"{name}.csv", index=False)
    paths = f"data.path={folder}/server.csv", f"deployment.node_data={folder}/site.csv"
    return ["data=table", *paths, "data.label=label", "data.scaling=features", "partition=iid"]


def deploy(folder: Path, settings: list[str], federation: Federation, installation: Path | None) -> Costs:
    """Run FedAvg in a new folder, with this fedsim or with the one in the folder ``installation``."""
    folder.mkdir(parents=True)
    environment, nodes = _environment(installation), federation.nodes
    words = [*settings, f"rounds={ROUNDS}", "local.steps=20", "out=run"]
    if federation.is_printed:
        started = printed_federation([*words, f"clients={nodes}"], folder, environment)
    else:
        started = _local_federation([*words, "--local", str(nodes)], folder, environment)
    with started as (run, launcher):
        superlink = _superlink_seconds(run, launcher, folder / "run/run.log")
    if run.wait():
        raise RuntimeError(f"fedsim deploy {' '.join(words)}: {(folder / 'output').read_text()[-2000:]}")
    tasks = fedsim.load(folder / "run").events.dropna(subset="arrived")
    fixed = tasks["arrived"] - tasks["dispatched"] - tasks["train_seconds"]
    return Costs(fixed.iloc[WARM_UP_ROUNDS * nodes :].median(), superlink / len(tasks))


def _environment(installation: Path | None) -> dict[str, str]:
    """Return the variables with which the commands ``fedsim`` and ``flwr`` are those of an installation."""
    environment = dict(os.environ)
    programs = [sysconfig.get_path("scripts"), environment.get("PATH", os.defpath)]
    if installation is not None:
        environment["PYTHONPATH"] = str(installation.absolute())
        programs.insert(0, str(installation.absolute() / "bin"))
    return environment | {"PATH": os.pathsep.join(programs)}


@contextmanager
def _local_federation(
    words: list[str], folder: Path, environment: dict[str, str]
) -> Iterator[tuple[psutil.Popen, psutil.Popen]]:
    """Context with the process of ``fedsim deploy --local``, which both makes the run and starts the superlink."""
    with (folder / "output").open("w") as output:
        command = [sys.executable, "-P", "-m", "fedsim", "deploy", *words]
        process = psutil.Popen(command, cwd=folder, env=environment, stdout=output, stderr=subprocess.STDOUT)
    yield process, process


def _superlink_seconds(run: psutil.Popen, launcher: psutil.Popen, log: Path) -> float:
    """Wait for the end of a run, and return the processor time of the superlink since all nodes have joined."""
    while run.poll() is None and not (log.exists() and STARTED in log.read_text()):
        time.sleep(0.2)
    readings = [0.0]
    with suppress(psutil.NoSuchProcess):
        superlink = [each.pid for each in (launcher, *launcher.children()) if "superlink" in each.cmdline()]
        readings = [cpu_seconds(superlink)]
        while run.poll() is None:
            time.sleep(0.2)
            readings.append(cpu_seconds(superlink))
    return max(readings) - readings[0]


def measure_deployed_tasks(report: Report, repeats: int, baseline: Path | None, folder: Path) -> None:
    """Measure this fedsim and the one in the folder ``baseline`` in turns, and add the medians to the report."""
    installations = {"this": None}
    heads = ["", "seconds", "superlink, CPU ms per task"]
    if baseline is not None:
        installations["baseline"] = baseline
        heads += ["baseline, seconds", "baseline, superlink", "ratio of seconds"]
    folder.mkdir()
    lines = []
    for key, federation in FEDERATIONS.items():
        settings = table_settings(folder, federation.rows) if federation.rows else []
        turns = [
            [deploy(folder / f"{key}-{name}-{turn}", settings, federation, at) for name, at in installations.items()]
            for turn in range(repeats)
        ]
        line = [federation.text]
        for costs in zip(*turns, strict=True):
            seconds, superlink = np.median(costs, axis=0)
            line += [f"{seconds:.2f}", f"{1000 * superlink:.0f}"]
        if baseline is not None:
            ratio = median(own.seconds / other.seconds for own, other in turns)
            line.append(f"{ratio:.2f}")
            if federation.is_printed:
                report.results[key] = ratio
        lines.append(line)
    report.add("## The fixed time of a deployed task: FedAvg, all nodes on this machine", markdown(heads, lines))
