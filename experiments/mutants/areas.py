"""The code whose faults would give a wrong number silently."""

from __future__ import annotations

import os
from pathlib import Path

AREAS = {
    "tuning": {
        "fedsim/studies/reuse": "longer",
        "fedsim/studies/running": "search stages tuning",
        "fedsim/report": "choosing",
        "fedsim/report/computed": "choice",
    },
    "statistics": {
        "fedsim/runs/grouping": "folds paired planned ranking",
        "fedsim/report/computed": "claims comparison measures run_metrics site_statistics summaries targets varied",
        "fedsim/report/wording": "verdict",
    },
    "shared data": {
        "fedsim/data": "hashing",
        "fedsim/data/splitting": "folds holding_out",
        "fedsim/studies/planning": "splits",
        "fedsim/sweeps/one_run": "shared_data",
    },
    "provenance": {
        "fedsim/core/user_code": "snapshot",
        "fedsim/runs/provenance": "changes identity ingredients named_files places record stored_files",
        "fedsim/runs/provenance/code": (
            "digest fixed_values hashes imported_files module_values plain_values script_values strategy_files"
        ),
        "fedsim/studies/reuse": "run_cache",
        "fedsim/sweeps/one_run": "inputs outdated",
    },
    "privacy": {
        "fedsim/communication": "example_privacy privacy renyi",
        "fedsim/runs": "guarantee",
        "fedsim/runs/preparation": "example_privacy noise_level privacy private_plan",
        "fedsim/runs/provenance": "initial_privacy",
        "fedsim/simulation/accounts": "example_account privacy_accounts",
    },
    "tasks": {
        "fedsim/simulation/state": "live_tasks waiting",
        "fedsim/simulation/tasks": "lifecycle starting",
    },
    "methods": {
        "fedsim/local_rules": "sam",
        "fedsim/strategy": "synchronous",
        "strategies": "afa dfedavg fedadmm fedau fedavg fedcompass scaffold_m",
    },
}


def _files_of(area: str) -> list[str]:
    return [f"{folder}/{name}.py" for folder, names in AREAS[area].items() for name in names.split()]


def files_by_area(paths: list[str]) -> dict[str, list[str]]:
    """Return the Python files in ``paths`` as one area; without paths, those of ``AREAS``."""
    if not paths:
        return {area: _files_of(area) for area in AREAS}
    return {"given paths": sorted({file for path in paths for file in _source_files(path)})}


def _source_files(given: str) -> list[str]:
    path = Path(os.path.relpath(given))
    files = [str(each) for each in (path, *path.rglob("*")) if each.suffix == ".py" and each.is_file()]
    if not files or not any(map(path.is_relative_to, ("fedsim", "strategies"))):
        raise SystemExit(f"{given}: must be a Python file or a package in fedsim/ or strategies/")
    return files
