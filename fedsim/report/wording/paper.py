"""The tables that a paper prints: of one comparison, or of methods by scenarios. The best methods are marked."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence

from fedsim.plots.names import shown_label
from fedsim.plots.panels import all_methods
from fedsim.report.computed.measures import COSTS, OWN, WORDS
from fedsim.report.computed.outcome import Outcome, capitalized
from fedsim.report.wording.gaps import open_rivals
from fedsim.report.wording.late_texts import end_of_budget
from fedsim.report.wording.overview import (
    LARGER_GAP,
    MISSES,
    bounds_legend,
    cost_text,
    has_weaker_larger_gap,
    pair_text,
    wins_text,
)
from fedsim.report.wording.sentences import named_or_counted
from fedsim.report.wording.tables import Cell, PaperTable, TextTable
from fedsim.runs.grouping.cases import label_in
from fedsim.runs.grouping.folds import seed_count
from fedsim.runs.grouping.groups import without_references
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import NONE, decimals_for, interval_decimals, number_text, rounded
from fedsim.runs.guarantee import Guarantee

NARROW_LABEL = 10
"""A longer label would widen the columns below it."""


BOLD_KEY, _UNDERLINED = "Bold: the best", "Underlined:"


_OUTSIDERS = "references and diverged or unfinished runs"

_SIGNS = {"best": "*", "tied": "†", "": ""}


def paper_tables(outcomes: Sequence[Outcome], stacked: bool = False) -> list[PaperTable]:
    """Return one table for a single comparison. Cases get a table for the metric, and one for the cost to a target.

    Scenarios stand above the values of a varied setting. For formats with one row of headings, they are ``stacked``.
    """
    if not outcomes[0].case.label:
        return [_single(outcomes[0])] if outcomes[0].measure else []
    tables = []
    if measured := [each for each in outcomes if "late" in each.rankings]:
        caption = f"{_metric_sentence(measured)} {_marks_sentence(measured, 'late')}"
        tables.append(_by_cases(outcomes, "late", caption, _metric_cell, stacked))
    for cost in COSTS:
        if any(each.measure == cost for each in outcomes):
            measured = [each for each in outcomes if cost in each.rankings]
            caption = f"{_cost_sentence(measured, cost)} {_marks_sentence(measured, cost)}"
            tables.append(_by_cases(outcomes, cost, caption, _cost_cell, stacked))
    return tables


def deciding_table(outcomes: Sequence[Outcome]) -> PaperTable:
    """Return the methods by cases, where each case has the measure that decides its verdict."""

    def cell(outcome: Outcome, _: str, label: str) -> Cell:
        if outcome.measure in COSTS:
            return _cost_cell(outcome, outcome.measure, label)
        return _metric_cell(outcome, "late", label)

    sentences = []
    for measure in dict.fromkeys(each.measure for each in outcomes if each.measure):
        own = [each for each in outcomes if each.measure == measure]
        text = _cost_sentence(own, measure) if measure in COSTS else _metric_sentence(own)
        sentences.append(f"{'; '.join(each.case.shown_label for each in own)}: {text}")
    caption = " ".join([*sentences, _marks_sentence([each for each in outcomes if each.measure], None)])
    return _by_cases(outcomes, "late", caption, cell, stacked=True)


def as_text_table(table: PaperTable) -> TextTable:
    """Return a table for formats without bold type, in which a star and a dagger mark the same cells."""
    rows = [
        [label_in(first.text, section), *(_SIGNS[cell.mark] + cell.text for cell in others)]
        for section, rows in table.sections.items()
        for first, *others in rows
    ]
    first, *others = (f"{name} {table.above.get(at, '')}".rstrip() for at, name in enumerate(table.columns))
    heading = table.caption.replace(BOLD_KEY, "A star marks the best").replace(_UNDERLINED, "Dagger (†):")
    heading = heading.strip()
    if table.setting:
        heading = f"Columns: {table.setting}. {heading}"
    return TextTable(heading, [first.lower(), *others], rows)


def _single(outcome: Outcome) -> PaperTable:
    measure, groups, baseline = str(outcome.measure), outcome.comparison.groups, outcome.baseline
    ranking = outcome.rankings[measure]
    labels = [*ranking.order, *(label for label in groups if label not in ranking.order)]
    columns, sentences = {"Method": [Cell(shown_label(label, groups[label])) for label in labels]}, []
    above = {}
    if measure in COSTS:
        columns[cost_name(measure)] = [_cost_cell(outcome, measure, label) for label in labels]
        sentences.append(_cost_sentence([outcome], measure))
        if ranking.relative and baseline is not None and len(ranking.order) > 1:
            name = "Speed-up" if measure in ("time", "rounds") else "Saving"
            rival = shown_label(baseline, groups[baseline])
            # One heading for both columns: with the name in each, the table would not fit the page.
            versus = f"vs. {rival}" if len(rival) <= NARROW_LABEL else "vs. baseline"
            above = dict.fromkeys((len(columns), len(columns) + 1), versus)
            columns[name] = [_gain_cell(ranking, label, baseline) for label in labels]
            columns["Wins"] = [_wins_cell(ranking, label, baseline) for label in labels]
            sentences.append(
                f"{name}: the ratio of {rival} to the method, with its 95 % "
                "confidence interval. Wins: the number of seeds with which the method is ahead."
            )
            sentences += bounds_legend(cell.text for cell in columns[name])
    if "late" in outcome.rankings:
        name = outcome.with_unit(outcome.capital(outcome.short_name))
        columns[name] = [_metric_cell(outcome, "late", label) for label in labels]
        sentences.append(_metric_sentence([outcome]))
    if guarantees := outcome.comparison.guarantees:
        columns["ε"] = [_epsilon_cell(guarantees.get(label)) for label in labels]
        sentences += _privacy_sentences(guarantees.values())
    metric = outcome.rankings.get(outcome.metric_key) if measure in COSTS else None
    caption = " ".join([*sentences, _marks_sentence([outcome], measure, metric)])
    rows = list(zip(*columns.values(), strict=True))
    return PaperTable("methods", caption, list(columns), {"": rows}, above=above)


def _by_cases(
    outcomes: Sequence[Outcome], measure: str, caption: str, cell: Callable[[Outcome, str, str], Cell], stacked: bool
) -> PaperTable:
    """Return a column for each case; ``stacked``, a column for each value and a section for each scenario."""
    methods = all_methods([each.case for each in outcomes])
    if measure in COSTS:
        methods = without_references(methods)
    at = {}
    for each in outcomes:
        upper, lower = each.headings
        at[(upper, ("", lower)) if stacked else ("", (upper, lower))] = each
    measured = {place: each for place, each in at.items() if measure in each.rankings}
    columns = list(dict.fromkeys(column for _, column in at))
    sections: dict[str, list[Sequence[Cell]]] = {}
    for section in dict.fromkeys(section for section, _ in at):
        row = [measured.get((section, name)) for name in columns]
        rows = sections[section] = []
        for label, runs in methods.items():
            cells = (cell(each, measure, label) if each else Cell(NONE) for each in row)
            rows.append([Cell(shown_label(label, runs)), *cells])
    name = WORDS[measure].word if measure in COSTS else "metric"
    above, values = zip(*columns, strict=True)
    setting = outcomes[0].case.setting_name
    return PaperTable(name, caption, ["Method", *values], sections, setting, dict(enumerate(above, 1)))


def with_cases(outcomes: Sequence[Outcome], text_of: Callable[[Outcome], str]) -> str:
    """Return the text that all outcomes have, or each with its cases, as in ``0.8 (IID) or 0.7 (Skewed)``."""
    places: dict[str, dict[str, None]] = {}
    for each in outcomes:
        case = each.case
        holds_in_scenario = len({text_of(other) for other in outcomes if other.case.scenario == case.scenario}) == 1
        places.setdefault(text_of(each), {})[case.scenario if holds_in_scenario else case.shown_label] = None
    if len(places) == 1:
        return next(iter(places))
    return " or ".join(f"{text} ({'; '.join(names)})" for text, names in places.items())


def _gain_cell(ranking: Ranking, label: str, baseline: str) -> Cell:
    if label not in ranking.order:
        return Cell(NONE)
    return Cell("1" if label == baseline else pair_text(ranking, baseline, label))


def _wins_cell(ranking: Ranking, label: str, baseline: str) -> Cell:
    if label not in ranking.order or label == baseline:
        return Cell(NONE)
    return Cell(wins_text(ranking.pair(label, baseline)))


def _epsilon_cell(guarantee: Guarantee | None) -> Cell:
    if guarantee is None:
        return Cell(NONE)
    text = number_text(guarantee.epsilon)
    return Cell(f"{text}†" if guarantee.caveat else text)


def _cost_cell(outcome: Outcome, cost: str, label: str) -> Cell:
    ranking = outcome.rankings[cost]
    return Cell(cost_text(ranking, label), ranking.mark(label))


def _metric_cell(outcome: Outcome, _measure: str, label: str) -> Cell:
    """Return a mean with as many digits as the intervals of its column support."""
    ranking, scale = outcome.rankings[outcome.metric_key], 100 if outcome.in_per_cent else 1
    has_diverged = label in outcome.comparison.diverged
    if has_diverged and not outcome.shows(label):
        return Cell("diverged")
    if label not in ranking.samples:
        return Cell(NONE)
    mean, _, high, _ = ranking.estimates[label]
    if ranking.relative:
        text = cost_text(ranking, label)
    elif outcome.in_per_cent or 1e-3 <= abs(mean) < 1e6:
        if outcome.in_per_cent:  # one decimal is usual in papers, but an interval below 0.1 needs two
            decimals = 2 if interval_decimals(ranking.estimates.values(), 1, scale) > 2 else 1
        else:
            decimals = min(decimals_for(mean, 4), interval_decimals(ranking.estimates.values(), default=6))
        text = rounded(scale * mean, f".{decimals}f")
        if not math.isnan(high):
            text += f" ± {scale * (high - mean):.{decimals}f}"
    else:
        text = number_text(mean)
        if not math.isnan(high):
            text += f" ± {high - mean:.2g}"
    if has_diverged:
        text += " (diverged)"
    return Cell(text, ranking.mark(label))


def _seed_counts(outcomes: Sequence[Outcome]) -> list[int]:
    return sorted({seed_count(runs) for each in outcomes for runs in each.comparison.groups.values()})


def seeds_phrase(outcomes: Sequence[Outcome], what: str) -> str:
    """Return the number of seeds after ``what``, as in ``mean of 3 seeds``; or ``one seed``."""
    counts = _seed_counts(outcomes)
    if counts == [1]:
        return "one seed"
    if len(counts) > 1:
        return f"{what} {counts[0]} to {counts[-1]} seeds"
    return f"{what} {counts[0]} seeds"


def _kind(ranking: Ranking) -> str:
    mean = "geometric mean" if ranking.relative else "mean"
    return f"{mean} (95 % confidence interval) over"


def _metric_sentence(outcomes: Sequence[Outcome]) -> str:
    names = with_cases(outcomes, lambda each: each.with_unit(each.metric_name, "in per cent"))
    kinds = {
        _kind(each.rankings[each.metric_key])
        if each.rankings[each.metric_key].relative
        else "mean ± half-width of the 95 % confidence interval over"
        for each in outcomes
    }
    over = seeds_phrase(outcomes, " or ".join(sorted(kinds)))
    return f"{outcomes[0].capital(names)}, {period_text(outcomes)}; {over}."


def period_text(outcomes: Sequence[Outcome]) -> str:
    """Return when the metric is measured."""
    late = f"averaged {end_of_budget(each.comparison for each in outcomes)}"
    own, keys = "at the end of each run, mean over sites", {each.metric_key for each in outcomes}
    return late if OWN not in keys else own if len(keys) == 1 else f"{late} (on own rows: {own})"


def cost_name(cost: str) -> str:
    """Return the heading of a cost's column, with its unit."""
    unit = WORDS[cost].unit.replace("bytes", "MB")
    name = capitalized(WORDS[cost].word)
    if unit:
        name += f" ({unit})"
    return name


