"""Keeps the numbers of the study's runs as CSV files, and reads them as runs again."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
import pyarrow as pa

import fedsim
from fedsim.report.computed.late import late_mean
from fedsim.runs import Run
from fedsim.studies.definition.file import read_study

LABELS = {each.settings["strategy"]: each.label for each in read_study({"base": "cifar10_tuned"}, {}).methods}
"""The label of each strategy, in the order of the study."""

COLUMNS = ["round", "time", "updates", "samples", "up_bytes", "down_bytes", "accuracy", "val_accuracy"]


def store(study: Path, folder: Path) -> None:
    """Replace the stored numbers by those of the study's complete runs. The study may still run.

    Raises:
        ConfigError: If it has no complete run, or other methods than ``cifar10_tuned``.
    """
    trials, finals = _complete(study / "tuning"), _complete(study / "final")
    if not trials and not finals:
        raise fedsim.ConfigError(f"{study}: has no complete run; name the folder of a study")
    curves = {f"{run.settings['strategy']}_seed{run.seed}.csv": run for run in finals}
    if len(curves) < len(finals) or any(run.settings["strategy"] not in LABELS for run in trials + finals):
        raise fedsim.ConfigError(f"{study}: has other runs than those of cifar10_tuned; read its own report.md")
    if trials:  # a study with chosen values has none
        scores = pd.DataFrame(map(_trial, trials)).sort_values(["method", "lr"])
        scores.to_csv(folder / "tuning.csv", index=False, float_format="%.4g")
    (folder / "final").mkdir(exist_ok=True)
    for old in folder.glob("final/*.csv"):  # a table must not mix two studies
        old.unlink()
    for name, run in curves.items():
        curve = run.metrics[COLUMNS].assign(lr=run.settings["local.lr"], wall_seconds=_seconds(run))
        curve.to_csv(folder / "final" / name, index=False, float_format="%.6g")


def _trial(run: Run) -> dict[str, object]:
    return {
        "method": LABELS[run.settings["strategy"]],
        "lr": run.settings["local.lr"],
        "late val_accuracy": late_mean(run, "val_accuracy"),
        "wall_seconds": _seconds(run),
    }


def _seconds(run: Run) -> int:
    return round(run.manifest["wall_seconds"])


def _complete(stage: Path) -> list[Run]:
    paths = [summary.parent for summary in sorted(stage.glob("*/summary.json"))]
    return [run for run in map(fedsim.load, paths) if isinstance(run, Run) and run.finished]


def stored_groups(folder: Path) -> dict[str, list[Run]]:
    """Return the stored final runs of each method that has any."""
    groups: dict[str, list[Run]] = {}
    for strategy, label in LABELS.items():
        for path in sorted(folder.glob(f"final/{strategy}_seed*.csv")):
            config = {"strategy": {"name": strategy}, "seed": int(path.stem.rpartition("_seed")[2])}
            results = {"metrics": pa.table(pd.read_csv(path)), "summary": {}, "clients": pa.table({})}
            groups.setdefault(label, []).append(Run(None, config, {}, True, results))
    return groups


def stored_hours(folder: Path) -> float:
    """Return the sum of the wall times of the stored trials and final runs. Each had one core."""
    trials = pd.read_csv(folder / "tuning.csv").wall_seconds.sum()
    return float(trials + sum(pd.read_csv(path).wall_seconds[0] for path in folder.glob("final/*.csv"))) / 3600
