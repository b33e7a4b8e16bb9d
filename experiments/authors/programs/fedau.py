"""FedAU and its five baselines: the authors' ``main.py``, with our data, network and participation."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import numpy as np
from numpy.typing import NDArray
from torch import nn

import fedsim
from experiments.authors.comparison import Comparison, Program, Weights
from experiments.authors.shared import flat, images, importable, loaded, mlp, positions, problem, replayed, run_script
from fedsim.strategies.fedau import FedAU, KnownProbability
from fedsim.strategies.fedavg import FedAvg
from fedsim.strategies.mifa import MIFA, FedVARP

Method = Callable[..., fedsim.Strategy]
Network = Callable[[], nn.Module]

PROGRAM = Program("IBM/fedau", "6e9cce9")
SIZES = [10, 20, 30, 15, 25]
PROBABILITIES = [0.6, 0.4, 0.3, 0.2, 0.15]
STEPS, LR, SERVER_LR, CUTOFF = 4, 0.05, 0.8, 3

# A line for each client and a column for each round. Some absences are longer than the cutoff.
WITH_EMPTY_ROUNDS = np.array([
    [1, 0, 1, 0, 0, 1, 1, 0, 1, 0, 1, 1, 0, 1],
    [0, 0, 1, 0, 0, 0, 1, 1, 0, 0, 0, 1, 0, 1],
    [1, 0, 0, 0, 0, 1, 0, 0, 0, 0, 1, 0, 1, 0],
    [0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 1],
    [0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0],
], dtype=np.bool_).T  # fmt: skip
NO_EMPTY_ROUND = WITH_EMPTY_ROUNDS[WITH_EMPTY_ROUNDS.any(axis=1)]


def theirs(weighting: str, online: NDArray[np.bool_], clone: Path, make: Network = mlp) -> tuple[Weights, Weights]:
    importable(clone, ["torchvision", "torchvision.transforms", "dataset.dataset", "model.cnn_mnist"])
    network, draws = make(), iter(online.flat)
    start = flat(network.state_dict())
    sys.modules["model.cnn_mnist"].ModelCNNMnist = lambda: network
    data = sys.modules["dataset.dataset"]
    data.__all__, data.load_data = ["load_data"], lambda *_: (images(sum(SIZES)), images(50, "test"))
    arguments = (
        f"-data fashion -gpu 0 -weighting {weighting} -k-adaptive {CUTOFF} -lr {LR} -lr-global {SERVER_LR} "
        f"-minibatch {max(SIZES)} -total-workers {len(SIZES)} -iters-per-round {STEPS} "
        f"-iters-total {STEPS * len(online)} -iters-per-eval {STEPS}"  # an evaluation loads the global model
    )
    for name in ("config", "util.util", "statistic.collect_stat"):  # these read the arguments when they are imported
        sys.modules.pop(name, None)
    with patch.object(sys, "argv", ["main.py", *arguments.split()]):
        util = importlib.import_module("util.util")
    util.data_participation_each_node = lambda *_: (positions(SIZES), PROBABILITIES)
    util.WorkerSampler.sample = lambda _: next(draws)
    run_script(clone / "main.py", arguments)
    return start, flat(network.state_dict())


def ours(method: Method, online: NDArray[np.bool_], start: Weights, make: Network = mlp) -> Weights:
    local = fedsim.LocalSGD(lr=LR, batch_size=None, steps=STEPS)
    strategy = method(local, server_lr=SERVER_LR, round=fedsim.Round(sampling="online"))
    system = replayed(online, STEPS)
    task, stop = problem(loaded(make(), start), SIZES), fedsim.Stop(time_limit=len(online))
    return flat(fedsim.simulate(strategy, task, system, stop=stop, clients=len(SIZES), eval_every=0).model)


def row(weighting: str, name: str, method: Method, setting: str, empty: bool, cause: str = "") -> Comparison:
    online = WITH_EMPTY_ROUNDS if empty else NO_EMPTY_ROUND
    key = f"fedau_{weighting}"
    title = name
    if empty:
        key += "_empty"
        title += ", with empty rounds"
    return Comparison(
        key, title, PROGRAM, setting, partial(theirs, weighting, online), partial(ours, method, online), cause
    )


ALWAYS_EQUAL = [
    ("adaptive", "FedAU", partial(FedAU, cutoff=CUTOFF), "`strategy=fedau`"),
    ("average_all", "average-all", partial(FedAU, cutoff=1), "`strategy=average_all`"),
    ("average_participating", "average-participating", partial(FedAvg, weighting="uniform"),
     "`strategy=average_participating`"),
    ("known_prob", "known probabilities", partial(KnownProbability, probability=PROBABILITIES),
     "`strategy=known_probability`"),
    ("fedvarp", "FedVARP", FedVARP, "`strategy=fedvarp round.sampling=online`"),
]  # fmt: skip
COMPARISONS = [
    *(row(*each, empty) for each in ALWAYS_EQUAL for empty in (False, True)),
    row("mifa", "MIFA", MIFA, "`strategy=mifa`", False),
    row("mifa", "MIFA", MIFA, "`strategy=mifa`", True, "their server also steps in a round without clients"),
    replace(
        row("mifa", "MIFA", MIFA, "`strategy=mifa`", False),
        method="MIFA, with empty rounds, which their run skips",
        ours=partial(ours, MIFA, WITH_EMPTY_ROUNDS),
    ),
]
