"""Strategies that change their local rules, in a module that workers and nodes can import."""

from dataclasses import dataclass

import torch

import fedsim
from fedsim.strategies.fedadmm import FedADMM
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fedbuff import FedBuff


@dataclass
class Shrinking(fedsim.LocalSGD):
    strength: float = 0.0

    def direction(self, ctx, x, batch):
        return super().direction(ctx, x, batch) + self.strength * x


class Changing(FedBuff):
    """Gives the rule the next of some values after each update, while other tasks run."""

    def __init__(self, local=None, name="prox", values=(0.0, 0.5, 1.0), replaces=False):
        super().__init__(local, buffer_size=2)
        self.name, self.values, self.replaces = name, values, replaces

    def on_reply(self, fed, reply):
        super().on_reply(fed, reply)
        value = self.values[fed.updates % len(self.values)]
        if self.replaces:
            self.jobs["train"] = self.jobs["train"].replace(**{self.name: value})
        else:
            setattr(self.jobs["train"], self.name, value)


class WithJobs(FedBuff):
    """The same with a fixed rule for each value."""

    def __init__(self, local, name, values):
        super().__init__(local, buffer_size=2)
        self.jobs |= {str(i): local.replace(**{name: each}) for i, each in enumerate(values)}

    def schedule(self, fed):
        if fed.cohort > fed.in_flight:
            fed.dispatch(fed.pick(fed.cohort - fed.in_flight), job=str(fed.updates % (len(self.jobs) - 1)))


class Rising(FedAvg):
    def aggregate(self, fed, replies):
        self.jobs["train"].prox += 1.0
        self.jobs["train"].batch_size -= 1
        return super().aggregate(fed, replies)


class TwoForms(fedsim.LocalSGD):
    def direction(self, ctx, x, batch):
        return torch.zeros_like(x)

    def as_correction(self, ctx):
        return fedsim.Correction()


class GrowingRho(FedADMM):
    def aggregate(self, fed, replies):
        if fed.round in (1, 2, 5):
            self.jobs["train"].prox *= 1.3
            self.jobs["train"].penalty *= 1.3
        return super().aggregate(fed, replies)


class GrowingRounds(FedAvg):
    def dispatch(self, fed, clients):
        return super().dispatch(fed, fed.idle()[: 2 + fed.round])


class Tired(fedsim.LocalSGD):
    """Client i makes at most i steps."""

    def begin(self, ctx):
        ctx.steps = ctx.steps.clip(max=ctx.clients)


class DeclaredTired(Tired):
    trains_at_dispatch = True