def cost_title(outcomes: Sequence[Outcome], cost: str) -> str:
    """Return the name of a cost together with its target."""
    target = outcomes[0].comparison.target
    metrics = {each.goal.rpartition(" ")[0] for each in outcomes}
    shared = f"{metrics.pop()} " if len(metrics) == 1 else ""
    goal = shared + with_cases(outcomes, lambda each: each.goal.removeprefix(shared))
    if target.in_a_row > 1:
        goal += f" in {target.in_a_row} evaluations in a row"
    if target.is_automatic:
        goal += ", a level chosen from the results"
    is_simulated = outcomes[0].rankings[cost].unit == "virtual s"
    name = f"Simulated {cost_name(cost).lower()}" if is_simulated else cost_name(cost)
    return f"{name} to reach {goal}"


def _cost_sentence(outcomes: Sequence[Outcome], cost: str) -> str:
    rankings = [each.rankings[cost] for each in outcomes]
    text = f"{cost_title(outcomes, cost)}; {seeds_phrase(outcomes, _kind(rankings[0]))}."
    if any(each.reached(label) < len(sample) for each in rankings for label, sample in each.samples.items()):
        text += f" {MISSES}."
    return text


def _privacy_sentences(guarantees: Collection[Guarantee]) -> list[str]:
    deltas = " or ".join(sorted({f"{each.delta:g}" for each in guarantees}))
    caveats = sorted({each.caveat for each in guarantees if each.caveat})
    return [f"ε: the largest privacy loss of a run, for δ = {deltas}.", *(f"†: {each}." for each in caveats)]


