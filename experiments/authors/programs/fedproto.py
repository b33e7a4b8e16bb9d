"""FedProto beside its authors' program, and beside PFLlib's.

Their loops of rounds run, on other data. The authors' network has smaller layers, no dropout between its convolutions,
and the same mask in every dropout before its head. There is no global model, so the models of all clients are compared.
"""

from __future__ import annotations

import importlib
import sys
import tempfile
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import fedsim
from experiments.authors.comparison import Comparison, Program, Weights
from experiments.authors.shared import CLASSES, flat, importable, loaded, mlp, positions, problem
from fedsim.core.randomness import Randomness
from fedsim.strategies.fedproto import FedProto, PrototypeSteps

AUTHORS, PFLLIB = Program("yuetan031/FedProto", "97e42e2"), Program("TsingZ0/PFLlib", "d832e76")
# Both programs have one batch size, and drop smaller batches. So whole batches need clients of equal size.
CLIENTS, HELD, TRAINED = 3, 20, 16
ROUNDS, EPOCHS, LR, PROTO_WEIGHT = 3, 3, 0.1, 2.0
Network = Callable[[], nn.Module]


class SameDropout(nn.Module):
    """Dropout of the same features in every example and step, so that both sides have the same masks."""

    def forward(self, x: Tensor) -> Tensor:
        with torch.random.fork_rng([]):
            torch.manual_seed(0)
            return nn.functional.dropout1d(x.t(), 0.5, self.training).t()


def cnn() -> nn.Sequential:
    """Return the authors' network for MNIST, with small layers."""
    return nn.Sequential(
        *(nn.Conv2d(1, 3, 2), nn.MaxPool2d(2), nn.ReLU(), nn.Conv2d(3, 8, 2), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(8, 12), nn.ReLU(), SameDropout(), nn.Linear(12, CLASSES)),
    )


def task(network: nn.Module) -> fedsim.Classification:
    return problem(network, [HELD] * CLIENTS, client_test=1 - TRAINED / HELD)


def examples() -> list[tuple[Tensor, Tensor]]:
    """Return the examples on which each client trains in fedsim, which holds out the others."""
    made = task(mlp())
    made.prepare(CLIENTS, Randomness(0))
    return [made.examples(client) for client in range(CLIENTS)]


def joined(states: list[Any]) -> Weights:
    return np.concatenate([flat(each) for each in states])


def of_authors(clone: Path) -> tuple[Weights, Weights]:
    importable(clone / "exps", ["femnist", "tensorboardX", "torchvision", "torchvision.models"])
    program = importlib.import_module("federated_main")
    arguments = f"--num_users {CLIENTS} --rounds {ROUNDS} --train_ep {EPOCHS} --local_bs {TRAINED} --lr {LR}"
    with patch.object(sys, "argv", ["main.py", *arguments.split(), "--ld", str(PROTO_WEIGHT)]):
        args = program.args_parser()
    args.device, args.out_channels = "cpu", 20
    torch.manual_seed(0)
    small, network = cnn(), program.CNNMnist(args)
    network.conv1, network.conv2, network.fc1, network.fc2 = small[0], small[3], small[7], small[10]
    network.conv2_drop = nn.Identity()
    models = [deepcopy(network) for _ in range(CLIENTS)]
    train = TensorDataset(*map(torch.cat, zip(*examples(), strict=True)))
    with (
        patch.multiple(program, test_inference_new_het_lt=lambda *_: ([0], [0], [0]), save_protos=MagicMock()),
        patch("torch.nn.functional.dropout", lambda x, training: SameDropout().train(training)(x)),
    ):
        program.FedProto_taskheter(args, train, None, positions([TRAINED] * CLIENTS), None, models, None)
    return joined([network.state_dict()] * CLIENTS), joined([each.state_dict() for each in models])


