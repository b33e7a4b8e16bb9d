"""The strategy gets plain arguments, a list to fill, and a file to write to."""

from utils import parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Server(FedAvg):
    def __init__(self, forget, norms, file, **options):
        super().__init__(**options)
        self.keep, self.history, self.file = 1 - forget, norms, file

    def aggregate(self, fed, replies):
        update = fedsim.mean_update(replies, "samples")
        self.history.append(float(update.norm()))
        print(fed.round, file=self.file)
        return fed.model + self.keep * update


args, results = parse_args(), []
with open("rounds.txt", "a") as file:
    train(Server(args.strength, results, file, local=fedsim.LocalSGD(steps=2)), fedsim.Quadratic(), args)
