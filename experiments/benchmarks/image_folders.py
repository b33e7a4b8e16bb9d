"""Measures the memory of a run on folders of 2,000 and 20,000 images. Each measurement has a new process.

``python -m experiments.benchmarks.image_folders FOLDER METHOD`` makes one measurement.
"""

from __future__ import annotations

import os
import sys
import tempfile
from pathlib import Path

import numpy as np
import torch
from torch import nn

import fedsim
from experiments.benchmarks.processes import in_new_process, peak_bytes
from experiments.benchmarks.tables import Report, markdown
from fedsim.data import Iid, ImageFolder
from fedsim.data.files.image_folder import read_images
from fedsim.strategies.fedavg import FedAvg

COUNTS, SIDE, CLASSES, BATCH, STEPS = (2_000, 20_000), 64, 10, 32, 5

METHODS = {"plain": "plain loop that reads each batch", "lazy": "data.lazy=true", "resident": "data.lazy=false"}


def write_folder(folder: Path, count: int) -> None:
    """Write one random image for each class, and link it until the folder has ``count`` files."""
    from PIL import Image

    for label in range(CLASSES):
        first = folder / str(label) / "0.bmp"
        first.parent.mkdir(parents=True)
        Image.fromarray(np.random.default_rng(label).integers(256, size=(SIDE, SIDE, 3), dtype=np.uint8)).save(first)
        for number in range(1, count // CLASSES):
            os.link(first, first.with_stem(str(number)))


def measure_once(folder: Path, method: str) -> int:
    """Train two clients for one round, evaluate a fifth of the images, and return the peak memory of the process."""
    torch.set_num_threads(1)
    model = nn.Sequential(nn.Conv2d(3, 8, 8, stride=8), nn.ReLU(), nn.Flatten(), nn.Linear(SIDE * SIDE // 8, CLASSES))
    if method == "plain":
        paths, optimizer = sorted(folder.glob("*/*")), torch.optim.SGD(model.parameters(), lr=0.01)
        for step, start in enumerate(range(0, len(paths) // 5, BATCH)):
            batch = paths[start : start + BATCH]
            labels = torch.tensor([int(each.parent.name) for each in batch])
            loss = nn.functional.cross_entropy(model(torch.from_numpy(read_images(batch, None)) / 255), labels)
            if step < 2 * STEPS:
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
    else:
        problem = fedsim.Classification(ImageFolder(str(folder), lazy=method == "lazy"), model, Iid())
        strategy = FedAvg(fedsim.LocalSGD(0.01, BATCH, steps=STEPS))
        fedsim.simulate(strategy, problem, stop=fedsim.Stop(rounds=1), clients=10, cohort=2)
    return peak_bytes()


def measure_image_folders(report: Report) -> None:
    """Make all measurements, and add them to the report."""
    peaks: dict[str, list[int]] = {method: [] for method in METHODS}
    for count in COUNTS:
        with tempfile.TemporaryDirectory() as folder:
            write_folder(Path(folder), count)
            for method, found in peaks.items():
                found.append(in_new_process(__name__, folder, method))
    rows = [[METHODS[method], *(f"{each / 1e6:,.0f}" for each in found)] for method, found in peaks.items()]
    report.add(
        f"## Folders of images of {SIDE} x {SIDE}: peak memory of the process",
        markdown(["", *(f"{count:,} images, MB" for count in COUNTS)], rows),
    )
    report.results["image folder"] = peaks["lazy"][1] / peaks["lazy"][0]


if __name__ == "__main__":
    print(measure_once(Path(sys.argv[1]), sys.argv[2]))
