"""Runs with made-up results, for tests of reports and of tuning."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pandas as pd
import pyarrow as pa

from fedsim.runs import Run, load_all, readable
from fedsim.runs.grouping.groups import group

FEDAVG = {"_target_": "fedsim.strategies.fedavg.FedAvg"}
FEDBUFF = {"_target_": "fedsim.strategies.fedbuff.FedBuff", "buffer_size": 3}


def write_run(
    path: Path,
    *,
    seed: int = 0,
    manifest: dict[str, Any] | None = None,
    table: dict[str, Any] | None = None,
    **config: Any,
) -> Path:
    """A run directory made by hand; ``table`` holds the metric columns, and time, bytes where they matter."""
    columns = {"accuracy": [0.1, 0.5, 0.9]} if table is None else table
    rows = len(next(iter(columns.values())))
    steps = list(range(rows))
    base: dict[str, Any] = dict.fromkeys(("version", "round", "updates", "samples"), steps)
    base |= {"time": [10.0 * step for step in steps]}
    base |= {"up_bytes": [1_000_000 * step for step in steps], "down_bytes": [2_000_000 * step for step in steps]}
    (path / "metrics.parquet").mkdir(parents=True)
    whole = {"strategy": FEDAVG, "rounds": 2, **config, "seed": seed, "out": str(path)}
    (path / "config.yaml").write_text(json.dumps(whole))  # JSON is YAML
    versions = {"versions": {"torch": "2.9.0", "fedsim": "0.1"}, "instruction_set": "avx2", "clock": "virtual"}
    (path / "manifest.json").write_text(json.dumps(versions | (manifest or {})))
    pd.DataFrame(base | columns).to_parquet(path / "metrics.parquet" / "part-000000.parquet")
    return path


def made_up_run(
    *,
    seed: int = 0,
    finished: bool = True,
    config: dict[str, Any] | None = None,
    manifest: dict[str, Any] | None = None,
    summary: dict[str, Any] | None = None,
    **columns: Any,
) -> Run:
    """A run in memory. Unless ``columns`` differ, a row follows after each round of 10 s, 1 byte up and 2 down."""
    steps = range(len(next(iter(columns.values()))))
    factors = {"time": 10.0, "round": 1, "updates": 4, "up_bytes": 1, "down_bytes": 2}
    table = pa.table({name: [factor * step for step in steps] for name, factor in factors.items()} | columns)
    results = {"metrics": table, "summary": summary or {}, "clients": pa.table({})}
    settings = {"seed": seed, **(config or {})}
    return Run(None, settings, {"settings": settings, **(manifest or {})}, finished, results)


def groups_of(*directories: Path) -> dict[str, list[Run]]:
    return group(readable(load_all(directories)))
