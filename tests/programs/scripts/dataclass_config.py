"""A frozen dataclass has all options. A server optimizer with a state keeps it, and so does a partial function."""

from dataclasses import dataclass
from functools import partial
from pathlib import Path

from torch import nn
from utils import classification, parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


@dataclass(frozen=True)
class Config:
    strength: float
    seed: int
    out: Path
    resume: bool
    activation: type = nn.ReLU


class Smoothed(fedsim.PlainStep):
    def __init__(self, config):
        super().__init__()
        self.config, self.velocity = config, 0

    def __call__(self, step):
        self.velocity = self.config.strength * self.velocity + step
        return self.velocity


def build(config):
    return nn.Sequential(nn.Linear(5, 4), config.activation(), nn.Linear(4, 2))


args = parse_args()
config = Config(args.strength, args.seed, Path(args.out), args.resume)
train(FedAvg(server=Smoothed(config)), classification(partial(build, config), private="head", client_test=0.2), config)
