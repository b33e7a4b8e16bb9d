"""The values come from a grid of NumPy, and the options have a path, a device and a dtype."""

from pathlib import Path

import numpy as np
import torch
from utils import parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Damped(FedAvg):
    def __init__(self, strength, steps, weights, folder, device, dtype):
        super().__init__(fedsim.LocalSGD(steps=steps))
        self.strength, self.weights, self.folder, self.device, self.dtype = strength, weights, folder, device, dtype

    def aggregate(self, fed, replies):
        return fed.model + self.strength * fedsim.mean_update(replies, self.weights).to(self.device, self.dtype)


args = parse_args()
args.seed = np.arange(2)[args.seed]
grid = np.linspace(0.5, 0.9, 2)
for strength in grid[grid == args.strength]:
    for steps, weights in zip(np.arange(2, 3), np.array(["samples"]), strict=True):
        strategy = Damped(strength, steps, weights, Path(args.out), torch.device("cpu"), torch.float32)
        train(strategy, fedsim.Quadratic(), args, compression=fedsim.TopK(grid[0]))
