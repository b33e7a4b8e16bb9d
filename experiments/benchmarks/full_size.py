"""Measures what the study ``cifar10`` costs besides its local steps: the time, memory and disk of its commands.

The model and the clients are those of the study. The images are random, and a task is one step with two of them.
"""

from __future__ import annotations

import os
import pickle
import re
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from importlib.resources import files
from pathlib import Path

import numpy as np
import yaml

from experiments.benchmarks.tables import Report, markdown

METHODS = ("FedAvg", "SCAFFOLD-M", "FedADMM", "DFedSAM-MGS")
ROUNDS, IMAGES_IN_FILE = 10, 100
TINY_TASKS = {"local.steps": 1, "local.batch_size": 2, "local.lr": 0.001}


def write_images(folder: Path) -> None:
    """Write random images in the format of CIFAR-10."""
    folder.mkdir(parents=True)
    generator = np.random.default_rng(0)
    for name in (*(f"data_batch_{number}" for number in range(1, 6)), "test_batch"):
        images = generator.integers(256, size=(IMAGES_IN_FILE, 3072), dtype=np.uint8)
        content = {b"labels": [each % 10 for each in range(IMAGES_IN_FILE)], b"data": images}
        (folder / name).write_bytes(pickle.dumps(content, protocol=2))


def measure_command(folder: Path, *words: str) -> dict[str, float]:
    """Run a command that writes ``folder/run``; return its peaks and announcements in GB, and its parts in seconds.

    Raises:
        RuntimeError: with the end of its output, if the command fails.
    """
    output, found = folder / "output.txt", {"disk": 0.0, "reserve": 0.0}
    with output.open("w") as file:
        command = subprocess.Popen([sys.executable, "-m", "fedsim", *words], cwd=folder, stdout=file, stderr=file)
    try:
        while not (ended := os.wait4(command.pid, os.WNOHANG))[0]:
            time.sleep(0.2)
            with suppress(OSError):  # a file was deleted meanwhile
                sizes = {path: path.stat().st_size / 1e9 for path in (folder / "run").rglob("*")}
                found["disk"] = max(found["disk"], sum(sizes.values()))
                found["reserve"] = max(found["reserve"], sizes.get(folder / "run/checkpoint/reserve", 0))
    finally:
        command.kill()
    _, status, usage = ended
    if status:
        raise RuntimeError(f"fedsim {words[0]}: {output.read_text()[-2000:]}")
    found["memory"] = usage.ru_maxrss * 1024 / 1e9
    for number, kind in re.findall(r"([\d.]+) GB [io]n (memory|disk)", " ".join(output.read_text().split())):
        found[f"announced {kind}"] = float(number)
    line = re.findall("wall time .*", (folder / "run/run.log").read_text())[-1]
    return found | {part: float(seconds) for part, seconds in re.findall(r"(\w+) ([\d.]+) s", line)}


def measure_method(folder: Path, method: str) -> tuple[dict[str, float], dict[str, float]]:
    """Measure a run that ends with a checkpoint, and its resume for two more rounds."""
    study = yaml.safe_load(files("fedsim").joinpath("studies/included/cifar10.yaml").read_text())
    settings = study["settings"] | study["methods"][method] | TINY_TASKS | {"checkpoint.keep_final": True}
    words = [f"{key}={value}" for key, value in settings.items()]
    first = measure_command(folder, "run", "out=run", f"rounds={ROUNDS}", *words)
    resumed = measure_command(folder, "resume", "run", f"rounds={ROUNDS + 2}")
    shutil.rmtree(folder / "run")
    return first, resumed


def measure_full_size(report: Report, folder: Path) -> None:
    """Measure all methods, and add a table to the report."""
    write_images(folder / "data/cifar-10-batches-py")
    runs, rows = {method: measure_method(folder, method) for method in METHODS}, []
    for method, (first, resumed) in runs.items():
        times = [f"{first[part] / ROUNDS:.2f}" for part in ("training", "server")] + [f"{first['checkpoints']:.1f}"]
        rows.append([method, *times, _peak(first, "memory"), _peak(resumed, "memory"), _peak(resumed, "disk")])
    heads = ["", "training, s / round", "server, s / round", "checkpoints, s", "memory, GB", "in a resume", "disk, GB"]
    report.add(
        f"## Around the steps of the CIFAR-10 study: {ROUNDS} rounds; announced values are in brackets",
        markdown(heads, rows),
    )
    for method in ("SCAFFOLD-M", "FedADMM"):
        report.results[f"{method} task"] = runs[method][0]["training"] / runs["FedAvg"][0]["training"]
    large = [each for method in METHODS[1:] for each in runs[method]]  # FedAvg needs too little to announce it
    report.results |= {
        "online gossip": runs["DFedSAM-MGS"][0]["server"] / ROUNDS,
        "announced": 100 * max(abs(each["memory"] / each["announced memory"] - 1) for each in large),
        "reserve": max(each["reserve"] for each in large),
    }


def _peak(found: dict[str, float], kind: str) -> str:
    announced = found.get(f"announced {kind}")
    return f"{found[kind]:.1f}" + ("" if announced is None else f" ({announced:.1f})")
