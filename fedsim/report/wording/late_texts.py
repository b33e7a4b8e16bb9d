"""The period of the late metric in words."""

from __future__ import annotations

from collections.abc import Iterable

from fedsim.core.records.costs import limited_costs
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.late import TIME, LatePeriod, late_period, share_text
from fedsim.runs.grouping.cases import LATE_SHARE


def end_of_run(share: float) -> str:
    """Return the period for a verdict, such as ``over the last fifth of the run``."""
    return f"over the last {share_text(share)} of the run"


def end_of_budget(comparisons: Iterable[Comparison]) -> str:
    """Return :func:`period_words` for the runs of some cases of one report."""
    comparisons = list(comparisons)
    runs = [run for each in comparisons for runs in each.groups.values() for run in runs]
    return period_words(late_period(runs, comparisons[0].target.late_share))


def period_words(period: LatePeriod) -> str:
    """Return the period for a caption, such as ``over the last fifth of the rounds`` or ``over the last 50 rounds``."""
    if period.rounds and period.rounds > 1 and period.share != LATE_SHARE:
        return f"over the last {period.rounds} rounds"
    return f"over the last {share_text(period.share)} of {_budget_words(period)}"


def _budget_words(period: LatePeriod) -> str:
    if period.budget is None:
        return "each run's budget"
    if period.budget == TIME:
        return "simulated time" if period.is_simulated else "each run's time"
    ranked = limited_costs()[period.budget].ranked
    return f"the {ranked.word if ranked else period.budget}"
