"""The verdict on all cases of a study together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from fedsim.report.computed.measures import COSTS, WORDS
from fedsim.report.computed.outcome import Outcome
from fedsim.report.wording.gaps import (
    Gap,
    baseline_text,
    gap_of,
    mean_text,
    open_rivals,
    runner_up,
    steadier_rivals,
    trailing_baseline,
)
from fedsim.report.wording.late_texts import end_of_run
from fedsim.report.wording.opening import ANSWER, RIVALS, Aside
from fedsim.report.wording.overview import goal_text, level_text, metric_name, metric_words
from fedsim.report.wording.sentences import as_subject, in_cases, named, named_or_counted
from fedsim.report.wording.target_verdict import lucky_lead, other_targets
from fedsim.report.wording.verdict import MORE_SEEDS, has_late_metric, seeds_text
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.paired import FEWEST_SEEDS, Estimate
from fedsim.runs.grouping.ranking import Ranking

_MISS = Gap(Estimate(0, 0, 0), "misses the target", "", "")

Behind = Sequence[tuple[Outcome, str]]
"""Some cases, each with the label of a method that is behind its leader."""


def sites_verdict(answers: Sequence[tuple[Case, str]], cases: int) -> str:
    """Return in which of so many ``cases`` the average site gains or loses, given some cases with their answers."""
    parts = []
    for verb in ("gains", "loses"):
        if own := [case for case, answer in answers if answer == verb]:
            parts.append(f"{verb} significantly {in_cases(own, cases)}")
    found = ", and ".join(parts) or "neither gains nor loses significantly in any case"
    return f"Compared with training alone, the average site {found}."


def cases_verdict(outcomes: Sequence[Outcome]) -> list[str]:
    """Return where a winner is established, who leads elsewhere, and by how much; nothing without two methods."""
    outcomes = [each for each in outcomes if each.measure and len(_ranking(each).order) > 1]
    if not outcomes:
        return []
    count, rankings = len(outcomes), list(map(_ranking, outcomes))
    won = [each for each in outcomes if len(_ranking(each).first) == 1]
    still_open = [each for each in outcomes if len(_ranking(each).first) > 1]
    about = f"in {_measures(outcomes)} ({seeds_text(rankings)})"
    if not still_open:
        sentences = [f"Every case has a significant winner {about}: {_leaders(won, count, 'wins')}."]
    elif won:
        cases = f"Only {len(won)} of {count} cases {'have' if won[1:] else 'has'}"
        elsewhere = f"Elsewhere {_open_cases(still_open, count)}."
        sentences = [f"{cases} a significant winner {about}: {_leaders(won, count, 'wins')}. {elsewhere}"]
    else:
        sentences = [f"No case has an established winner {about}: {_open_cases(still_open, count)}."]
    sentences += [*_gap_sentences(outcomes), lucky_lead(outcomes), other_targets(outcomes), _best_by_metric(outcomes)]
    undecided = [ranking for ranking in map(_ranking, still_open) if not ranking.are_identical(*ranking.first)]
    if any(len(sample) < FEWEST_SEEDS for each in undecided for sample in each.samples.values()):
        sentences.append(MORE_SEEDS)
    return sentences


def _ranking(outcome: Outcome) -> Ranking:
    return outcome.rankings[str(outcome.measure)]


def _period(outcome: Outcome) -> str:
    return end_of_run(outcome.comparison.target.late_share)


def _measures(outcomes: Sequence[Outcome]) -> str:
    by_cost = [each for each in outcomes if each.measure in COSTS]
    texts = [f"mean {metric_words(each.comparison)} {_period(each)}" for each in outcomes if each.measure not in COSTS]
    if by_cost:
        costs = " or ".join(dict.fromkeys(WORDS[str(each.measure)].word for each in by_cost))
        goal, *others = dict.fromkeys(goal_text(each.comparison.target, each.in_per_cent) for each in by_cost)
        if others:
            levels = dict.fromkeys(level_text(each.comparison.target, each.in_per_cent) for each in by_cost)
            goal = f"the target of {' or '.join(levels)}"
        texts.insert(0, f"{costs} to {goal}")
    return ", or in ".join(dict.fromkeys(texts))


def _leaders(outcomes: Sequence[Outcome], cases: int, verb: str) -> str:
    """Return which methods lead in which of so many ``cases``, the most frequent first."""
    leads = defaultdict(list)
    for each in outcomes:
        leads[named(_ranking(each).order[0])].append(each.case)
    texts: list[str] = []
    for name, own in sorted(leads.items(), key=lambda each: -len(each[1])):
        if len("".join(texts)) > 80:
            return f"{', '.join(texts)}, among others"
        texts.append(f"{name} {in_cases(own, cases)}" if texts else f"{name} {verb} {in_cases(own, cases)}")
    return ", ".join(texts)


def _open_cases(outcomes: Sequence[Outcome], cases: int) -> str:
    """Return who is ahead in the cases without a winner, and where the best methods are equal."""
    ahead, by_reason = [each for each in outcomes if len(_ranking(each).best) == 1], defaultdict(list)
    for each in ahead:
        by_reason[_obstacle(_ranking(each))].append(each)
    parts = [f"{_leaders(own, cases, 'is ahead')}, but {why or _why_open(own)}" for why, own in by_reason.items()]
    if equal := [each for each in outcomes if len(_ranking(each).best) > 1]:
        names, *others = {named_or_counted(sorted(_ranking(each).best)) for each in equal}
        where = in_cases([each.case for each in equal], cases)
        are_identical = all(_ranking(each).are_identical(*_ranking(each).best) for each in equal)
        verb = "are identical" if are_identical else "have the same mean"
        parts.append(f"{'the best methods' if others else names} {verb} {where}")
    return "; ".join(parts)


def _obstacle(ranking: Ranking) -> str:
    """Return what prevents a win, if that is not the result of a test."""
    if steadier_rivals(ranking):
        return "misses the target where a rival reaches it"
    return "" if open_rivals(ranking) else "a rival has diverged"


def _why_open(outcomes: Sequence[Outcome]) -> str:
    if not any(_ranking(each).is_tested for each in outcomes):
        return "no lead could be tested"
    if all(len(_ranking(each).order) == 2 for each in outcomes):
        return "the lead is not significant"
    return "the lead over at least one method is not significant"


def _gap_sentences(outcomes: Sequence[Outcome]) -> list[Aside]:
    """Return the gaps to the runner-up and to the baseline. After an exact tie, there is no runner-up."""
    seconds, baselines, sentences = [], [], []
    for each in outcomes:
        if len(_ranking(each).best) == 1 and (second := runner_up(_ranking(each))):
            seconds.append((each, second))
        if baseline := trailing_baseline(each.comparison, _ranking(each)):
            baselines.append((each, baseline))
    is_one = [(each.case, label) for each, label in seconds] == [(each.case, label) for each, label in baselines]
    if seconds and not is_one:
        subject = "Across the cases, the runner-up" if len(seconds) == len(outcomes) else "The runner-up"
        if name := _only_name(seconds):
            subject += f", {name},"
        sentences.append(Aside(f"{subject} {_gaps(seconds, len(outcomes))}.", RIVALS))
    if baselines:
        subject = baseline_text(_only_name(baselines))
        if is_one:
            subject = f"the runner-up, {subject},"
        text = f"{as_subject(subject)} {_gaps(baselines, len(outcomes))}"
        sentences.append(Aside(f"{text}; this {_significance(baselines, len(outcomes))}.", ANSWER))
    return sentences


def _only_name(behind: Behind) -> str:
    label, *others = {label for _, label in behind}
    return "" if others else named(label)


def _significance(behind: Behind, cases: int) -> str:
    beaten = [each.case for each, label in behind if _ranking(each).beats(_ranking(each).order[0], label)]
    if len(beaten) == len(behind):
        return "is significant in each case" if behind[1:] else "is significant"
    if beaten:
        return f"is significant only {in_cases(beaten, cases)}"
    if all(label in _ranking(each).untested for each, label in behind):
        return "could not be tested"
    return "is not significant"


def _best_by_metric(outcomes: Sequence[Outcome]) -> Aside:
    """Return where a method is significantly the best by the metric, if it is not the winner by the cost everywhere."""
    by_cost = [each for each in outcomes if has_late_metric(each.rankings, each.measure)]
    clear = [each for each in by_cost if len(each.rankings["late"].first) == 1]
    if all(each.rankings["late"].first == _ranking(each).first for each in clear):
        return _metric_of_leaders(by_cost)
    clear = [each._replace(measure="late") for each in clear]
    metric = " or ".join(dict.fromkeys(metric_name(each.comparison.target) for each in clear))
    leaders = _leaders(clear, len(outcomes), f"has significantly the best {metric}")
    gaps = _gaps([(each, _ranking(each).order[1]) for each in clear], len(clear), with_interval=False)
    return Aside(f"{_period(clear[0]).capitalize()}, {leaders}; the next method {gaps}.", ANSWER, brief=f"{leaders}.")


def _metric_of_leaders(outcomes: Sequence[Outcome]) -> Aside:
    """Return the range of the late metric of the methods that lead by a cost; nothing if one has diverged."""
    means = []
    for each in outcomes:
        late, leader = each.rankings["late"], _ranking(each).order[0]
        if leader not in late.order:
            return Aside("")
        means.append((late.estimates[leader].value, mean_text(late, leader, each.in_per_cent)))
    metrics = {metric_name(each.comparison.target) for each in outcomes}
    if len(metrics) != 1:
        return Aside("")
    (_, least), (_, most) = min(means), max(means)
    value = least if least == most else f"between {least} and {most}"
    period = _period(outcomes[0])
    return Aside(f"The mean {metrics.pop()} of the method that reaches the target first is {value} {period}.")


def _gaps(behind: Behind, cases: int, with_interval: bool = True) -> str:
    """Return the smallest and the largest gap. Each unit has its own, with the cases that have it."""
    by_form: dict[str, list[tuple[Case, Gap]]] = defaultdict(list)
    for each, label in behind:
        gap = gap_of(_ranking(each), label, str(each.measure), each.in_per_cent) or _MISS
        by_form[gap.form].append((each.case, gap))
    parts = []
    for form, found in by_form.items():
        own, gaps = zip(*found, strict=True)
        least, most = (choose(gaps, key=lambda gap: gap.estimate.value).number for choose in (min, max))
        if any(each.estimate.bound for each in gaps):  # the largest gap is unknown
            least = most = f"at least {least}" if least[0].isdigit() else least
        parts.append(form.format(least if least == most else f"between {least} and {most}"))
        if len(own) < cases:
            parts[-1] += f" {in_cases(own, cases)}"
        if with_interval and len(behind) == 1 and gaps[0].interval:
            parts[-1] += f" ({gaps[0].interval})"
    return ", and ".join(parts)