def _marks_sentence(outcomes: Sequence[Outcome], measure: str | None, metric: Ranking | None = None) -> str:
    """Return the meaning of the marks for a measure; without one, for that of each case.

    ``metric`` is the ranking of a further column, in the table of a single case.
    """
    keys = (measure or str(each.measure) for each in outcomes)
    rankings = [
        each.rankings[key if key in COSTS else each.metric_key] for each, key in zip(outcomes, keys, strict=True)
    ]
    remarks, text = unmarked_rivals(outcomes, rankings), f"{BOLD_KEY} method"
    if any(map(_has_outsiders, rankings)):
        text += f", apart from {_OUTSIDERS}"
    if metric is not None:
        rankings.append(metric)
        own = [each for each in unmarked_rivals(outcomes, [metric]) if each not in remarks]
        if _has_outsiders(metric):
            own.append(f"{_OUTSIDERS} do not compete")
        remarks += [f"in {outcomes[0].short_name}, {each}" for each in own]
    if not any(each.mark(label) for each in rankings for label in each.order):
        return ""
    if _seed_counts(outcomes) == [1]:
        return f"{text}; with one seed, no difference is tested."
    if any(each.tied for each in rankings):
        tests = "t-tests paired by seed at the 5 % level, allowing for multiple comparisons"
        text += f". {_UNDERLINED} next best, and {tie_text(rankings)} ({tests})"
    if any(map(has_weaker_larger_gap, rankings)):
        remarks.append(LARGER_GAP)
    return " ".join([f"{text}.", *(f"{capitalized(each)}." for each in remarks)])


