"""The verdict on one comparison: whether a winner is established, by how much it leads, and what limits this."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from fedsim.core.messages.name_lists import joined
from fedsim.core.messages.warning_kinds import AT_EDGE, by_kind
from fedsim.data.summary import counted
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.measures import COSTS, OWN, WORDS
from fedsim.report.computed.outcome import Outcome
from fedsim.report.wording.caveats import within_sites
from fedsim.report.wording.gaps import (
    CORRECTED,
    baseline_text,
    gap_of,
    gap_text,
    mean_text,
    open_rivals,
    runner_up,
    steadier_rivals,
    trailing_baseline,
)
from fedsim.report.wording.late_texts import end_of_run
from fedsim.report.wording.opening import ANSWER, RIVALS, Aside
from fedsim.report.wording.overview import draws_text, goal_text, metric_name, metric_words, p_text
from fedsim.report.wording.sentences import as_subject, named, named_or_counted
from fedsim.report.wording.target_verdict import lucky_lead, missed_target, other_targets
from fedsim.runs.grouping.cases import Case
from fedsim.runs.grouping.groups import prefer_finished, without_references
from fedsim.runs.grouping.paired import FEWEST_SEEDS
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.reference import is_reference

MORE_SEEDS = Aside(f"Run a new study with at least {FEWEST_SEEDS} seeds.")

_TOO_MANY_MISSES = "Too many runs miss the target; lower it, or raise the budget."

MOST_ADVISED = 100
"""If more seeds would be needed, the verdict says so."""

NEGLIGIBLE = 0.002
"""The verdict advises no further seeds for a gap below this share of the leader's mean."""


def verdict(
    comparison: Comparison, ranked: Mapping[str, Ranking], measure: str | None, percent: bool = False
) -> list[str]:
    """Return the sentences on the ranking. Some may be empty, or asides.

    Args:
        comparison: the numbers of the report.
        ranked: the rankings by measure.
        measure: the key of the ranking that decides.
        percent: whether to give the metric in percent, and its differences in points.
    """
    if measure is None or not ranked[measure].order:
        why = f"{_have(list(comparison.diverged))} diverged" if comparison.diverged else "the runs have no metric"
        return [f"Nothing is ranked, because {why}."]
    sentences = _Sentences(comparison, ranked[measure], measure, percent)
    outcomes = [Outcome(Case(), comparison, ranked, measure)]
    lead = f"{missed_target(outcomes, percent)} {sentences.lead()}".lstrip()
    metric = comparison.target.metric.removeprefix("val_")
    if (within := within_sites(comparison.groups[sentences.best], metric)) is not None:
        lead += f"; within sites, the final {metric} of {named(sentences.best)} is only {within:.3g}"
    if not sentences.others:
        return [f"{lead}.", other_targets(outcomes, percent)]
    on_metric = sentences.on_metric(ranked["late"]) if has_late_metric(ranked, measure) else ""
    rest = [lucky_lead(outcomes), sentences.identical(), other_targets(outcomes, percent), on_metric]
    if len(ranked[measure].first) == 1:
        return [f"{lead}.", Aside(sentences.test()), *sentences.gaps(), *rest]
    return [f"{lead}.", *sentences.gaps(), Aside(sentences.doubts(), RIVALS), *rest, Aside(sentences.outlook())]


def has_late_metric(ranked: Mapping[str, Ranking], measure: str | None) -> bool:
    """Return whether a cost decides, and the tables also rank several methods by the late metric."""
    return measure in COSTS and OWN not in ranked and "late" in ranked and len(ranked["late"].order) > 1


def reservations(
    comparisons: Sequence[Comparison], failed: Sequence[str], caveats: Sequence[str], warnings: Iterable[str]
) -> list[str]:
    """Return a sentence on grids, and one on runs that have gone wrong and on ``caveats``. Both may be empty."""
    edges, at_edges = len(by_kind(warnings).get(AT_EDGE, ())), ""
    if edges == 1:
        at_edges = "One tuned value is at the edge of its grid, so the gaps may change."
    elif edges:
        at_edges = f"{edges} tuned values are at the edge of their grids, so the gaps may change."
    doubts = [f"However, {joined(list(by_kind(caveats)))}."] if caveats else []
    return [at_edges, " ".join(filter(None, [mishaps(comparisons, failed), *doubts]))]


def mishaps(comparisons: Sequence[Comparison], failed: Sequence[str]) -> str:
    """Return a sentence on the methods whose runs have gone wrong; an empty one if there are none."""
    diverged: dict[str, None] = {}
    unfinished = 0
    for each in comparisons:
        methods = {label: runs for label, runs in each.groups.items() if not is_reference(runs[0])}
        diverged |= {label: None for label in each.diverged if label in (*methods, *each.baselines.values())}
        left_out = methods.keys() - prefer_finished(methods).keys()
        unfinished += sum(not run.finished for label in left_out for run in methods[label])
    kinds = {"diverged": list(diverged), "failed": failed}
    clauses = [f"{_have(labels)} {verb}" for verb, labels in kinds.items() if labels]
    if unfinished:
        clauses.append(f"{counted(unfinished, 'unfinished run')} left out")
    return "; ".join(clauses) + "." if clauses else ""


