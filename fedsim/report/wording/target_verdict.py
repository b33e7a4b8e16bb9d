"""The sentences of a verdict on its targets: which are missed, who leads at the others, and whether a lead is luck."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from fedsim.report.computed.measures import COSTS, STEADY, WORDS, can_decide, cost_ranking, steadier_leader
from fedsim.report.computed.outcome import Outcome, capitalized
from fedsim.report.wording.gaps import mean_text
from fedsim.report.wording.overview import goal_text, level_text
from fedsim.report.wording.sentences import in_cases, named, named_or_counted
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.ranking import Ranking


def missed_target(outcomes: Sequence[Outcome], percent: bool = True) -> str:
    """Return a sentence if no method reaches the first target of some cases, or every initial model does."""
    found: dict[str, list[Case]] = defaultdict(list)
    for each in outcomes:
        if _has_target(each) and not can_decide(time := each.rankings["time"]):
            goal = goal_text(each.comparison.target, percent and each.in_per_cent)
            found[_unreached(time, goal)].append(each.case)
    return f"{capitalized(_clauses(found, len(outcomes)))}." if found else ""


def other_targets(outcomes: Sequence[Outcome], percent: bool = True) -> str:
    """Return a sentence on the leader at each target that has not decided the ranking; empty without one."""
    found: dict[str, list[Case]] = defaultdict(list)
    costs: dict[str, None] = {}
    for each in filter(_has_target, outcomes):
        cost, targets = each.measure if each.measure in COSTS else "time", each.comparison.targets
        if each.measure in COSTS or not can_decide(each.rankings["time"]):
            targets = targets[1:]
        for target in targets:
            level = level_text(target, percent and each.in_per_cent)
            found[_result_at(level, cost_ranking(each.comparison, target, cost))].append(each.case)
            costs[WORDS[cost].word] = None
    return f"In {' or '.join(costs)} to target, {_clauses(found, len(outcomes))}." if found else ""


def lucky_lead(outcomes: Sequence[Outcome]) -> str:
    """Return a sentence if a leader owes its place to evaluations after which it loses the target again."""
    found: dict[str, list[Case]] = defaultdict(list)
    for case, comparison, rankings, measure in outcomes:
        if measure in COSTS and (rival := steadier_leader(comparison, rankings[measure], measure)):
            side = "below" if comparison.target.larger_is_better else "above"
            text = f"{named(rankings[measure].order[0])} falls back {side} the target"
            found[f"{text}, and {named(rival)} would lead with in_a_row={STEADY}"].append(case)
    return f"However, {_clauses(found, len(outcomes))}." if found else ""


def _has_target(outcome: Outcome) -> bool:
    ranking, target = outcome.rankings.get("time"), outcome.comparison.target
    return bool(ranking and ranking.order) and target.level is not None and not target.is_automatic


def _result_at(level: str, ranking: Ranking) -> str:
    if not can_decide(ranking):
        return _unreached(ranking, level)
    best = ranking.order[0]
    if len(ranking.order) == 1:
        return f"{named(best)} needs {mean_text(ranking, best, percent=False)} for {level}"
    if len(ranking.first) == 1:
        return f"{named(best)} wins significantly at {level}"
    if ranking.best[1:]:
        return f"{named_or_counted(ranking.best)} have the same mean at {level}"
    return f"{named(best)} is ahead at {level} without a significant win"


def _unreached(ranking: Ranking, goal: str) -> str:
    return f"the initial model already reaches {goal}" if ranking.first else f"no method reaches {goal}"


def _clauses(found: dict[str, list[Case]], cases: int) -> str:
    """Return all texts, each followed by its cases if the report has several."""
    if cases == 1:
        return "; ".join(found)
    return "; ".join(f"{text} {in_cases(own, cases)}" for text, own in found.items())
