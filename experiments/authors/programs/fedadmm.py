"""FedADMM: the authors' ``federated_main.py``, with our data, network and cohorts, on the CPU."""

from __future__ import annotations

import importlib
import sys
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
from torch import Tensor

import fedsim
from experiments.authors.comparison import Comparison, Program, Weights
from experiments.authors.shared import (
    flat,
    images,
    importable,
    loaded,
    mlp,
    positions,
    preset,
    problem,
    replayed,
    run_script,
)
from fedsim.strategies.fedadmm import FedADMM

PROGRAM = Program("YonghaiGong/FedADMM", "1efef57")
SIZES = [10, 20, 30, 15, 25]
COHORTS = [[0, 1], [1, 2], [3, 4], [0, 3], [0, 2], [1, 4], [2, 3], [0, 4]]
STEPS, LR, MOMENTUM, RHO, SWITCH_ROUND = 4, 0.05, 0.5, 0.3, 5


def theirs(clone: Path) -> tuple[Weights, Weights]:
    source = clone / "FedADMM" / "src"
    importable(source, ["torchvision", "tensorboardX", "models"])
    network = mlp()
    start = flat(network.state_dict())
    sys.modules["models"].Model1 = lambda args: network
    importlib.import_module("utils").get_dataset = lambda _: (images(sum(SIZES)), images(50, "test"), positions(SIZES))
    arguments = (
        f"--model Model1 --num_users {len(SIZES)} --epochs {len(COHORTS)} --fixed 1 --local_ep {STEPS} --lr {LR} "
        f"--local_bs {max(SIZES)} --momentum {MOMENTUM} --rho {RHO} --target_round {SWITCH_ROUND} --verbose 0"
    )
    with patch.object(np.random, "choice", side_effect=COHORTS), patch.object(Tensor, "cuda", lambda tensor: tensor):
        run_script(source / "federated_main.py", arguments, ["../save"])
    return start, flat(network.state_dict())


def ours(settings: dict[str, Any], start: Weights) -> Weights:
    local = fedsim.LocalSGD(lr=LR, batch_size=None, steps=STEPS, momentum=MOMENTUM)
    strategy = FedADMM(local, rho=RHO, round=fedsim.Round(sampling="online"), **settings)
    system = replayed(np.array([np.isin(range(len(SIZES)), cohort) for cohort in COHORTS]), STEPS)
    task, stop = problem(loaded(mlp(), start), SIZES), fedsim.Stop(rounds=len(COHORTS))
    return flat(fedsim.simulate(strategy, task, system, stop=stop, clients=len(SIZES), eval_every=0).model)


COMPARISONS = [
    Comparison(
        "fedadmm", "FedADMM", PROGRAM, "`strategy=fedadmm`", theirs, partial(ours, {}),
        "fedsim follows the paper. Their update starts at the global model, not at the client's last one, and their "
        "server's rate is 1, then 0.5",
    ),
    Comparison(
        "fedadmm", "FedADMM", PROGRAM, "`strategy=fedadmm_released`", theirs,
        partial(ours, preset("fedadmm_released") | {"switch_round": SWITCH_ROUND}),
    ),
]  # fmt: skip
