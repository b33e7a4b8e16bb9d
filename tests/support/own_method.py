"""A user's strategy, model and clients, of which releases have stored runs. A change would make them other runs."""

import torch
from torch import nn

import fedsim
from fedsim.data.partitions import Natural
from fedsim.strategies.fedavg import FedAvg


class Damped(FedAvg):
    """Keeps neither argument under its name."""

    def __init__(self, forget, milestones=()):
        super().__init__()
        self.keep, self.drops = 1 - forget, list(milestones)

    def aggregate(self, fed, replies):
        passed = sum(fed.round >= each for each in self.drops)
        return fed.model + self.keep / 2**passed * fedsim.mean_update(replies, "samples")


class WithFeatures(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.body, self.head = nn.Linear(3, width), nn.Linear(width, 2)

    def forward(self, inputs):
        features = self.body(inputs).relu()
        return features, self.head(features)


def problem(width=3):
    x = torch.tensor([[row % 5 / 4, row % 7 / 8, row % 3 / 2] for row in range(96)])
    data = fedsim.Dataset.from_clients([(each, (each[:, 0] > 0.4).long()) for each in x.split(16)], scaling="none")
    return fedsim.Classification(data, lambda: WithFeatures(width), Natural(), output=1)