def seeds_text(rankings: Iterable[Ranking]) -> str:
    """Return the number of seeds of the ranked methods, such as ``3 seeds`` or ``2 to 3 seeds``."""
    counts = [len(each.samples[label]) for each in rankings for label in each.order]
    most = counted(max(counts), "seed")
    return most if min(counts) == max(counts) else f"{min(counts)} to {most}"


class _Sentences:
    def __init__(self, comparison: Comparison, ranking: Ranking, measure: str, percent: bool) -> None:
        self.comparison, self.ranking, self.measure, self.percent = comparison, ranking, measure, percent
        self.best, *self.others = ranking.order
        self.goal = goal_text(comparison.target, percent)
        self.period = end_of_run(comparison.target.late_share)
        self.second, self.baseline = runner_up(ranking), trailing_baseline(comparison, ranking)

    def lead(self) -> str:
        """Return whether a winner is established, which method is ahead, and its close rivals; without a full stop."""
        ranking, best = self.ranking, named(self.best)
        if self.best in self.comparison.diverged:
            best += ", which has diverged,"
        criterion = f"mean {metric_words(self.comparison)} {self.period}"
        if self.measure in COSTS:
            criterion = ranking.name.replace("target", self.goal)
        mean, seeds = self._mean(ranking, self.best), seeds_text([ranking])
        if not self.others:
            return f"{best} is the only method to rank, with {mean} as its {criterion} ({seeds})"
        if len(ranking.first) == 1:
            of_all = f"the best of {len(ranking.order)}" if self.others[1:] else "the better of 2"
            if without_references(self.comparison.groups).keys() - set(ranking.order):
                of_all += " ranked"
            return f"{best} is significantly {of_all} methods in {criterion}: {mean} ({seeds})"
        ahead = f"{best} is ahead in"
        if ranking.best[1:] and ranking.are_identical(*ranking.best):
            ahead = f"{named_or_counted(ranking.best)} are identical in"
        elif ranking.best[1:]:
            ahead = f"{named_or_counted(ranking.best)} have the same"
        text = f"No winner is established: {ahead} {criterion} ({mean}, {seeds})"
        return f"{text}, but {why}" if (why := self._why_open()) else text

    def _why_open(self) -> str:
        """Return why the methods with the best mean do not beat the others; an empty text if they do."""
        ranking = self.ranking
        if steadier := steadier_rivals(ranking):
            subject = named(self.best) if ranking.best[1:] else "it"
            misses = counted(len(ranking.samples[self.best]) - ranking.reached(self.best), "seed")
            return f"{subject} misses the target with {misses}, and so cannot beat {named_or_counted(steadier)}"
        if not open_rivals(ranking):
            diverged = [label for label in ranking.first if label not in ranking.best]
            return f"the divergence of {named_or_counted(diverged)} leaves the comparison open" if diverged else ""
        if not ranking.is_tested:
            return "no difference could be tested"
        whose, verb = ("their", "are ") if ranking.best[1:] else ("its", "")
        if close := [label for label in ranking.tied if label not in ranking.untested]:
            return f"{whose} lead over {named_or_counted(close)} is not significant"
        rivals = "all others" if self.others[1:] else named(self.others[0])
        return f"{verb}not significantly ahead of {rivals}"

    def identical(self) -> Aside:
        """Return the identical methods that the first sentence does not name as such."""
        ranking = self.ranking
        names = [named_or_counted(each) for each in ranking.identical if each != ranking.best]
        return Aside(" ".join(f"{each} are identical in {ranking.name}." for each in names), ANSWER)

    def test(self) -> str:
        """Return the p-value of a winner."""
        p = p_text(max(self.ranking.pair(self.best, other).p for other in self.others))
        rivals = "each of the others" if self.others[1:] else named(self.others[0])
        if p.startswith("<"):
            return f"It beats {rivals} with p {p}."
        closest = self.ranking.closest_rival
        if closest != self.others[0]:
            return f"It beats {rivals}. The largest p, {p}, is against {named(closest)}, whose gap varies more by seed."
        if self.others[1:]:
            return f"It beats {rivals}, with p = {p} against its closest rival, {named(closest)}."
        return f"It beats {rivals} with p = {p}."

    def gaps(self) -> list[Aside]:
        """Return the gaps to the runner-up and to the baseline."""
        ranking, second, baseline, sentences = self.ranking, self.second, self.baseline, []
        if second and second != baseline:
            is_close = second in ranking.tied and not ranking.beats_uncorrected(self.best, second)
            is_told = is_close or len(ranking.first) == 1  # the first sentence has the result of the test
            subject = "The next method" if ranking.best[1:] else "The runner-up"
            sentences.append(Aside(f"{subject}, {named(second)}, {self._gap(second, not is_told)}.", RIVALS))
        if baseline:
            subject = baseline_text(named(baseline))
            if baseline == second and not ranking.best[1:]:
                subject = f"the runner-up, {subject},"
            is_told = len(ranking.first) == len(self.others) == 1
            sentences.append(Aside(f"{as_subject(subject)} {self._gap(baseline, not is_told)}.", ANSWER))
        return sentences

    def doubts(self) -> str:
        """Return the other methods that the best one does not beat, although they are no close rivals."""
        ranking, sentences, told = self.ranking, [], {self.second, self.baseline, *self.ranking.best}
        if not ranking.is_tested:
            return ""
        unbeaten = [label for label in ranking.noisy if label not in told]
        if behind := [label for label in unbeaten if ranking.reached(label)]:
            text = f"{named_or_counted(behind)} {'are' if behind[1:] else 'is'} behind, but not significantly"
            if all(ranking.beats_uncorrected(self.best, label) for label in behind):
                text += f" {CORRECTED}"
            sentences.append(f"{text}.")
        if missing := [label for label in unbeaten if not ranking.reached(label)]:
            text = f"{named_or_counted(missing)} never {'reach' if missing[1:] else 'reaches'} the target"
            sentences.append(f"{text}; with the whole budget as the cost, the gap is not significant.")
        told |= {*ranking.diverged, *steadier_rivals(ranking)}
        if untested := [label for label in ranking.untested if label not in told]:
            sentences.append(f"The lead over {named_or_counted(untested)} could not be tested.")
        return " ".join(sentences)

    def on_metric(self, late: Ranking) -> str:
        """Return the method that is significantly the best by the ``late`` metric, or else the leader's value."""
        top, second, *_ = late.order
        metric = metric_name(self.comparison.target)
        if len(late.first) == 1 and (gap := gap_of(late, second, "late", self.percent)):
            is_winner = self.ranking.first == [top]
            start = f"{named(top)} {'also has' if is_winner else 'has'} significantly the best {metric}"
            lead = f"{named(second)} {gap.form.format(gap.number)}"
            text = f"{start} {self.period} ({self._mean(late, top)}); {lead}."
            return Aside(text) if is_winner else Aside(text, ANSWER, brief=f"{start}; {lead}.")
        if self.best not in late.order:
            return ""
        text = f"{named(self.best)} has a mean {metric} of {self._mean(late, self.best)} {self.period}"
        if late.beats(top, self.best):
            return Aside(f"{text}; that of {named(top)} is significantly better ({self._mean(late, top)}).", ANSWER)
        return Aside(f"{text}.")

    def outlook(self) -> str:
        """Return what could establish a winner."""
        ranking = self.ranking
        rivals = [label for label in ranking.first[1:] if label not in ranking.diverged]
        if self.best in self.comparison.diverged or not rivals:
            return ""  # the warning on divergence has the remedy
        if steadier_rivals(ranking):
            return _TOO_MANY_MISSES
        if tested := [label for label in rivals if label not in ranking.untested]:
            return self._advice_on_seeds(tested[0], tested[1:])
        has_seeds = min(len(ranking.samples[label]) for label in ranking.first) > 1
        if has_seeds and any(ranking.estimates[label].bound for label in ranking.first):
            return _TOO_MANY_MISSES
        return MORE_SEEDS

    def _advice_on_seeds(self, rival: str, others: Sequence[str]) -> str:
        """Return how many seeds would separate the leader from its closest rival, or why more would not help."""
        ranking, best = self.ranking, self.best
        pair, names = ranking.pair(best, rival), f"{named(best)} and {named(rival)}"
        measure = f"mean {metric_name(self.comparison.target)}"
        if self.measure in COSTS:
            measure = f"{WORDS[self.measure].word} to the target"
        if draws_text(pair):  # more seeds would give the same
            return ""
        if ranking.seeds_in_test(best, rival) < FEWEST_SEEDS:
            return _TOO_MANY_MISSES if pair.seeds >= FEWEST_SEEDS else MORE_SEEDS
        seeds = ranking.seeds_to_decide(best, rival)
        if not seeds or seeds > MOST_ADVISED:
            return f"Judging by these runs, even {MOST_ADVISED} seeds would not separate {names} in {measure}."
        ours, theirs = (ranking.estimates[label] for label in (best, rival))
        if abs(ours.value - theirs.value) < NEGLIGIBLE * abs(ours.value) and not pair.estimate.bound:
            return f"The gap in {measure} between {names} is too small to be worth more seeds."
        text = f"Run a new study with about {_rounded(seeds)} seeds to separate {names} in {measure}"
        if any((ranking.seeds_to_decide(best, label) or math.inf) > _rounded(seeds) for label in others):
            text += "; a win over all methods may need more"
        return f"{text}."

    def _gap(self, other: str, with_test: bool) -> str:
        return gap_text(self.ranking, other, self.measure, self.percent, with_test and self.ranking.is_tested)

    def _mean(self, ranking: Ranking, label: str) -> str:
        return mean_text(ranking, label, self.percent)


def _have(labels: Sequence[str]) -> str:
    return f"{named_or_counted(labels)} {'have' if len(labels) > 1 else 'has'}"


def _rounded(seeds: int) -> int:
    """Round a number of seeds up to digits that do not pretend precision: 7, 25, 60."""
    step = 1 if seeds <= 20 else 5 if seeds <= 50 else 10
    return math.ceil(seeds / step) * step
