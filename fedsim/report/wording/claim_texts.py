"""The results of claims as sentences, tables for LaTeX, and CSV."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace

from fedsim.data.summary import counted
from fedsim.plots.style import MEGABYTE
from fedsim.report.computed.claims import ClaimResult, PlannedComparison
from fedsim.report.computed.measures import OWN, WORDS
from fedsim.report.wording.conditions import concurrency_warnings
from fedsim.report.wording.late_texts import period_words
from fedsim.report.wording.opening import Aside
from fedsim.report.wording.overview import bounds_legend, draws_text, goal_text, metric_name, wins_text
from fedsim.report.wording.sentences import QUALIFIERS, named
from fedsim.report.wording.tables import Cell, PaperTable
from fedsim.runs.grouping.cases import AFTER_BASE, CLAIM_COSTS, Case
from fedsim.runs.grouping.paired import ALPHA, Estimate, neutral_value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import NONE, difference_texts, number_text
from fedsim.runs.own_rows import OWN_ROWS


def claim_paragraphs(results: Sequence[ClaimResult]) -> list[list[str]]:
    """Return for each claim its outcome and a line for each comparison, and then a note on the correction."""
    if not results:
        return []
    paragraphs = [[_headline(each), *(_sentence(each, one) for one in each.comparisons)] for each in results]
    return [*paragraphs, [" ".join(dict.fromkeys(map(_correction, results)))]]


def claims_verdict(results: Sequence[ClaimResult]) -> list[str]:
    """Return the outcomes of claims for a verdict. The closest comparison that decides an outcome comes first."""
    if len(results) > 2:
        return [_tally(results), Aside(" ".join(map(_headline, results)))]
    sentences = []
    for result in results:
        measured = [each for each in result.comparisons if not math.isnan(each.judgement.effect.value)]
        closest = sorted(measured or result.comparisons, key=lambda each: each.judgement.effect.value)
        comparisons = sorted(closest, key=lambda each: each.judgement.outcome != result.outcome)
        sentences += [_headline(result), *(Aside(_sentence(result, each)) for each in comparisons)]
    return sentences


def _tally(results: Sequence[ClaimResult]) -> str:
    counts = ", ".join(f"{count} {outcome}" for outcome, count in Counter(each.outcome for each in results).items())
    changed = {name for each in results for name in each.claim.changed}
    if changed == {AFTER_BASE}:
        return f"Claims, not all stated in advance: {counts}."
    return f"Claims in a changed setting: {counts}." if changed else f"Claims: {counts}."


def _against(each: PlannedComparison) -> str:
    text = f"Against {named(each.against)}"
    if each.case:
        text += f" ({each.case})"
    return text


def claim_tables(results: Sequence[ClaimResult], name: str = "claim") -> list[PaperTable]:
    """Return a table for each claim, whose caption begins with the outcome."""
    tables = []
    for number, result in enumerate(results, 1):
        sections: dict[str, list[Sequence[Cell]]] = {}
        notes: dict[str, None] = {}
        for each in result.comparisons:
            judgement, (value, interval) = each.judgement, _numbers(each)
            lead = NONE if math.isnan(judgement.effect.value) else f"{judgement.effect.bound} {value}".lstrip()
            texts = each.against, judgement.outcome, lead, interval or NONE, wins_text(judgement)
            sections.setdefault(each.case, []).append(list(map(Cell, texts)))
            kind, even = ("ratio", 1) if judgement.relative else ("difference", 0)
            notes[f"Effect: the {kind} in {_measure(each)}; above {even}, {result.claim.method} is ahead."] = None
            prefix = f"{each.case}: " if each.case else ""
            notes |= dict.fromkeys(f"{prefix}{line}." for line in limit_lines(result, each))
        bounds = bounds_legend(row[2].text for rows in sections.values() for row in rows)
        wins = f"Wins: the number of seeds with which {result.claim.method} is ahead."
        caption = " ".join([_headline(result), *notes, *bounds, wins, _correction(result)])
        columns = ["Against", "Outcome", "Effect", f"{_level(result.comparisons[0])} interval", "Wins"]
        tables.append(PaperTable(f"{name}-{number}", caption, columns, sections))
    return tables


def _headline(result: ClaimResult) -> str:
    claim = result.claim
    text = f"Claim {result.outcome}"
    if settings := [each for each in claim.changed if each != AFTER_BASE]:
        text += f" in a changed setting ({', '.join(settings)})"
    if AFTER_BASE in claim.changed:
        text += f", but {AFTER_BASE}"
    text += f": {claim.text}"
    if not text.endswith((".", "?", "!")):
        text += "."
    return text


def _correction(result: ClaimResult) -> str:
    tests = round(ALPHA / (1 - result.comparisons[0].judgement.confidence))
    if tests == len(result.comparisons) == 1:
        return "The one planned comparison is paired by seed, and needs no correction."
    if result.outcome != "confirmed":
        return (
            "The intervals of a claim that is not confirmed are paired by seed, and Bonferroni-corrected for the "
            f"{tests} planned comparisons."
        )
    correction = "need no correction"
    if tests > 1:
        correction = f"are Bonferroni-corrected only for {tests} claims"
    return f"A confirmed claim has won all its comparisons, so its intervals, paired by seed, {correction}."


def _sentence(result: ClaimResult, each: PlannedComparison) -> str:
    judgement, method, rival = each.judgement, named(result.claim.method), named(each.against)
    start = f"{_against(each)}: {judgement.outcome}."
    limits = [f"{line}." for line in limit_lines(result, each)]
    if math.isnan(judgement.effect.value):
        return " ".join([start, *limits])
    is_behind = judgement.effect.value < neutral_value(judgement.relative)
    shown, ahead, behind = (_for_the_rival(each), rival, method) if is_behind else (each, method, rival)
    value, interval = _numbers(shown)
    value = QUALIFIERS[shown.judgement.effect.bound] + value
    if each.by in CLAIM_COSTS and judgement.relative:
        multiple = WORDS[each.by].multiple if each.by in WORDS else f"as many {each.by}"
        effect = f"{behind} needs {value} times {multiple} as {ahead} to reach {_goal(each)}"
    else:
        size = f"a factor of {value}" if judgement.relative else value
        effect = f"The lead of {ahead} is {size} in {_measure(each)}"
    details = [f"{_level(each)} confidence interval {interval}"] if interval else []
    details.append(draws_text(judgement) or f"{method} wins {judgement.wins} of {counted(judgement.seeds, 'seed')}")
    return " ".join([start, f"{effect} ({'; '.join(details)}).", *limits])


def _for_the_rival(each: PlannedComparison) -> PlannedComparison:
    """Return a comparison whose effect is the lead of the rival."""
    effect, relative = each.judgement.effect, each.judgement.relative
    value, high, low = (-number if not relative else 1 / number if number else math.inf for number in effect[:3])
    turned = Estimate(value, low, high, ">" if effect.bound == "<" else "<" if effect.bound == ">" else effect.bound)
    return each._replace(judgement=each.judgement._replace(effect=turned))


def limit_lines(result: ClaimResult, each: PlannedComparison) -> list[str]:
    """Return sentences, without a full stop, on what keeps the runs from deciding a comparison."""
    judgement, labels = each.judgement, (result.claim.method, each.against)
    missing = {"": (), "<": labels[:1], ">": labels[1:], "~": labels}[judgement.effect.bound]
    flaws = {**dict.fromkeys(missing, "misses the target with at least one seed"), **each.flaws}
    lines = [f"{named(label)} {flaw}, so it cannot win" for label, flaw in flaws.items()]
    if judgement.both_missed:
        lines.append(f"Left out: {counted(judgement.both_missed, 'seed')} with which both miss the target")
    if math.isnan(judgement.effect.low) and (telling := judgement.seeds - judgement.both_missed):
        lines.append(f"{'One seed gives' if telling == 1 else 'Two seeds with the same gap give'} no interval")
    return [*lines, *each.remarks]


def _level(each: PlannedComparison) -> str:
    missing = 100 * (1 - each.judgement.confidence)
    return f"{100 - float(f'{missing:.2g}'):g} %"


def _goal(each: PlannedComparison) -> str:
    if (target := each.target) is None:
        return "the target"
    return goal_text(target, target.metric.endswith("accuracy") and (target.level or 0) <= 1)


def _measure(each: PlannedComparison) -> str:
    if each.by in CLAIM_COSTS:
        return f"{WORDS[each.by].word if each.by in WORDS else each.by} to {_goal(each)}"
    metric = metric_name(each.target) if each.target else "metric"
    names = {
        "late": f"mean {metric} {period_words(each.period)}",
        "final": f"final {metric}",
        OWN: f"{metric} on {OWN_ROWS}",
    }
    return names[each.by]


def _numbers(each: PlannedComparison) -> tuple[str, str]:
    """Return the lead with its unit, and its interval, which is empty if there is none."""
    (value, low, high, _), relative = each.judgement.effect, each.judgement.relative
    scale, unit = 1.0, WORDS[each.by].unit if each.by in WORDS and not relative else ""
    if unit == "bytes":
        scale, unit = 1 / MEGABYTE, "MB"
    elif each.is_share and each.target and each.target.metric.endswith("accuracy"):
        scale, unit = 100, "points"

    def text(number: float) -> str:
        # An end must not be rounded to 1, which would hide on which side it is.
        exact = (text for digits in range(2, 17) if float(text := f"{number:.{digits}f}") != 1)
        return next(exact, "1.00") if 0.0995 <= number < 9.995 else number_text(number)

    if relative:
        lead, lower, upper = map(text, (value, low, high))
    else:
        lead, lower, upper = difference_texts(scale * value, scale * low, scale * high, unit == "points")
    has_low, has_high = low > (0 if relative else -math.inf), high < math.inf
    ends = {
        (True, True): f"{lower} to {upper}",
        (True, False): f"{lower} or more",
        (False, True): f"{upper} or less",
    }
    return f"{lead} {unit}".rstrip(), ends.get((has_low, has_high), "")


def with_concurrency(result: ClaimResult, cases: Mapping[str, Case]) -> ClaimResult:
    """Add a remark wherever the two methods may train different numbers of clients at once. ``cases`` is by label."""
    comparisons = []
    for each in result.comparisons:
        groups = cases[each.case].groups if each.case in cases else {}
        pair = {label: groups[label] for label in (result.claim.method, each.against) if groups.get(label)}
        comparisons.append(each._replace(remarks=[f"The {line}" for line in concurrency_warnings(pair)]))
    return replace(result, comparisons=comparisons)


def with_disagreements(result: ClaimResult, deciding: Mapping[str, tuple[str, Ranking]]) -> ClaimResult:
    """Add the reason wherever the general ranking judges a pair differently, given its measure and itself by case."""

    def explained(each: PlannedComparison) -> PlannedComparison:
        (measure, ranking), pair = deciding.get(each.case, ("", Ranking({}))), (result.claim.method, each.against)
        ranked = "confirmed" if ranking.beats(*pair) else "contradicted" if ranking.beats(*pair[::-1]) else "undecided"
        if ranked == each.judgement.outcome or not set(pair) <= set(ranking.order):
            return each
        if measure != each.by:
            name = f"late {each.target.name}" if measure == "late" and each.target else ranking.name
            why = f"it compares the {name}{'' if measure else ' with other options'}"
        elif ranked == "undecided":
            why = "it corrects for all pairs of methods"
        elif (pair[0] if ranked == "confirmed" else pair[1]) in each.flaws:
            why = "it does not rule out a win after a diverged or failed run"
        elif ranking.p_holm(*pair) > ALPHA:
            why = "a method that beats all others needs no correction there"
        else:
            why = "Holm's correction, which it uses, is less strict here than Bonferroni's"
        found = "does not separate the two" if ranked == "undecided" else "finds a significant difference"
        return each._replace(remarks=[*each.remarks, f"The general ranking {found}, because {why}"])

    return replace(result, comparisons=list(map(explained, result.comparisons)))
