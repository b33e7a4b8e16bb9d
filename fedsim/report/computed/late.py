"""The *late* metric of a run: its mean over the last part of the run's budget.

A budget of rounds, updates or bytes selects the evaluations by that count, so the speed of the devices changes the mean
only if it changes the models.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import limited_costs
from fedsim.runs import Run
from fedsim.runs.grouping.cases import LATE_SHARE, is_late_share
from fedsim.runs.reference import is_reference

TIME = "time_limit"


class LatePeriod(NamedTuple):
    """The part of some runs that their late means cover."""

    share: float = LATE_SHARE
    budget: str | None = TIME
    """The result of :func:`budget_of`; None if the runs differ in it."""
    is_simulated: bool = True
    """False if a run is a deployment."""
    rounds: int | None = None
    """The number of rounds in the period, if it is a whole number and the same for all runs."""


def check_late_share(value: Any) -> float:
    """Return the setting ``late_share`` as a number. A text such as ``50/300`` is exact where 0.1667 is not."""
    share = value
    if isinstance(value, str):
        with contextlib.suppress(ValueError, ZeroDivisionError, OverflowError):
            share = float(Fraction(value) if "/" in value else value)
    if not is_late_share(share):
        raise ConfigError(
            f"late_share={value}: must be above 0 and at most 1, such as 0.1, or 50/300 for the last 50 of 300 rounds"
        )
    return float(share)


def share_text(share: float) -> str:
    """Return ``fifth``, or a text such as ``10 %``."""
    return "fifth" if share == LATE_SHARE else f"{100 * share:.3g} %"


def budget_of(run: Run) -> str:
    """Return the limit that has ended a run, such as ``rounds``.

    If none has, as after a target or at a pause, it is the limit of which the run has used the largest share, and
    ``time_limit`` for a run without limits.
    """
    costs, stopped = limited_costs(), str(run.summary.get("stopped"))
    if stopped == "app":  # a Flower app ends after its own number of rounds
        stopped = "rounds"
    used = {}
    for key, cost in costs.items():
        if not _has_used(run, cost.column):
            continue
        if key == stopped:
            return key
        limit = run.setting(key)
        if isinstance(limit, int | float) and limit > 0:
            used[key] = run.column(cost.column)[-1] / limit
    return max(used, key=used.__getitem__, default=TIME)


def _has_used(run: Run, column: str) -> bool:
    return run.has_metric("up_bytes" if column == "bytes" else column) and bool(run.column(column)[-1] > 0)


def late_mean(run: Run, column: str, share: float = LATE_SHARE) -> float:
    """Return the mean of a metric over the evaluations in the last ``share`` of what a run has used of its budget."""
    return float(run.column(column)[late_rows(run, column, share)].mean())


def late_rows(run: Run, column: str, share: float) -> NDArray[np.intp]:
    """Return the numbers of the rows that :func:`late_mean` averages."""
    rows = np.flatnonzero(~np.isnan(run.column(column)))
    rows = rows[~run.within_rounds[rows] | (rows == rows[-1])]  # so that each round has the same weight
    budget = budget_of(run)
    used = run.column(limited_costs()[budget].column)
    if budget != TIME:  # with `eval_seconds`, a slow round has several evaluations
        _, firsts = np.unique(used[rows], return_index=True)
        rows = np.append(rows[firsts[:-1]], rows[-1])
    end = used[rows[-1]]
    start = (1 - share) * end * (1 + 1e-9)  # an evaluation at exactly the start is left out, however this is rounded
    return np.compress((used[rows] > start) | (used[rows] == end), rows)


def late_period(runs: Iterable[Run], share: float) -> LatePeriod:
    """Return the period of some runs. References have a budget of their own, and only count if they are alone."""
    runs = list(runs)
    runs = [run for run in runs if not is_reference(run)] or runs
    runs = [run for run in runs if run.evaluated]
    is_simulated = all(run.clock == "virtual" for run in runs)
    budgets = {budget_of(run) for run in runs} or {TIME}
    if len(budgets) > 1:
        return LatePeriod(share, None, is_simulated)
    period = LatePeriod(share, budgets.pop(), is_simulated)
    count, *others = {share * run.column("round")[-1] for run in runs} or {0}
    if period.budget == "rounds" and not others and count and math.isclose(count, round(count), rel_tol=1e-9):
        return period._replace(rounds=round(count))
    return period
