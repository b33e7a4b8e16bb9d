"""Finds CIFAR-10, or writes files of its format and size with other images."""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

import numpy as np

from fedsim import ConfigError
from fedsim.data.images import Cifar10

IMAGES_IN_FILE = 10_000

RECORD_BYTES = 1 + 3 * 32 * 32
"""Size of a label and its image in the binary files."""


def real_cifar() -> Path | None:
    """Return the folder of CIFAR-10 if it is where ``fedsim data cifar10 --download`` puts it, else None."""
    try:
        return Path(Cifar10().path).absolute()
    except ConfigError:
        return None


def write_stand_in(folder: Path, images_in_file: int = IMAGES_IN_FILE) -> Path:
    """Write the embedded Fashion-MNIST images, framed and repeated, as CIFAR-10's binary files; return ``folder``."""
    with files("fedsim").joinpath("data/embedded/fashion_mnist.npz").open("rb") as file, np.load(file) as arrays:
        images, labels = arrays["x_train"], arrays["y_train"]
    framed = np.pad(images, ((0, 0), (2, 2), (2, 2))).reshape(len(images), -1)
    records = np.column_stack([labels.astype(np.uint8), framed, framed, framed])
    folder.mkdir(parents=True)
    generator = np.random.default_rng(0)
    for name in Cifar10.files:
        records[generator.integers(len(records), size=images_in_file)].tofile(folder / f"{name}.bin")
    return folder
