"""The script seeds NumPy, and draws the examples of its clients itself. A remainder belongs to no client."""

import numpy as np
import torch
from torch.utils.data import TensorDataset
from utils import parse_args, train

import fedsim
from fedsim.data.partitions import Natural
from fedsim.strategies.fedavg import FedAvg


def iid(dataset, users):
    size, left, dict_users = len(dataset) // users, set(range(len(dataset))), {}
    for user in range(users):
        dict_users[user] = set(np.random.choice(sorted(left), size, replace=False))
        left -= dict_users[user]
    return dict_users


args = parse_args()
x = torch.randn(70, 5, generator=torch.Generator().manual_seed(0))
examples, test = (TensorDataset(each, (each[:, 0] > 0).long()) for each in x.split(50))
np.random.seed(args.seed)
torch.manual_seed(args.seed)
data = fedsim.Dataset.from_torch(examples, test, clients=iid(examples, 3))
train(FedAvg(fedsim.LocalSGD(prox=args.strength)), fedsim.Classification(data, torch.nn.Linear(5, 2), Natural()), args)
