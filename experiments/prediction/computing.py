"""Two nodes train a CNN: deploy FedAvg, calibrate, predict the times of other methods, and only then deploy them."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import fedsim
from experiments.prediction.commands import MEASURED, REAL, Deploy, calibrate, deploy_once, fedsim_command
from experiments.prediction.measures import time_of
from fedsim.core.disk.files import write

METHODS = {
    "fedbuff": ("FedBuff", "strategy=fedbuff strategy.buffer_size=2"),
    "fedasync": ("FedAsync", "strategy=fedasync"),
    "scaffold_m": ("SCAFFOLD-M", "strategy=scaffold_m"),
    "adam": ("FedAvg with Adam", "strategy=fedavg optimizer=adam local.lr=0.001"),
    "reference": ("FedAvg", "strategy=fedavg"),
}
"""The label and the settings of each predicted run, by the name of its folders."""

REFERENCE = "reference"
PREDICTED, PREDICTIONS = Path("predicted"), Path("predictions.json")


class Plan(NamedTuple):
    rounds: int = 5
    """Of the run that is calibrated on."""
    updates: int = 6
    """Of each predicted run."""
    methods: Sequence[str] = ("fedbuff", "fedasync", "scaffold_m", "adam")
    workload: str = "model=cnn local.batch_size=10 local.lr=0.01 local.steps=[500,700]"
    repeats: int = 3
    """How often each method is deployed next to a run of FedAvg."""

    def deployments(self) -> dict[str, str]:
        """Return the method of each deployment by the name of its folder, in the order in which they run."""
        order = {}
        for repeat in range(self.repeats):
            # A run of FedAvg stands between two methods, and methods change their places from repeat to repeat.
            methods = [*self.methods[repeat:], *self.methods[:repeat]]
            for position, name in enumerate(methods):
                order[f"{name}-{repeat}"] = name
                if position % 2 == 0:
                    order[f"{REFERENCE}-{repeat}-{position // 2}"] = REFERENCE
        return order


TRIAL = Plan(rounds=2, updates=2, methods=("scaffold_m",), workload="model=cnn local.steps=5", repeats=1)


def run(plan: Plan, deploy: Deploy) -> None:
    """Do all that is missing in the current folder. No finished deployment and no written prediction is repeated."""
    # Evaluations would use the cores of the nodes.
    workload = [*plan.workload.split(), "partition=iid", "clients=2", "cohort=2", "eval_every=0"]
    budget = ["rounds=null", f"updates={plan.updates}"]
    deploy_once(deploy, [*workload, "strategy=fedavg", f"rounds={plan.rounds}"], MEASURED)
    if not PREDICTIONS.exists():
        calibrate()
        _predict(plan, budget)
    for folder, name in plan.deployments().items():
        deploy_once(deploy, [*workload, *budget, *METHODS[name][1].split()], REAL / folder)


def _predict(plan: Plan, budget: list[str]) -> None:
    # The mean times, because one draw of the jitter would only add an error of its own.
    common = [f"experiment={MEASURED}/calibration/experiment.yaml", "compute.jitter=0", "eval_every=0", *budget]
    seconds = {}
    for name in dict.fromkeys(plan.deployments().values()):
        fedsim_command("run", *common, *METHODS[name][1].split(), f"out={PREDICTED / name}", "overwrite=true")
        seconds[name] = time_of(fedsim.load(PREDICTED / name), plan.updates)
    content = {"written": datetime.now(UTC).isoformat(), "updates": plan.updates, "seconds": seconds}
    write(PREDICTIONS, [json.dumps(content, indent=2).encode()], wait=True)