def of_pfllib(clone: Path) -> tuple[Weights, Weights]:
    importable(clone / "system", ["h5py"])
    data = [list(zip(*each, strict=True)) for each in examples()]
    importlib.import_module("utils.data_utils").read_client_data = lambda _, client, **__: data[client]
    torch.manual_seed(0)
    layers = mlp()
    network = importlib.import_module("flcore.trainmodel.models").BaseHeadSplit(layers[:-1], layers[-1])
    args = MagicMock(  # the settings that are not named here serve other methods and logs
        model=network, device="cpu", num_classes=CLASSES, num_clients=CLIENTS, join_ratio=1, random_join_ratio=False,
        global_rounds=ROUNDS - 1, local_epochs=EPOCHS, batch_size=TRAINED, local_learning_rate=LR, lamda=PROTO_WEIGHT,
        learning_rate_decay=False, train_slow_rate=0, send_slow_rate=0, eval_gap=1, auto_break=False,
    )  # fmt: skip
    server = importlib.import_module("flcore.servers.serverproto").FedProto(args, 0)
    with patch.object(server, "save_results"):
        server.train()  # makes global_rounds + 1 rounds
    return joined([network.state_dict()] * CLIENTS), joined([each.model.state_dict() for each in server.clients])


@dataclass
class CollectedInTraining(PrototypeSteps):
    """Steps whose prototypes are the mean features that the last steps have computed."""

    last_steps: int = 1

    def begin(self, ctx: fedsim.Context) -> None:
        self.seen: list[tuple[Tensor, Tensor]] = []

    def client_loss(self, module: nn.Module, batch: Any, client: fedsim.LossContext) -> Tensor:
        features = client.current.features(self.layer, before_dropout=self.layer is None)
        self.seen.append((features.detach(), batch.targets))
        return super().client_loss(module, batch, client)

    def finish(self, ctx: Any, x: Tensor) -> dict[str, Tensor]:
        pair = tuple(map(torch.cat, zip(*self.seen[-self.last_steps :], strict=True)))
        return super().finish(SimpleNamespace(features=lambda *_: [pair]), x)


def ours(make: Network, momentum: float, start: Weights, last_steps: int = 0, **settings: Any) -> Weights:
    local = fedsim.LocalSGD(LR, None, EPOCHS, momentum=momentum)
    strategy, network = FedProto(local, PROTO_WEIGHT, **settings), loaded(make(), np.split(start, CLIENTS)[0])
    if last_steps:
        strategy.jobs["train"] = CollectedInTraining.wrapping(
            local, proto_weight=PROTO_WEIGHT, layer=strategy.layer, last_steps=last_steps
        )
    with tempfile.TemporaryDirectory() as out:
        keep, stop = fedsim.CheckpointSchedule(own_models=True), fedsim.Stop(ROUNDS)
        fedsim.simulate(strategy, task(network), stop=stop, clients=CLIENTS, eval_every=0, out=out, checkpoint=keep)
        states = [load_file(f"{out}/own_models/{client}.safetensors") for client in range(CLIENTS)]
    return joined([{name: each[name] for name in network.state_dict()} for each in states])


def authors(setting: str, cause: str = "", **settings: Any) -> Comparison:
    return Comparison("fedproto", "FedProto", AUTHORS, setting, of_authors, partial(ours, cnn, 0.5, **settings), cause)


def pfllib(setting: str, cause: str = "", **settings: Any) -> Comparison:
    key = "fedproto_pfllib"
    return Comparison(key, "FedProto", PFLLIB, setting, of_pfllib, partial(ours, mlp, 0.0, **settings), cause)


UNIFORM = "`strategy=fedproto strategy.weighting=uniform`"
COMPARISONS = [
    authors("`strategy=fedproto`", "they weight clients equally, and collect features in their last epoch"),
    authors(UNIFORM, "they collect features in their last epoch", weighting="uniform"),
    authors(f"{UNIFORM}, a subclass that collects as they do", weighting="uniform", last_steps=1),
    authors("the same, with `strategy.layer` naming the dropout", "they take features before the dropout",
            weighting="uniform", last_steps=1, layer="9"),
    pfllib(UNIFORM, "it collects features in all epochs", weighting="uniform"),
    pfllib(f"{UNIFORM}, a subclass that collects as it does", weighting="uniform", last_steps=EPOCHS),
]  # fmt: skip
