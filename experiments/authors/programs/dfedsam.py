"""DFedSAM: the training loop and SAM of a port in DA-DPFL's repository, with our data and network, on a ring.

The port mixes before the local steps, and fedsim after them. All peers start from one model, so the first mixing has no
effect, and the last does not change the mean of the models, which is compared.
"""

from __future__ import annotations

import importlib
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

from torch import nn

import fedsim
from experiments.authors.comparison import Comparison, Program, Weights
from experiments.authors.shared import CLASSES, flat, images, importable, loaded, mlp, positions, problem
from fedsim.strategies.dfedavg import DFedAvg

PROGRAM = Program("EricLoong/da-dpfl", "a7f93b8")
PACKAGE = "fedml_api.standalone.dfedsam"
EQUAL_SIZES, UNEQUAL_SIZES = [15] * 6, [10, 20, 30, 15, 25, 12]
ROUNDS, STEPS, LR, MOMENTUM, RHO = 5, 4, 0.1, 0.5, 0.05


def theirs(
    clone: Path, sizes: list[int], by_size: bool = True, gossip: int = 1, batch_norm: bool = False, once: bool = False
) -> tuple[Weights, Weights]:
    """Run the port.

    Args:
        clone: Its folder.
        sizes: The peers' numbers of examples.
        by_size: False tells the port that all peers have equally many.
        gossip: How often its mixing is called per round. The port itself has no such setting.
        batch_norm: Whether the network has BatchNorm.
        once: True keeps BatchNorm's statistics as they are during the second gradient of a step.
    """
    importable(clone, ["fedml_api.utils.main_flops_counter"])
    network, peers = mlp(batch_norm), len(sizes)
    start = flat(network.state_dict())
    arguments = SimpleNamespace(
        client_num_in_total=peers, client_num_per_round=2, cs="ring", active=1.0, comm_round=ROUNDS, tqdm=False,
        epochs=STEPS, lr=LR, lr_decay=1.0, momentum=MOMENTUM, rho=RHO, dataset=None,
    )  # fmt: skip
    batches = [[images(sum(sizes))[each]] for each in positions(sizes)]
    data = [None, None, None, None, sizes if by_size else [1] * peers, batches, batches, CLASSES]
    trainers = importlib.import_module(f"{PACKAGE}.dfedsam_model_trainer")
    trainer = trainers.DFedSAMMModelTrainer(network, arguments, MagicMock())
    port = importlib.import_module(f"{PACKAGE}.dfedsam_api").DFedSAMAPI(data, "cpu", arguments, trainer, MagicMock())

    def after_round(mean: dict[str, Any], models: list[dict[str, Any]], _: int) -> None:
        network.load_state_dict(mean)
        for _ in range(gossip - 1):
            rings = ([peer, *port._topology_choose(peer, peers, 2, "ring")] for peer in range(peers))
            models[:] = [port._aggregate([(1, models[each]) for each in ring]) for ring in rings]

    def second_half_of_step(optimizer: Any, closure: Any, step: Any = trainers.SAM.step) -> None:
        norm = next(each for each in network if isinstance(each, nn.BatchNorm1d))
        with patch.object(norm, "momentum", 0.0):
            step(optimizer, closure)

    port._test_on_all_clients = after_round
    with patch.object(trainers.SAM, "step", second_half_of_step if once else trainers.SAM.step):
        port.train()
    return start, flat(network.state_dict())


def ours(start: Weights, sizes: list[int], gossip: int, batch_norm: bool) -> Weights:
    local = fedsim.SAM(lr=LR, batch_size=None, steps=STEPS, momentum=MOMENTUM, rho=RHO)
    task, stop = problem(loaded(mlp(batch_norm), start), sizes), fedsim.Stop(rounds=ROUNDS)
    strategy = DFedAvg(local, fedsim.Ring(), gossip)
    return flat(fedsim.simulate(strategy, task, stop=stop, clients=len(sizes), eval_every=0).model)


def row(
    key: str, method: str, cause: str = "", sizes: list[int] = EQUAL_SIZES, gossip: int = 1, batch_norm: bool = False,
    **patches: bool,
) -> Comparison:  # fmt: skip
    setting = "`strategy=dfedsam_mgs`" if gossip > 1 else "`strategy=dfedsam`"
    both = {"sizes": sizes, "gossip": gossip, "batch_norm": batch_norm}
    return Comparison(key, method, PROGRAM, setting, partial(theirs, **both, **patches), partial(ours, **both), cause)


COMPARISONS = [
    row("dfedsam", "DFedSAM on a ring"),
    row("dfedsam_mgs", "DFedSAM-MGS; the port's mixing is called four times", gossip=4),
    row("dfedsam_sizes", "DFedSAM, unequal peers", "the port weights neighbours by their examples", UNEQUAL_SIZES),
    row("dfedsam_counts", "DFedSAM, unequal peers; the port is given equal counts", "", UNEQUAL_SIZES, by_size=False),
    row("dfedsam_norm", "DFedSAM, BatchNorm", "the port also updates the statistics at SAM's second gradient",
        batch_norm=True),
    row("dfedsam_norm_once", "DFedSAM, BatchNorm; the port updates the statistics once", batch_norm=True, once=True),
]  # fmt: skip
