"""The model, the strategy and a lambda keep the namespace of argparse."""

import torch
from torch import nn
from utils import classification, parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Net(nn.Module):
    def __init__(self, args):
        super().__init__()
        self.args = args
        self.body = nn.Sequential(nn.Linear(5, args.width), nn.BatchNorm1d(args.width), nn.ReLU())
        self.head = nn.Linear(args.width, 2)

    def forward(self, x):
        return self.head(self.body(x))


class Server(FedAvg):
    def __init__(self, args):
        super().__init__(fedsim.LocalSGD(lr=args.lr))
        self.args = args
        self.factor = lambda round: args.strength**round

    def aggregate(self, fed, replies):
        return fed.model + self.factor(fed.round) * fedsim.mean_update(replies, "samples")


def main(args):
    args.device = torch.device("cpu")
    train(Server(args), classification(lambda: Net(args)), args)


if __name__ == "__main__":
    main(parse_args())
