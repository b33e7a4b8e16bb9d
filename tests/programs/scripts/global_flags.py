"""No main function: the model and the loss read a global namespace."""

from torch import nn
from utils import classification, parse_args, train

from fedsim.strategies.fedbuff import FedBuff

args = parse_args()


def build_model():
    return nn.Sequential(nn.Linear(5, args.width), nn.Tanh(), nn.Linear(args.width, 2))


def loss(outputs, targets):
    return nn.functional.cross_entropy(outputs / args.strength, targets, reduction="none")


train(FedBuff(buffer_size=2), classification(build_model, loss=loss), args)