def _has_outsiders(ranking: Ranking) -> bool:
    return any(label in ranking.samples for label in ranking.outsiders)


def tie_text(rankings: Sequence[Ranking]) -> str:
    """Return what holds for the methods that are marked as tied. Misses of the target may prevent a test."""
    untested = {label in each.untested for each in rankings for label in each.tied}
    return " or ".join("not tested" if each else "not significantly worse" for each in sorted(untested))


def unmarked_rivals(outcomes: Sequence[Outcome], rankings: Sequence[Ranking]) -> list[str]:
    """Return texts on the methods that the marks alone would misrepresent, given each case's ranking."""
    found: dict[str, list[str]] = {}
    for outcome, ranking in zip(outcomes, rankings, strict=True):
        untested = [label for label in open_rivals(ranking) if label in ranking.untested and not ranking.mark(label)]
        missing = [label for label in ranking.noisy if not ranking.reached(label)]
        kinds = {"behind, but not significantly": [label for label in ranking.noisy if label not in missing]}
        kinds |= {"target never reached, but not significantly worse": missing, "not tested": untested}
        kinds["diverged"] = [label for label in ranking.order if label in ranking.diverged]
        for words, labels in (*kinds.items(), *(("identical with every seed", each) for each in ranking.identical)):
            if labels:
                text = named_or_counted([shown_label(label, outcome.comparison.groups[label]) for label in labels])
                if len(outcomes) > 1:
                    text += f" ({outcome.case.shown_label})"
                found.setdefault(words, []).append(text)
    return [f"{words}: {'; '.join(texts)}" for words, texts in found.items()]
