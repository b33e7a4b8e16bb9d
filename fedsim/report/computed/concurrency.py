"""How many clients the methods of a report were allowed to train at once, and how much their clients have worked."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from fedsim.core.concurrency import ALLOWANCE, Allowance
from fedsim.core.errors import FedsimError
from fedsim.core.name_lists import shortened
from fedsim.core.warning_kinds import Warned
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Groups, Interval, over_seeds, without_references
from fedsim.runs.grouping.labels import strategy_name
from fedsim.runs.reference import is_reference

__all__: list[str] = []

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


def concurrency_warnings(groups: Groups, are_methods: bool = True) -> list[str]:
    """Return a line for each size of federation in which groups may train different numbers of clients at once.

    Unless the groups ``are_methods``, as in a study, a sweep that tries the same numbers for each strategy is fair.
    """
    by_size: dict[str, dict[str, Allowance]] = {}
    for label, runs in without_references(groups).items():
        if found := [each for run in runs if (each := _allowance(run))]:
            by_size.setdefault(str(runs[0].setting("clients")), {})[label] = max(found)
    lines = []
    for allowed in by_size.values():
        tried: dict[str, set[int]] = {}
        for label, each in allowed.items():
            tried.setdefault(strategy_name(groups[label][0]), set()).add(each.clients)
        if are_methods or len(set(map(frozenset, tried.values()))) > 1:
            lines += unequal_concurrency(allowed)
    return lines


def unequal_concurrency(allowed: Mapping[str, Allowance]) -> list[str]:
    """Return a line if methods, given by label, may train different numbers of clients."""
    numbers: dict[int, list[str]] = {}
    remedies: dict[str, list[str]] = {}
    most = max((each.clients for each in allowed.values()), default=0)
    for label, each in allowed.items():
        numbers.setdefault(each.clients, []).append(label)
        if each.setting and each.clients < most:
            remedies.setdefault(f"{each.setting}={each.value_for(most)}", []).append(label)
    if not remedies:
        return []
    counts = "; ".join(f"{_listed(numbers[count])}: {count}" for count in sorted(numbers, reverse=True))
    remedy = ", and ".join(f"{override} for {_listed(labels)}" for override, labels in remedies.items())
    topic = "methods are allowed to train different numbers of clients at once"
    line = f"{topic} ({counts}); for equal concurrency, set {remedy}"
    return [Warned(line, topic, f"{counts}; set {remedy}", -min(numbers) / most)]


def _listed(labels: list[str]) -> str:
    return shortened([f'"{each}"' if "," in each else each for each in labels], 4)


def _allowance(run: Run) -> Allowance | None:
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
