"""Hooks write activations into the script's dictionary."""

import torch
from torch import nn
from utils import classification, parse_args, train

import fedsim
from fedsim.strategies.fedavg import FedAvg

args, activations = parse_args(), {}


def recorder(name):
    def hook(module, inputs, output):
        activations[name] = output.detach()

    return hook


torch.manual_seed(args.seed)
model = nn.Sequential(nn.Linear(5, args.width), nn.ReLU(), nn.Linear(args.width, 2))
for name, layer in model.named_children():
    layer.register_forward_hook(recorder(name))
train(FedAvg(fedsim.LocalSGD(prox=args.strength)), classification(model), args)
results = [activations[name].shape[1] for name in "012"]
