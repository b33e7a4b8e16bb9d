"""The server decays a value in the namespace, which the local rule reads."""

from utils import parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Client(fedsim.LocalSGD):
    def __init__(self, args):
        super().__init__(steps=2)
        self.args = args

    def rate(self, round):
        return self.args.lr


class Server(FedAvg):
    def __init__(self, args):
        super().__init__(Client(args))
        self.args = args

    def aggregate(self, fed, replies):
        self.args.lr *= self.args.strength
        return super().aggregate(fed, replies)


args = parse_args()
train(Server(args), fedsim.Quadratic(), args)
