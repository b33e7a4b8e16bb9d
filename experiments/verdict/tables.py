"""Makes and reads the tables: the validation curve of a run for each method, learning rate and seed of a scenario."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa
import yaml

import fedsim
from fedsim.runs import Run

HERE = Path(__file__).parent
SETTINGS = yaml.safe_load((HERE / "scenarios.yaml").read_text("utf-8"))

Table = Mapping[str, Mapping[float, Mapping[int, Run]]]
"""The runs by method, learning rate and seed."""

_KEYS = ["method", "rate", "seed"]


def make_table(name: str, seeds: int, out: Path) -> pd.DataFrame:
    """Run the grids of a scenario, or continue them in ``out``, and return a row for each evaluation."""
    scenario, frames = SETTINGS["scenarios"][name], []
    for method, own in SETTINGS["methods"].items():
        grid = {"local.lr": scenario["rates"], "seed": range(seeds)}
        for run in fedsim.sweep(SETTINGS["shared"], scenario["settings"], own, grid, out=out / name / method, jobs=1):
            frames.append(_rows_of(run, scenario["metric"]).assign(method=method))
    return pd.concat(frames).sort_values([*_KEYS, "time"], ignore_index=True)


def _rows_of(run: Run, metric: str) -> pd.DataFrame:
    """Return all that the tuning and the ranking read of a run. Its loss and outcomes show whether it has diverged."""
    curve = run.history[list(dict.fromkeys(["time", f"val_{metric}", "val_loss"]))]
    outcomes: dict[str, Any] = {name: run.outcomes.get(name, 0) for name in ("applied", "rejected")}
    return curve.assign(rate=run.setting("local.lr"), seed=run.seed, stopped=run.summary["stopped"], **outcomes)


def write_table(rows: pd.DataFrame, path: Path) -> None:
    """Write a table. Single precision halves the file."""
    metrics = {name: "float32" for name in rows.columns if name.startswith("val_")}
    repeated = [name for name in rows.columns if name != "val_loss"]
    rows.astype(metrics).to_parquet(
        path, compression="zstd", use_dictionary=repeated, use_byte_stream_split=["val_loss"]
    )


def read_table(path: Path, time_limit: float) -> Table:
    """Return the runs of a table, in memory."""
    table: dict[str, dict[float, dict[int, Run]]] = {}
    for _, rows in pd.read_parquet(path).groupby(_KEYS):
        first = rows.iloc[0]
        curve = rows.filter(regex="^(time|val_)").assign(round=0, up_bytes=0, down_bytes=0)
        outcomes = {"applied": int(first.applied), "rejected": int(first.rejected)}
        results = {
            "metrics": pa.table(curve.to_dict("series")),
            "summary": {"stopped": first.stopped, "outcomes": outcomes},
        }
        run = Run(None, {"seed": int(first.seed), "time_limit": time_limit}, {}, in_memory=results)
        table.setdefault(first.method, {}).setdefault(float(first.rate), {})[run.seed] = run
    return table
