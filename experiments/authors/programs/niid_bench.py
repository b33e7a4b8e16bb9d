"""NIID-Bench's FedAvg, FedProx, FedNova, MOON and SCAFFOLD.

Its script ``experiments.py`` runs whole. Replaced are the data, the network, and the draw of each round's clients.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils.data import DataLoader, Subset

import fedsim
from experiments.authors.comparison import Comparison, Program, Weights
from experiments.authors.shared import flat, images, importable, loaded, mlp, positions, problem, run_script
from fedsim.simulation.selection import Selection
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.fednova import FedNova
from fedsim.strategies.moon import ContrastiveSteps, Moon
from fedsim.strategies.scaffold import Scaffold, ScaffoldSteps

PROGRAM = Program("Xtra-Computing/NIID-Bench", "61b901a")
UNUSED = ["datasets", *(f"torchvision{name}" for name in ("", ".datasets", ".models", ".transforms", ".utils"))]
ROUNDS, LR, MU = 4, 0.1, 0.5
STEPS = [2, 5, 3, 4]  # with equal numbers, FedNova is FedAvg
CLIENTS = len(STEPS)
Method = Callable[[fedsim.LocalSGD], fedsim.Strategy]


@dataclass(frozen=True)
class Case:
    """The conditions of a run of their program. In round t, the clients t to t + cohort - 1 train."""

    key: str
    title: str
    sizes: Sequence[int] = (10, 40, 15, 25)
    momentum: float = 0.0
    weight_decay: float = 0.01
    cohort: int = CLIENTS
    zero_controls: bool = False

    @property
    def algorithm(self) -> str:
        return self.key.partition("_")[0]


class WithFeatures(nn.Sequential):
    """A network that returns what their MOON takes: features, their projection, and logits."""

    def forward(self, x: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        *body, head = self
        features = nn.Sequential(*body)(x)
        return features, features, head(features)


def loaders(sizes: Sequence[int], *arguments: Any) -> tuple[Any, ...]:
    """Replace their ``get_dataloader``. An epoch has the client's number of steps, each on all its examples."""
    train, test = images(sum(sizes)), images(50, "test")
    if len(arguments) < 5:
        return DataLoader(train, len(train)), DataLoader(test, len(test)), train, test
    rows = arguments[4]
    client = [each[0] for each in positions(sizes)].index(rows[0])
    return DataLoader(Subset(train, rows), batch_sampler=[range(len(rows))] * STEPS[client]), None, None, None


def their_model(case: Case, clone: Path, rounds: int) -> Weights:
    utils, model = importlib.import_module("utils"), importlib.import_module("model")
    labels, rows = images(sum(case.sizes)).tensors[1].numpy(), dict(enumerate(positions(case.sizes)))
    data = None, labels, None, None, rows, utils.record_net_data_stats(labels, rows, None)
    turns, networks = count(), count()

    def network(*_: Any) -> nn.Module:
        made = WithFeatures(*mlp()) if case.algorithm == "moon" else mlp()
        is_control = next(networks) > CLIENTS  # they are made after the clients' models and the global model
        return loaded(made, 0 * flat(made.state_dict())) if is_control and case.zero_controls else made

    arguments = (
        f"--alg {case.algorithm} --dataset a9a --device cpu --n_parties {CLIENTS} --sample {case.cohort / CLIENTS} "
        f"--comm_round {rounds} --epochs 1 --lr {LR} --rho {case.momentum} --reg {case.weight_decay} --mu {MU}"
    )
    classes = {"FcNet": network, "ModelFedCon_noheader": network}
    with (
        patch.multiple(model, **classes),
        patch.multiple(
            utils, partition_data=lambda *_, **__: data, get_dataloader=partial(loaders, case.sizes), **classes
        ),
        patch("numpy.random.shuffle", lambda clients: np.copyto(clients, np.roll(clients, -next(turns)))),
    ):
        return flat(run_script(clone / "experiments.py", arguments)["global_model"].state_dict())


def theirs(case: Case, clone: Path) -> tuple[Weights, Weights]:
    importable(clone, UNUSED)
    return their_model(case, clone, 0), their_model(case, clone, ROUNDS)


class InTurn(Selection):
    """The clients of :class:`Case`."""

    def choose(self, sim: Any, idle: NDArray[np.int64], k: int) -> NDArray[np.int64]:
        return np.roll(idle, -sim.version)[:k]


class ModelsBySamples(Scaffold):
    """SCAFFOLD whose server weights the models by samples, and the control variates equally."""

    def aggregate(self, fed: fedsim.Federation, replies: Sequence[fedsim.Reply]) -> Tensor:
        super().aggregate(fed, replies)
        deltas = [reply["delta"] for reply in replies]
        return fed.model + fedsim.weighted_sum(deltas, fedsim.reply_weights(replies, "samples"))


