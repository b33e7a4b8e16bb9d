"""The server copies flags to attributes, and the namespace also carries the model."""

import copy
import time
from pathlib import Path

import torch
from torch import nn
from utils import classification, parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Server(FedAvg):
    def __init__(self, args):
        super().__init__()
        self.strength, self.milestones = args.strength, args.milestones
        self.folder, self.resume, self.began = Path(args.out), args.resume, time.time()
        self.first_model, self.criterion = copy.deepcopy(args.model), nn.CrossEntropyLoss()

    def aggregate(self, fed, replies):
        if fed.round in self.milestones:
            self.strength /= 2
        return fed.model + self.strength * fedsim.mean_update(replies, "samples")


args = parse_args()
torch.manual_seed(args.seed)
args.model = nn.Linear(5, 2)
train(Server(args), classification(args.model), args)
