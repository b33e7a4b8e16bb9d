"""Tests the values of a study's varied setting against each other, for each method in each scenario."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from fedsim.report.computed.measures import COSTS
from fedsim.report.computed.outcome import Outcome
from fedsim.runs.grouping.ranking import Ranking


class Ablation(NamedTuple):
    """The ranking of the values for one method, by the measure with the key ``measure``."""

    outcome: Outcome
    """The first case of the scenario that has the method."""
    measure: str
    method: str
    ranking: Ranking

    def value_name(self, value: str) -> str:
        """Return a value as tables name it."""
        return replace(self.outcome.case, value=value).value_name


def ablations(outcomes: Sequence[Outcome]) -> list[Ablation]:
    """Return the rankings by the metric, and by each cost that decides a verdict. Without ``vary`` there are none."""
    found: list[Ablation] = []
    for scenario in dict.fromkeys(each.case.scenario for each in outcomes if each.case.setting):
        row = [each for each in outcomes if each.case.scenario == scenario]
        measures = [cost for cost in COSTS if any(each.measure == cost for each in row)]
        for measure in (*measures, *dict.fromkeys(each.metric_key for each in row)):
            found += _of_methods([each for each in row if measure in each.rankings], measure)
    return found


def _of_methods(row: Sequence[Outcome], measure: str) -> Iterator[Ablation]:
    if len({each.goal if measure in COSTS else each.metric_name for each in row}) > 1:
        return
    for method in dict.fromkeys(label for each in row for label in each.rankings[measure].samples):
        own = [each for each in row if method in each.rankings[measure].samples]
        samples = {each.case.value: each.rankings[measure].samples[method] for each in own}
        outsiders = [
            each.case.value
            for each in own
            if (method in each.comparison.diverged and measure not in COSTS)
            or not all(run.finished for run in each.comparison.groups[method])
        ]
        relative = all(each.rankings[measure].relative for each in own)
        ranking = replace(own[0].rankings[measure], samples=samples, relative=relative, outsiders=outsiders)
        # A method without the setting has the same runs in all cases.
        runs = {tuple(run.path or id(run) for run in each.comparison.groups[method]) for each in own}
        if len(runs) > 1 and len(ranking.order) > 1:
            yield Ablation(own[0], measure, method, ranking)