@dataclass
class CorrectedAfterwards(ScaffoldSteps):
    """Steps that add c - c_i after the optimizer, and compute c_i from the change of the model."""

    def direction(self, ctx: fedsim.Context, x: Tensor, batch: Any) -> Tensor:
        return self.own_gradient(ctx, x, batch)

    def apply_gradient(self, ctx: fedsim.Context, x: Tensor, g: Tensor, memory: Any) -> Tensor:
        before, after = x.clone(), super().apply_gradient(ctx, x, g, memory)
        self.gradient_sum += (before - after) / LR
        return ctx.step_along(after, ctx.message["control"] - ctx.state["control"])


def corrected_afterwards(local: fedsim.LocalSGD) -> Scaffold:
    strategy = Scaffold(local)
    strategy.jobs["train"] = CorrectedAfterwards.wrapping(local)
    return strategy


@dataclass
class AgainstInitialModel(ContrastiveSteps):
    """MOON's steps, in which a client's first previous model is the initial one."""

    def client_loss(self, module: nn.Module, batch: Any, client: Any) -> Tensor:
        is_new = client.previous is client.downloaded
        previous = client.model_at(client.message["initial"]) if is_new else client.previous
        models = SimpleNamespace(current=client.current, downloaded=client.downloaded, previous=previous)
        return super().client_loss(module, batch, models)


class MoonFromInitialModel(FedAvg):
    def __init__(self, local: fedsim.LocalSGD) -> None:
        super().__init__(AgainstInitialModel.wrapping(local, mu=MU))

    def start(self, fed: fedsim.Federation) -> None:
        self.initial_model = fed.model

    def message(self, fed: fedsim.Federation, task: fedsim.Task) -> dict[str, Tensor]:
        return {"initial": self.initial_model}


def ours(case: Case, method: Method, start: Weights) -> Weights:
    local = fedsim.LocalSGD(LR, None, steps=STEPS, momentum=case.momentum, weight_decay=case.weight_decay)
    task, stop = problem(loaded(mlp(), start), case.sizes), fedsim.Stop(rounds=ROUNDS)
    run = fedsim.simulate(
        method(local), task, stop=stop, clients=CLIENTS, cohort=case.cohort, selection=InTurn(), eval_every=0
    )
    return flat(run.model)


def row(case: Case, method: Method, setting: str, cause: str = "") -> Comparison:
    key = f"niid_{case.key}"
    return Comparison(key, case.title, PROGRAM, setting, partial(theirs, case), partial(ours, case, method), cause)


NEWCOMERS = Case("moon_sampled", "MOON, half of the clients in a round", momentum=0.9, cohort=2)
PLAIN = Case("scaffold", "SCAFFOLD", sizes=(20,) * CLIENTS, weight_decay=0)
UNEQUAL = Case("scaffold_unequal", "SCAFFOLD, unequal clients", weight_decay=0)
MOMENTUM = replace(
    PLAIN, key="scaffold_momentum", title="SCAFFOLD, momentum and weight decay", momentum=0.5, weight_decay=0.01
)
SAMPLED = replace(PLAIN, key="scaffold_sampled", title="SCAFFOLD, half of the clients in a round", cohort=2)
ZERO = replace(
    SAMPLED, key="scaffold_zero", title=f"{SAMPLED.title}; their control variates start at 0", zero_controls=True
)
BY_SAMPLES = "they weight models by samples, and control variates equally"
COMPARISONS = [
    row(Case("fedavg", "FedAvg", momentum=0.5, cohort=2), FedAvg, "`strategy=fedavg`"),
    row(Case("fedprox", "FedProx", momentum=0.5, cohort=2), lambda local: FedAvg(local.replace(prox=MU)),
        "`strategy=fedprox`"),
    row(Case("fednova", "FedNova", momentum=0.5, cohort=2), FedNova, "`strategy=fednova`"),
    row(Case("moon", "MOON", momentum=0.9), partial(Moon, mu=MU), "`strategy=moon local.momentum=0.9`"),
    row(NEWCOMERS, partial(Moon, mu=MU), "`strategy=moon local.momentum=0.9`",
        "a new client's previous model is their initial model, and our global one"),
    row(NEWCOMERS, MoonFromInitialModel, "a subclass with their previous model"),
    row(PLAIN, Scaffold, "`strategy=scaffold`"),
    row(UNEQUAL, Scaffold, "`strategy=scaffold`", BY_SAMPLES),
    row(UNEQUAL, partial(Scaffold, weighting="samples"), "`strategy.weighting=samples`", BY_SAMPLES),
    row(UNEQUAL, ModelsBySamples, "a subclass with their weights"),
    row(MOMENTUM, Scaffold, "`strategy=scaffold`",
        "they add c - c_i after the optimizer, and their c_i is the mean of its steps, not of the gradients"),
    row(MOMENTUM, corrected_afterwards, "a subclass with their steps"),
    row(SAMPLED, Scaffold, "`strategy=scaffold`", "their control variates start as the weights of a random network"),
    row(ZERO, Scaffold, "`strategy=scaffold`"),
]  # fmt: skip
