"""The module of a project, which one program has installed and another one edits in a notebook."""

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Decay:
    def __init__(self, strength):
        self.at = lambda round: strength**round


class Damped(FedAvg):
    def __init__(self, decay):
        super().__init__(fedsim.LocalSGD(steps=1))
        self.decay = decay

    def aggregate(self, fed, replies):
        return fed.model + self.decay.at(fed.round) * fedsim.mean_update(replies, "samples")
