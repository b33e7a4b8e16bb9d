"""The runs share a dictionary of results. A resumed script skips the first run, so its entry is missing."""

from utils import parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Server(FedAvg):
    def __init__(self, strength, norms, label):
        super().__init__()
        self.strength, self.norms, self.label = strength, norms, label

    def aggregate(self, fed, replies):
        update = fedsim.mean_update(replies, "samples")
        self.norms.setdefault(self.label, []).append(float(update.norm()))
        return fed.model + self.strength * update


args, norms = parse_args(), {}
if not args.resume:
    earlier = Server(1.0, norms, f"baseline {args.seed}")
    fedsim.simulate(earlier, fedsim.Quadratic(), stop=fedsim.Stop(rounds=1))
train(Server(args.strength, norms, "mine"), fedsim.Quadratic(), args)
results = norms["mine"]
