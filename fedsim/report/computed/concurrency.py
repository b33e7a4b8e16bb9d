"""How many clients the methods of a report were allowed to train at once, and how much their clients have worked."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from fedsim.core.errors import FedsimError
from fedsim.core.records.concurrency import ALLOWANCE, Allowance
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Interval, over_seeds
from fedsim.runs.reference import is_reference

WORK_FIELDS = ("mean_concurrency", "total_train_seconds")


class _Work(NamedTuple):
    """The mean and the largest number of clients that download, train or upload, and the seconds of all training."""

    mean: float
    peak: int
    seconds: float


_MEASURED: WeakKeyDictionary[Run, _Work | None] = WeakKeyDictionary()
"""Only the results are kept, because the events of all runs may not fit into memory."""


def work_of(runs: Sequence[Run]) -> dict[str, Interval]:
    """Return the means over the seeds of a group, by the names in ``WORK_FIELDS``."""
    found = [each for run in runs if not is_reference(run) and (each := _work(run))]
    means = over_seeds([each.mean for each in found]), over_seeds([each.seconds for each in found])
    return dict(zip(WORK_FIELDS, means, strict=True))


def allowance_of(run: Run) -> Allowance | None:
    """Return how many clients a run was allowed to train at once; None if that is unknown."""
    match run.manifest.get(ALLOWANCE, "not recorded"):  # the file of another person may contain anything
        case {"clients": int(clients), "setting": str(setting), "factor": int(factor) | float(factor)} if factor >= 1:
            return Allowance(clients, setting, factor)
        case None if work := _work(run):
            # A peak only shows that at least so many were allowed. Without a setting, it never counts as too few.
            return Allowance(work.peak, "cohort" if work.peak == run.setting("cohort") else "")
    return None


def _work(run: Run) -> _Work | None:
    if run not in _MEASURED:
        try:
            _MEASURED[run] = _measure(run)
        except (FedsimError, LookupError, TypeError, ValueError, ZeroDivisionError):  # early releases lack columns
            _MEASURED[run] = None
    return _MEASURED[run]


def _measure(run: Run) -> _Work:
    events = run._table("events")
    starts, down, train, up = events[["dispatched", "down_seconds", "train_seconds", "up_seconds"]].to_numpy(float).T
    busy = down + train + up
    # Despite rounding, a task must end before the one that replaces it starts.
    ends = np.sort((starts + busy) * (1 - 1e-12))
    at_work = np.arange(1, len(starts) + 1) - np.searchsorted(ends, np.sort(starts), side="right")
    return _Work(float(busy.sum()) / run.totals["time"], int(at_work.max(initial=0)), float(train.sum()))
