"""Four nodes sleep in their steps: calibrate, tune and predict the times to a target, and only then deploy."""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pandas as pd

import fedsim
from experiments.prediction.commands import MEASURED, REAL, Deploy, calibrate, deploy_once, fedsim_command
from experiments.prediction.measures import mean_parts, time_of
from fedsim.core.disk.files import write
from fedsim.tables.run_list import RunList

PROJECT = Path(__file__).resolve().parent / "project"
"""The model and the study, which are copied into the folder of the runs."""

STUDY, STEADY = Path("study"), Path("steady")
"""The folders of the tuned study, and of its final runs without jitter."""

PREDICTIONS, TIMES = Path("predictions.csv"), Path("times.csv")
"""The predicted and the real time of each method, seed and target."""

DEPLOYMENTS = Path("deployments.csv")
"""The clock of each deployment and of its prediction."""

KEYS = ["method", "seed", "target"]

WORKLOAD = (
    "model=sleeping problem.validation=0.2 partition=equal_dirichlet partition.alpha=1 clients=4 cohort=4 "
    "local.batch_size=200 local.steps=4 eval_seconds=0.5 rounds=null"
)
"""The settings of the run that is calibrated on. Its experiment file passes them on to the study."""


class Plan(NamedTuple):
    calibration: str = "time_limit=180"
    """The budget of the run that is calibrated on."""
    overrides: Sequence[str] = ()
    """Of the study."""


TRIAL = Plan("time_limit=30", ("time_limit=15", "seed=[0,1]", "target=0.3", "tuning.seeds=[100]"))


def run(plan: Plan, deploy: Deploy) -> None:
    """Do all that is missing in the current folder. No finished deployment and no written prediction is repeated."""
    shutil.copytree(PROJECT, ".", dirs_exist_ok=True)
    # FedBuff keeps all nodes at work.
    deploy_once(deploy, [*WORKLOAD.split(), "strategy=fedbuff", plan.calibration], MEASURED)
    if not PREDICTIONS.exists():
        calibrate()
        _predict(plan)
    methods, seeds, targets = (list(each.unique()) for _, each in pd.read_csv(PREDICTIONS)[KEYS].items())
    study, times, clocks = fedsim.load(STUDY), [], []
    for method, seed in rotating(methods, seeds):
        deploy_once(deploy, [str(STUDY), "--method", method, f"seed={seed}"], REAL / f"{method}-{seed}")
        predicted, real = predicted_and_real(study, method, seed)
        times += [(method, seed, target, _first_at(real, target)["time"]) for target in targets]
        clocks.append({"method": method, "seed": seed, **_clocks(predicted, real, targets[0])})
        pd.DataFrame(times, columns=[*KEYS, "real"]).to_csv(TIMES, index=False, float_format="%.5g")
        pd.DataFrame(clocks).to_csv(DEPLOYMENTS, index=False, float_format="%.5g")


def rotating(methods: Sequence[str], seeds: Sequence[int]) -> Iterator[tuple[str, int]]:
    """Yield the deployments in their order. Each seed begins with the next method, so that a drift affects all."""
    for number, seed in enumerate(seeds):
        for position in range(len(methods)):
            yield methods[(number + position) % len(methods)], seed


def _predict(plan: Plan) -> None:
    fedsim_command("compare", "study.yaml", "--trust", *plan.overrides, f"out={STUDY}")
    fedsim_command("compare", f"{STUDY}/chosen.yaml", "--trust", "compute.jitter=0", f"out={STEADY}")
    table = pd.DataFrame({"predicted": _reported_times(STUDY), "without_jitter": _reported_times(STEADY)})
    table["written"] = datetime.now(UTC).isoformat(timespec="seconds")
    write(PREDICTIONS, [table.to_csv(index_label=KEYS).encode()], wait=True)


def _reported_times(study: Path) -> pd.Series:
    """Return the time by method, seed and target, as the study's report has it; NaN for a miss."""
    rows = pd.read_csv(study / "report_seeds.csv").query("measure == 'time'").set_index(["group", "seed", "target"])
    return rows["value"].mask(rows["missed"])


def predicted_and_real(study: RunList, method: str, seed: int) -> tuple[fedsim.Run, fedsim.Run]:
    """Return a final run of the study, and its deployment."""
    real = fedsim.load(REAL / f"{method}-{seed}")
    (predicted,) = study.filter({"method": method, "seed": seed})
    return predicted, real


def _clocks(predicted: fedsim.Run, real: fedsim.Run, target: float) -> dict[str, float]:
    """Return the numbers that explain why the real time to a target differs from the predicted one."""
    updates = min(predicted.summary["updates"], real.summary["updates"])
    row = {"updates": updates}
    for kind, each in (("predicted", predicted), ("real", real)):
        parts = mean_parts(each)
        row[f"{kind}_updates_to_target"] = _first_at(each, target)["updates"]
        row[f"{kind}_clock"] = time_of(each, updates)
        row[f"{kind}_fixed"] = parts.sum() - parts["steps"]
    return row


def _first_at(run: fedsim.Run, target: float) -> pd.Series:
    """Return the time and the updates of the first evaluation that reaches the target; NaN if there is none."""
    reached = run.metrics[run.metrics["val_accuracy"] >= target]
    return reached[["time", "updates"]].min()
