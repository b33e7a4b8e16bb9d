"""The tests between the values of a study's varied setting, as sentences and tables."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from itertools import groupby

from fedsim.plots.names import shown_label
from fedsim.report.computed.measures import COSTS, OWN, WORDS
from fedsim.report.computed.outcome import capitalized
from fedsim.report.computed.varied import Ablation
from fedsim.report.wording.late_texts import end_of_budget
from fedsim.report.wording.overview import (
    bounds_legend,
    goal_text,
    metric_words,
    p_text,
    pair_text,
    wins_text,
)
from fedsim.report.wording.paper import with_cases
from fedsim.report.wording.sentences import named, named_few
from fedsim.report.wording.tables import Cell, PaperTable
from fedsim.runs.grouping.rounding import NONE


def ablation_verdict(found: Sequence[Ablation]) -> list[str]:
    """Return a sentence for each scenario and measure: for which methods the values differ significantly."""
    sentences = []
    for (scenario, _), of_measure in groupby(found, lambda each: (each.outcome.case.scenario, each.measure)):
        clauses, level, untested = list[str](), list[str](), list[str]()
        for each in (own := list(of_measure)):
            ranking = each.ranking
            beaten = {
                value: [other for other in ranking.order if ranking.beats(value, other)] for value in ranking.order
            }
            if winner := next((value for value in beaten if beaten[value]), None):
                winner, losers = each.value_name(winner), named_few(list(map(each.value_name, beaten[winner])))
                clauses.append(f"for {named(each.method)}, {named(winner)} is significantly better than {losers}")
            else:
                (level if ranking.is_tested else untested).append(each.method)
        if level:
            clauses.append(f"for {named_few(level)}, no two values differ significantly")
        if untested:
            clauses.append(f"for {named_few(untested)}, too few seeds have a result for a test")
        subject = f"Effect of {own[0].outcome.case.setting_name} on the {_title(own[0])}"
        if scenario:
            subject += f" ({scenario})"
        sentences.append(f"{subject}: {'; '.join(clauses)}.")
    return sentences


def ablation_tables(found: Sequence[Ablation]) -> list[PaperTable]:
    """Return a table for each measure, which compares each value with the best value of the same method."""
    tables = []
    for name in dict.fromkeys(map(_table_name, found)):
        own = [each for each in found if _table_name(each) == name]
        sections: dict[str, list[Sequence[Cell]]] = {}
        for each in own:
            sections.setdefault(each.outcome.case.scenario, []).extend(_rows(each))
        setting, titles = own[0].outcome.case.setting_name, _titles(own)
        kind = " or ".join(dict.fromkeys(map(_kind, own)))
        family = "one method in one scenario" if any(sections) else "one method"
        caption = (
            f"Effect of {setting} on the {titles}. Each value is compared with the best value of the same method: "
            f"{kind} (95 % confidence interval), and the number of seeds with which the value is ahead. The p-values "
            f"are from t-tests paired by seed, and allow for multiple comparisons between the values of {family}."
        )
        if any(each.bound for one in own for each in one.ranking.estimates.values()):
            bounds = bounds_legend(row[2].text for rows in sections.values() for row in rows)
            caption = " ".join(
                [caption, "Runs that miss the target count with their whole budget, which gives a bound.", *bounds]
            )
        columns, above = ["Method", setting, capitalized(kind), "Wins", "p"], dict.fromkeys((2, 3, 4), "against best")
        tables.append(PaperTable(name, caption, columns, sections, above=above, keys=2))
    return tables


def _title(ablation: Ablation) -> str:
    """Return the measure in words."""
    outcome, measure = ablation.outcome, ablation.measure
    if measure in COSTS:
        return f"{WORDS[measure].word} to {goal_text(outcome.comparison.target, outcome.in_per_cent)}"
    if measure == OWN:
        return outcome.metric_name
    return f"mean {metric_words(outcome.comparison)} {end_of_budget([outcome.comparison])}"


def _titles(found: Sequence[Ablation]) -> str:
    """Return the measures of one table, with their scenarios if they differ."""
    titles = {each.outcome.case.label: _title(each) for each in found}
    return with_cases([each.outcome for each in found], lambda outcome: titles[outcome.case.label])


def _table_name(ablation: Ablation) -> str:
    return f"vary-{WORDS[ablation.measure].word if ablation.measure in COSTS else 'metric'}"


def _kind(ablation: Ablation) -> str:
    ranking = ablation.ranking
    if ranking.relative:
        return "ratio"
    unit = "points" if _in_points(ablation) else ranking.unit.replace("bytes", "MB")
    return f"difference in {unit}" if unit else "difference"


def _in_points(ablation: Ablation) -> bool:
    return ablation.measure not in COSTS and ablation.outcome.in_per_cent


def _rows(ablation: Ablation) -> Iterator[list[Cell]]:
    ranking, method = ablation.ranking, ablation.method
    for value in ranking.samples:
        pair = ranking.pair(value, ranking.order[0])
        if value in ranking.outsiders:
            texts = ["left out", NONE, NONE]
        elif value == ranking.order[0]:
            texts = ["best" if ranking.first else "never reached", NONE, NONE]
        else:
            text = pair_text(ranking, value, ranking.order[0], _in_points(ablation))
            texts = [text, wins_text(pair), NONE if math.isnan(pair.effect) else p_text(pair.p)]
        name = shown_label(method, ablation.outcome.comparison.groups[method])
        yield list(map(Cell, (name, ablation.value_name(value), *texts)))
