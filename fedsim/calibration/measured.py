"""Reads from a run how long the parts of its tasks took."""

from __future__ import annotations

import numpy as np
import pandas as pd

from fedsim.core.checks import LONGEST_SECONDS
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.records.costs import GRADIENTS_PER_STEP
from fedsim.devices.step_terms import STEP_TIMES, TERMS
from fedsim.runs import Run

_TIMES = ("dispatched", "started", "computed", "upload_started", "arrived")
_COUNTS = ("client", "steps", "down_bytes", "up_bytes")


def is_dropin(run: Run) -> bool:
    """Return whether a run is one of ``as_strategy`` on real nodes."""
    return run.clock == "wall" and "flower" in run.config


def gradients_per_step(run: Run) -> float | None:
    """Return how many gradients each local step of a run has computed; None if this is unknown."""
    count = run.manifest.get("gradients_per_step")
    if not (type(count) is int and 0 < count < 2**31):
        return None
    counted = run.summary.get(GRADIENTS_PER_STEP) if run.manifest.get("counts_passes") else None
    # A simulation charges the counted passes, so the speeds of its devices must not include them, too.
    return counted if isinstance(counted, float) and count < counted < 2**31 else count


def step_terms(run: Run) -> list[str]:
    """Return what the steps of a run have computed besides gradients. Runs that do not say so count as plain SGD."""
    terms = run.manifest.get("step_terms")
    if not isinstance(terms, list) or is_dropin(run):
        return []
    return [each for each in terms if isinstance(each, str) and each.isidentifier()]  # the run may be a stranger's


def term_seconds(run: Run) -> pd.DataFrame:
    """Return the seconds that terms add to a step of each client, as far as any node has timed them; others are NaN."""
    try:
        times = pd.DataFrame(run.manifest["pool"][STEP_TIMES]).filter(list(TERMS.values())).astype(float)
    except (LookupError, TypeError, ValueError, OverflowError):  # they are missing or damaged
        return pd.DataFrame()
    return times.where((times >= 0) & (times <= LONGEST_SECONDS)).dropna(axis=1, how="all")


def measured_tasks(run: Run) -> pd.DataFrame:
    """Return the columns of ``events`` that calibration needs, in order of dispatch, and these:

    - ``gradients``: the steps in the unit of compute models
    - ``total``: seconds from the dispatch to the arrival, in a simulation without pauses; NaN if there is no arrival
    - ``down_start``, ``up_start``: when the transfers began
    - ``is_timed``: whether the times of the transfers are measured

    Raises:
        ConfigError: if the table is damaged.
    """
    events = run.events
    try:
        tasks = events[[*_TIMES, *_COUNTS]].astype(float).astype(dict.fromkeys(_COUNTS, "int64"))
        spans = {"down": _TIMES[:2], "train": _TIMES[1:3], "up": _TIMES[3:]}
        for part, (begin, end) in spans.items():
            name, between = f"{part}_seconds", tasks[end] - tasks[begin]
            tasks[name] = events[name].astype(float).fillna(between) if name in events else between
        if (tasks < 0).any(axis=None) or np.isinf(tasks).any(axis=None) or tasks["dispatched"].isna().any():
            raise ValueError("it has negative, infinite or missing numbers")
    except (KeyError, TypeError, ValueError) as error:
        raise ConfigError(f"{run.path}: events.parquet is damaged ({error_text(error)})") from None
    worked = tasks["down_seconds"] + tasks["train_seconds"] + tasks["up_seconds"]
    total = tasks["arrived"] - tasks["dispatched"]
    is_real = run.clock == "wall"
    return tasks.assign(
        gradients=tasks["steps"] * (gradients_per_step(run) or 1),
        total=total if is_real else worked.where(total.notna()),
        down_start=(tasks["started"] - tasks["down_seconds"]).fillna(tasks["dispatched"]),
        up_start=tasks["upload_started"],
        # Without measurements, a deployment divides all of a task's time among the three parts.
        is_timed=total - worked > 1e-6 if is_real else True,
    ).sort_values("dispatched", kind="stable", ignore_index=True)
