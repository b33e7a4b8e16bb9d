"""One object has the logger, the metrics and the results, and the strategy reports to it."""

import logging

import torchmetrics
from torch import nn
from utils import classification, parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg


class Server(FedAvg):
    def __init__(self, experiment):
        super().__init__()
        self.experiment = experiment

    def aggregate(self, fed, replies):
        update = fedsim.mean_update(replies, "samples")
        self.experiment.record(fed.round, update.norm())
        return fed.model + self.experiment.args.strength * update


class Experiment:
    def __init__(self, args):
        self.args, self.logger = args, logging.getLogger("experiment")
        self.f1, self.norm = torchmetrics.F1Score("multiclass", num_classes=2), torchmetrics.MeanMetric()
        self.history, self.largest = [], 0.0

    def model(self):
        return nn.Linear(5, 2)

    def score(self, outputs, targets):
        self.f1.reset()
        return float(self.f1(outputs, targets))

    def record(self, round, norm):
        self.logger.debug("round %d", round)
        self.norm.update(norm)
        self.history.append({"round": round, "norm": float(norm)})
        self.largest = max(self.largest, float(norm))

    def run(self):
        self.server, self.problem = Server(self), classification(self.model, metrics={"f1": self.score})
        train(self.server, self.problem, self.args)
        return self.history, self.largest, float(self.norm.compute())


results = Experiment(parse_args()).run()
