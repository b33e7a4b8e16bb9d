"""Shows how far rounding alone moves a network with ReLU and max pooling: average-all with the CNN of FedAU's authors.

python -m experiments.authors.rounding CLONES
"""

from __future__ import annotations

import argparse
import runpy
import sys
from contextlib import redirect_stdout
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import nn

from experiments.authors.__main__ import fault
from experiments.authors.programs.fedau import PROGRAM, WITH_EMPTY_ROUNDS, ours, theirs
from fedsim.strategies.fedau import FedAU

SEEDS = 8


def network(clone: Path, seed: int, nudged: bool = False) -> nn.Module:
    """Return their CNN. If it is nudged, each weight moves to a neighbouring float."""
    torch.manual_seed(seed)
    cnn = runpy.run_path(str(clone / "model" / "cnn_mnist.py"))["ModelCNNMnist"]()
    if nudged:
        for each in cnn.parameters():
            each.data = torch.nextafter(each.data, torch.randn_like(each))
    return nn.Sequential(nn.Upsample(28, mode="bilinear"), cnn)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m experiments.authors.rounding", description=__doc__.splitlines()[0])
    parser.add_argument("clones", type=Path, help="a folder with a clone of FedAU's repository, whose code is run")
    clones = parser.parse_args().clones.resolve()
    if message := fault(PROGRAM, clones):
        parser.exit(2, f"{message}\n")
    clone = clones / PROGRAM.folder
    print("| seed | fedsim | their program, nudged |\n|--:|--:|--:|")
    for seed in range(SEEDS):
        make = partial(network, clone, seed)
        with redirect_stdout(sys.stderr):
            start, end = theirs("average_all", WITH_EMPTY_ROUNDS, clone, make)
            _, nudged = theirs("average_all", WITH_EMPTY_ROUNDS, clone, partial(make, nudged=True))
        others = ours(partial(FedAU, cutoff=1), WITH_EMPTY_ROUNDS, start, make), nudged
        distances = (np.linalg.norm(other - end) / np.linalg.norm(end - start) for other in others)
        print(f"| {seed} |", *(f"{each:.0e} |" for each in distances), flush=True)


if __name__ == "__main__":
    main()
