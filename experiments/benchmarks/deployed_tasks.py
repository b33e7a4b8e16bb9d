"""Measures the fixed time of a deployed task, from its dispatch to its arrival without its steps, on real nodes."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np
import pandas as pd
import psutil

import fedsim
from experiments.benchmarks.processes import cpu_seconds
from experiments.benchmarks.tables import Report, markdown
from fedsim.flower.messages import STARTED

ROUNDS, WARM_UP_ROUNDS = 20, 3


class Federation(NamedTuple):
    """The nodes of a deployment, and the rows of each one's own table; 0 for the embedded images."""

    text: str
    nodes: int
    rows: int = 0


FEDERATIONS = {
    "task": Federation("2 nodes, embedded images", 2),
    "task with table": Federation("2 nodes with 200,000 rows each", 2, 200_000),
    "eight nodes": Federation("8 nodes, embedded images", 8),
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


def deploy(folder: Path, settings: list[str], nodes: int, installation: Path | None) -> Costs:
    """Run FedAvg in a new folder, with this fedsim or with the one in the folder ``installation``."""
    folder.mkdir(parents=True)
    environment = dict(os.environ)
    if installation is not None:
        environment["PYTHONPATH"] = str(installation.absolute())
    words = [*settings, f"rounds={ROUNDS}", "local.steps=20", "--local", str(nodes), "out=run"]
    with (folder / "output").open("w") as output:
        command = [sys.executable, "-P", "-m", "fedsim", "deploy", *words]
        process = psutil.Popen(command, cwd=folder, env=environment, stdout=output, stderr=subprocess.STDOUT)
        superlink = _superlink_seconds(process, folder / "run/run.log")
    if process.wait():
        raise RuntimeError(f"fedsim deploy {' '.join(words)}: {(folder / 'output').read_text()[-2000:]}")
    tasks = fedsim.load(folder / "run").events.dropna(subset="arrived")
    fixed = tasks["arrived"] - tasks["dispatched"] - tasks["train_seconds"]
    return Costs(fixed.iloc[WARM_UP_ROUNDS * nodes :].median(), superlink / len(tasks))


def _superlink_seconds(process: psutil.Popen, log: Path) -> float:
    """Wait for the end of a deployment, and return its superlink's processor time since all nodes have joined."""
    while process.poll() is None and not (log.exists() and STARTED in log.read_text()):
        time.sleep(0.2)
    readings = [0.0]
    with suppress(psutil.NoSuchProcess):
        superlink = [each.pid for each in process.children() if "superlink" in each.cmdline()]
        readings = [cpu_seconds(superlink)]
        while process.poll() is None:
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
    for key, (text, nodes, rows) in FEDERATIONS.items():
        settings = table_settings(folder, rows) if rows else []
        turns = [
            [deploy(folder / f"{key}-{name}-{repeat}", settings, nodes, path) for name, path in installations.items()]
            for repeat in range(repeats)
        ]
        line = [text]
        for costs in zip(*turns, strict=True):
            seconds, superlink = np.median(costs, axis=0)
            line += [f"{seconds:.2f}", f"{1000 * superlink:.0f}"]
        if baseline is not None:
            ratio = median(own.seconds / other.seconds for own, other in turns)
            line.append(f"{ratio:.2f}")
            if nodes == 2:  # eight nodes compete for the cores of a small machine
                report.results[key] = ratio
        lines.append(line)
    report.add("## The fixed time of a deployed task: FedAvg, all nodes on this machine", markdown(heads, lines))
