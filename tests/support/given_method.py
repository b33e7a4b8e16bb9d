"""Strategies that change what a script gives them, of which releases have stored runs. Do not edit them."""

import torch

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Scripted(FedAvg):
    """Changes ``args``, a list of results and the rate of its local rule."""

    def __init__(self, args, rows):
        super().__init__()
        self.args, self.rows, self.scale = args, rows, lambda: args.rate

    def aggregate(self, fed, replies):
        self.args.rate *= 0.75
        self.jobs["train"].lr *= 0.5
        self.rows.append(fed.round)
        return fed.model + self.scale() / len(self.rows) * fedsim.mean_update(replies, "samples")


class Freezing(FedAvg):
    """Trains a module at the server, and freezes its bias when the run starts."""

    def __init__(self):
        super().__init__()
        self.module = torch.nn.Linear(4, 4)
        torch.nn.init.eye_(self.module.weight)
        torch.nn.init.zeros_(self.module.bias)

    def start(self, fed):
        self.module.bias.requires_grad_(False)

    def aggregate(self, fed, replies):
        mean, optimizer = super().aggregate(fed, replies), torch.optim.SGD(self.module.parameters(), lr=0.05)
        (self.module(mean.float()) - 1).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        return self.module(mean.float()).detach().to(mean)
