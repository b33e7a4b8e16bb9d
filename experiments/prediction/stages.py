"""The order of the experiment: deploy FedAvg, calibrate, predict, and only then deploy the predicted runs."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import psutil

import fedsim
from experiments.prediction.sleeping import BATCH_SIZE
from fedsim.cli import calibrate
from fedsim.configuration.assemble import Assembly
from fedsim.configuration.compose import compose_run
from fedsim.core.files import write
from fedsim.core.shell import quoted
from fedsim.flower.messages import DeploymentConfig
from fedsim.runs import is_complete

FOLDER = Path(__file__).resolve().parent

METHODS = {
    "fedbuff": ("FedBuff", "strategy=fedbuff strategy.buffer_size=2"),
    "fedcompass": ("FedCompass", "strategy=fedcompass local.steps=null strategy.min_steps=4 strategy.max_steps=20"),
    "fedavg": ("FedAvg, 16 steps, int8", "strategy=fedavg local.steps=16 compression=int8"),
    "fedasync": ("FedAsync", "strategy=fedasync"),
    "scaffold_m": ("SCAFFOLD-M", "strategy=scaffold_m"),
    "adam": ("FedAvg with Adam", "strategy=fedavg optimizer=adam local.lr=0.001"),
    "reference": ("FedAvg", "strategy=fedavg"),
}
"""The label and the settings of each predicted run, by the name of its folders."""

REFERENCE = "reference"


class Plan(NamedTuple):
    rounds: int = 8
    """Of the run that is calibrated on. It has two clients in a round: different pairs of transfers tell the server's
    link from those of the nodes."""
    updates: int = 18
    """Of each predicted run."""
    methods: Sequence[str] = ("fedbuff", "fedcompass", "fedavg")
    workload: str = f"model=sleeping local.batch_size={BATCH_SIZE} local.steps=10"
    clients: int = 3
    repeats: int = 0
    """How often each method is deployed next to a run of FedAvg; 0 deploys it once, without such runs."""

    def deployments(self) -> dict[str, str]:
        """Return the method of each deployment by the name of its folder, in the order in which they run."""
        if not self.repeats:
            return {name: name for name in self.methods}
        order = {}
        for repeat in range(self.repeats):
            # A run of FedAvg stands between two methods, and methods change their places from repeat to repeat.
            methods = [*self.methods[repeat:], *self.methods[:repeat]]
            for position, name in enumerate(methods):
                order[f"{name}-{repeat}"] = name
                if position % 2 == 0:
                    order[f"{REFERENCE}-{repeat}-{position // 2}"] = REFERENCE
        return order


TRIAL = Plan(rounds=3, updates=3, methods=("fedavg",))

COMPUTING = Plan(
    rounds=5, updates=6, methods=("fedbuff", "fedasync", "scaffold_m", "adam"), clients=2, repeats=3,
    workload="model=cnn local.batch_size=10 local.lr=0.01 local.steps=[500,700]",
)  # fmt: skip
COMPUTING_TRIAL = COMPUTING._replace(
    rounds=2, updates=2, methods=("scaffold_m",), repeats=1, workload="model=cnn local.steps=5"
)


def run(out: Path, plan: Plan, deploy: Callable[[DeploymentConfig], None]) -> None:
    """Do all that is missing in the folder ``out``. A finished deployment or a written prediction is never repeated."""

    def deployed(folder: Path, overrides: Sequence[str]) -> None:
        if not is_complete(folder):
            load = psutil.cpu_percent(interval=0.5)
            print(f"deploying {folder.name}; other processes use {load:.0f} % of the processors", flush=True)
            workload = [*plan.workload.split(), "partition=iid", f"clients={plan.clients}"]
            deploy(DeploymentConfig(*_compose([*workload, *overrides], folder)))
            (folder / "load.txt").write_text(str(load))

    budget, deployments = [f"cohort={plan.clients}", "rounds=null", f"updates={plan.updates}"], plan.deployments()
    measured, predictions = out / "measured", out / "predictions.json"
    deployed(measured, ["strategy=fedavg", "cohort=2", f"rounds={plan.rounds}"])
    if not predictions.exists():
        if (out / "real").exists():
            raise fedsim.ConfigError(f"{out / 'real'}: was run before there were predictions; remove it")
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            calibrate.main(str(measured))
        (out / "calibration.txt").write_text(printed.getvalue())
        print(printed.getvalue(), flush=True)
        # The mean times, because one draw of the jitter would only add an error of its own.
        devices = [f"experiment={quoted(measured / 'calibration' / calibrate.EXPERIMENT)}", "compute.jitter=0"]
        seconds = {}
        for name in dict.fromkeys(deployments.values()):
            settings = _compose([*devices, *budget, *METHODS[name][1].split()], out / "predicted" / name)
            seconds[name] = time_of(Assembly(*settings).run(), plan.updates)
        content = {"written": datetime.now(UTC).isoformat(), "updates": plan.updates, "seconds": seconds}
        write(predictions, [json.dumps(content, indent=2).encode()], wait=True)
    print(f"{predictions}: {predictions.read_text()}", flush=True)
    for folder, name in deployments.items():
        deployed(out / "real" / folder, [*budget, *METHODS[name][1].split()])


def _compose(overrides: Sequence[str], out: Path) -> tuple[dict, dict[str, str]]:
    # Evaluations would use the cores of the nodes.
    config, choices = compose_run([*overrides, "eval_every=0", "overwrite=true"], FOLDER)
    return config | {"out": str(out)}, choices


def time_of(run: fedsim.Run, updates: int) -> float:
    """Return when a run had received so many updates (s)."""
    return float(run.events["arrived"].dropna().sort_values().iloc[updates - 1])
