"""The short table below a verdict, and the texts of its numbers."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import permutations

from fedsim.data.summary import counted
from fedsim.plots.style import MEGABYTE
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.measures import COSTS, cost_ranking
from fedsim.report.computed.targets import Target
from fedsim.report.wording.late_texts import end_of_budget
from fedsim.report.wording.tables import TextTable, interval_text, metric_text, with_caveats
from fedsim.runs.grouping.groups import Interval
from fedsim.runs.grouping.paired import Estimate, Pair
from fedsim.runs.grouping.planned import Judgement
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import NONE, difference_texts, number_text, ratio_texts
from fedsim.runs.meanings import labelled_title, readable_name
from fedsim.runs.reference import is_reference

MISSES = (
    "A run that misses the target counts with its whole budget, which makes the mean a lower bound; (3/5) means that 3 "
    "of 5 seeds reached the target"
)

UNDECIDED_PLACE, BEHIND_PLACE, UNTESTED_PLACE = "not significant", "behind", "not tested"
"""The places of the groups that the best one does not beat: close rivals, others, and those without a test."""

MISSED_PLACE = "misses target"
"""The place of those others that never reach the target."""


VERSUS = " vs. "
"""In the head of a column, it precedes the group with which the rows are compared."""


_PLACES = {
    UNDECIDED_PLACE: "the gap to the best may be chance",
    BEHIND_PLACE: "no close rival, but not significantly worse than the best",
    MISSED_PLACE: "never reaches it, but the gap to the best is not significant",
    UNTESTED_PLACE: "there are too few seeds, or the best misses the target where this method reaches it",
    "identical": "the same number as the best with every seed",
    "worse": "significantly worse than the best",
}

LARGER_GAP = "A larger gap can be less significant than a smaller one, if it varies more between seeds"

_BOUNDS = {
    ">": "> marks a lower bound",
    "<": "< marks an upper bound",
    "~": "~ marks an uncertain value, for which both methods have misses",
}

_RANGE = "(a to b)"

_SHORT_LABEL = 12
"""A longer label would take several lines in the head of a column."""


def overview_table(
    comparison: Comparison, ranked: Mapping[str, Ranking], measure: str | None, percent: bool = False
) -> TextTable | None:
    """Return a row for each group, the best first, given the rankings and the key of the one that decides."""
    if measure is None:
        return None
    ranking, target = ranked[measure], comparison.target
    labels = [*ranking.order, *(label for label in comparison.groups if label not in ranking.order)]
    columns, places = {"group": labels}, [place_text(comparison, ranking, label) for label in labels]
    if len(labels) > 1 or comparison.diverged:
        columns[f"place{VERSUS}{labels[0]}" if len(ranking.order) > 1 else "place"] = places
    if measure in COSTS:
        columns |= _cost_columns(comparison, ranking, measure, labels, percent)
    else:
        columns |= _metric_column(ranking, target, labels, percent)
    columns |= _pair_columns(comparison, ranking, measure, labels, percent)
    if measure in COSTS and "late" in ranked:
        columns |= _metric_column(ranked["late"], target, labels, percent)
    legend = _legend(comparison, ranking, measure, places, "p" in map(column_key, columns))
    rows = [list(row) for row in zip(*columns.values(), strict=True)]
    if ranking.relative and _RANGE in interval_legend(rows):
        legend = f"Means with {_RANGE} are geometric. {legend}"
    table = TextTable(f"{interval_legend(rows)}{legend}".rstrip(), list(columns), rows)
    return with_caveats(table, comparison, diverged_too=False)


def interval_legend(rows: Sequence[Sequence[str]]) -> str:
    """Return the first sentence of a legend, on the forms of intervals that the rows have; empty if they have none."""
    cells = " ".join(cell for _, *others in rows for cell in others)
    forms = [form for form, pattern in (("±", "±"), (_RANGE, r"\(\S+ to \S+\)")) if re.search(pattern, cells)]
    return f"{' and '.join(forms)}: 95 % confidence interval. " if forms else ""


def with_short_heads(table: TextTable, comparison: Comparison) -> TextTable:
    """Return the overview with the word "best" or "baseline" in its head in place of a long label."""
    columns, legend = list(table.columns), table.heading
    for label in sorted((each for each in comparison.groups if len(each) > _SHORT_LABEL), key=len, reverse=True):
        for at, name in enumerate(columns):
            if name.endswith(f" {label}"):
                is_best = column_key(name) == "place" or not comparison.baselines
                columns[at] = name.removesuffix(label) + ("best" if is_best else "baseline")
        if {label} == set(comparison.baselines.values()):
            legend += f" Baseline: {label}."
    return replace(table, heading=legend, columns=columns)


def column_key(head: str) -> str:
    """Return the name that a column has in ``Report.overview``, such as ``p`` for ``p vs. FedAvg``."""
    name = head.partition(VERSUS)[0]
    return name if name in ("place", "wins", "p") else head


def _cost_columns(
    comparison: Comparison, ranking: Ranking, cost: str, labels: Sequence[str], percent: bool
) -> dict[str, list[str]]:
    """Return a column for each target, given the ranking for the first."""
    columns = {}
    unit = ranking.unit.removeprefix("virtual ").replace("bytes", "MB")
    for target in comparison.targets:
        of_target = ranking if target is comparison.target else cost_ranking(comparison, target, cost)
        name = ranking.name.replace("target", level_text(target, percent))
        if unit:
            name += f" [{unit}]"
        columns[name] = [cost_text(of_target, label) for label in labels]
    return columns


def _metric_column(ranking: Ranking, target: Target, labels: Sequence[str], percent: bool) -> dict[str, list[str]]:
    name = ranking.name.removesuffix(target.metric) + target.name
    if percent:
        name += " [%]"
    return {name: [_metric_text(ranking, label, target, percent) for label in labels]}


def _pair_columns(
    comparison: Comparison, ranking: Ranking, measure: str, labels: Sequence[str], percent: bool
) -> dict[str, list[str]]:
    """Return each group's gain over its baseline or the best group, its wins and the p-value, but no empty column."""
    others = {label: compared_with(comparison, ranking, label) for label in labels}
    names = set(others.values()) - {None}
    if not names:
        return {}
    other = str(names.pop()) if len(names) == 1 else "baseline"
    gain = f"{gain_words(ranking, measure)} {other}"
    heads = gain, f"wins{VERSUS}{other}", f"p{VERSUS}{other}"
    in_points = percent and measure not in COSTS
    rows = [_pair_cells(ranking, label, others[label], measure in COSTS, in_points) for label in labels]
    columns = zip(heads, zip(*rows, strict=True), strict=True)
    return {head: list(cells) for head, cells in columns if set(cells) - {"", NONE}}


def gain_words(ranking: Ranking, measure: str) -> str:
    """Return words such as ``speed-up over``. The first one also names a column of ``Report.summary``."""
    if not ranking.relative:
        return "difference from"
    if measure in ("time", "rounds"):
        return "speed-up over"
    return "saving over" if measure in COSTS else "ratio to"


def compared_with(comparison: Comparison, ranking: Ranking, label: str) -> str | None:
    """Return the group with which another is compared: its baseline, or without baselines the best group."""
    other = comparison.baselines.get(label) if comparison.baselines else next(iter(ranking.order), None)
    is_whole = label in ranking.order or all(run.finished for run in comparison.groups[label])
    return other if is_whole and other != label and {label, other} <= ranking.samples.keys() else None


def place_text(comparison: Comparison, ranking: Ranking, label: str) -> str:
    """Return how a group compares with the best one, or why it does not compete."""
    runs = comparison.groups[label]
    if label in comparison.diverged:
        diverged = f"diverged {len(comparison.diverged[label])}/{len(runs)}"
        return f"best, {diverged}" if ranking.mark(label) else diverged
    if label in ranking.order:
        if len(ranking.order) == 1:
            return "only method"
        if label != ranking.order[0] and ranking.are_identical(label, ranking.order[0]):
            return "identical"
        kinds = {"best": ranking.best, UNTESTED_PLACE: ranking.untested}
        unbeaten = BEHIND_PLACE if ranking.reached(label) else MISSED_PLACE
        kinds |= {UNDECIDED_PLACE: ranking.tied, unbeaten: ranking.noisy}
        return next((place for place, labels in kinds.items() if label in labels), "worse")
    if is_reference(runs[0]):
        return "reference"
    return "no result" if all(run.finished for run in runs) else "unfinished"


def _legend(comparison: Comparison, ranking: Ranking, measure: str, places: Sequence[str], has_tests: bool) -> str:
    target, parts = comparison.target, []
    if measure in COSTS and target.is_automatic:
        parts.append("The target was chosen from the data")
    if any(ranking.reached(label) < len(sample) for label, sample in ranking.samples.items()):
        parts.append(MISSES)
    others = {label: compared_with(comparison, ranking, label) for label in ranking.order}
    if any(
        other and ranking.seeds_in_test(label, other) < ranking.pair(label, other).seeds
        for label, other in others.items()
    ):
        parts.append("A comparison leaves out the seeds with which both methods miss")
    if target.metric != "round":
        parts.append(f"Late: mean {metric_words(comparison)} {end_of_budget([comparison])}")
    parts += [f"{place.capitalize()}: {meaning}" for place, meaning in _PLACES.items() if place in places]
    if has_tests and set(comparison.baselines.values()) - {*ranking.order[:1]}:
        parts.append("The place compares a method with the best, and p with the baseline")
    if has_tests and len(ranking.order) > 2:
        parts.append("Unlike the intervals, the p-values allow for multiple comparisons")
        parts += _p_notes(ranking, {label: other for label, other in others.items() if other})
    return " ".join(f"{each}." for each in parts)


def _p_notes(ranking: Ranking, others: Mapping[str, str]) -> list[str]:
    """Return what is surprising in the p-values, given the group with which each one is compared."""
    best, closest, notes = ranking.order[0], ranking.closest_rival, []
    tests = {(label, other): ranking.pair(label, other) for label, other in others.items()}
    tests = {pair: test for pair, test in tests.items() if not math.isnan(test.effect + test.p)}
    of_win = ranking.pair(best, closest).p
    if of_win >= 0.001 and any(
        best in pair and closest not in pair and test.p == of_win < ranking.p_holm(*pair)
        for pair, test in tests.items()
    ):
        notes.append(f"The p of {best} is that of its closest rival, {closest}, the hardest one to beat")
    has_larger_p = any(
        _size(ranking, one) > _size(ranking, other) and one.p > other.p and p_text(one.p) != p_text(other.p)
        for one, other in permutations(tests.values(), 2)
    )
    if has_larger_p or has_weaker_larger_gap(ranking):
        notes.append(LARGER_GAP)
    return notes


def _size(ranking: Ranking, pair: Pair) -> float:
    return abs(math.log(pair.estimate.value) if ranking.relative else pair.estimate.value)


def has_weaker_larger_gap(ranking: Ranking) -> bool:
    """Return whether the best method beats one that is closer to it than another, which it does not beat."""
    beaten = [at for at, label in enumerate(ranking.order) if label not in ranking.first]
    return bool(beaten) and not set(ranking.noisy).isdisjoint(ranking.order[beaten[0] :])


def bounds_legend(cells: Iterable[str]) -> list[str]:
    """Return a sentence on the signs with which some cells begin; nothing if they have none."""
    signs = {cell[:1] for cell in cells}
    texts = [text for sign, text in _BOUNDS.items() if sign in signs]
    return [f"The sign {', and '.join(texts)}."] if texts else []


def draws_text(pair: Pair | Judgement) -> str:
    """Return a text such as ``5 draws`` if no seed favours either method; otherwise an empty one."""
    return counted(pair.seeds, "draw") if pair.seeds and not (pair.wins or pair.losses) else ""


def wins_text(pair: Pair | Judgement, of: str = "/") -> str:
    """Return the wins of a method, such as ``3/5``, or its draws."""
    if not pair.seeds:
        return NONE
    return draws_text(pair) or f"{pair.wins}{of}{pair.seeds}"


def metric_words(comparison: Comparison) -> str:
    """Return the metric with its examples, for the middle of a sentence."""
    target, runs = comparison.target, [run for runs in comparison.groups.values() for run in runs]
    return mid_sentence(labelled_title(target.metric, runs, target.labels), target.metric)


def metric_name(target: Target) -> str:
    """Return the metric without its examples, for the middle of a sentence."""
    return mid_sentence(readable_name(target.metric, target.labels), target.metric)


def mid_sentence(label: str, metric: str) -> str:
    """Return the label of a metric without its capital if that begins a plain word, unlike in ``Matthews score``."""
    first = label.partition(" ")[0]
    if first.istitle() and first.lower() in ("test", "validation", "training", *readable_name(metric, {}).split()):
        return label[0].lower() + label[1:]
    return label


def level_text(target: Target, percent: bool) -> str:
    """Return the level of a target, such as ``0.75`` or ``75 %``."""
    return f"{100 * (target.level or 0):g} %" if percent else f"{target.level or 0:g}"


def goal_text(target: Target, percent: bool) -> str:
    """Return a target in words, such as ``75 % validation accuracy`` or ``validation loss <= 0.5``."""
    name = mid_sentence(readable_name(target.selection_column, target.labels), target.metric)
    level = level_text(target, percent)
    sign = ">=" if target.larger_is_better else "<="
    goal = f"{level} {name}" if percent and target.larger_is_better else f"{name} {sign} {level}"
    if target.in_a_row > 1:
        goal += f" in {target.in_a_row} evaluations in a row"
    return goal


def cost_text(ranking: Ranking, label: str) -> str:
    """Return a mean with its interval, ``12.4 (10.1 to 15.2)``; with misses the seeds without: ``> 103 (5/10)``."""
    if label not in ranking.samples:
        return NONE
    reached, seeds = ranking.reached(label), len(ranking.samples[label])
    text, (_, low, high, _) = estimate_text(ranking, label), ranking.estimates[label]
    if reached < seeds:
        return f"{text} ({reached}/{seeds})"
    unit = MEGABYTE if ranking.unit == "bytes" else 1
    return text if math.isnan(low) else f"{text} ({number_text(low / unit)} to {number_text(high / unit)})"


def _metric_text(ranking: Ranking, label: str, target: Target, percent: bool) -> str:
    if label not in ranking.samples or ranking.relative:
        return cost_text(ranking, label)
    mean, _, high, _ = ranking.estimates[label]
    value = Interval(mean, high - mean, len(ranking.samples[label]))
    return interval_text(value, 2, 0.01) if percent else metric_text(value, target)


def _pair_cells(
    ranking: Ranking, label: str, other: str | None, is_cost: bool, in_points: bool
) -> tuple[str, str, str]:
    """Return the gain of a group over another, its wins, and the p-value."""
    if other is None:
        return "", "", ""
    pair = ranking.pair(label, other)
    gain = (
        pair_text(ranking, other, label)
        if is_cost and ranking.relative
        else pair_text(ranking, label, other, in_points)
    )
    p = NONE if math.isnan(pair.effect + pair.p) else p_text(pair.p)
    return gain, wins_text(pair, " of ") if pair.seeds else "unpaired", p


def p_text(p: float) -> str:
    """Return a p-value with enough digits to tell on which side of 0.05 it is."""
    return "< 0.001" if p < 0.001 else f"{p:.3f}" if p < 0.1 else f"{p:.2f}"


def estimate_text(ranking: Ranking, label: str) -> str:
    """Return the mean of a group, such as ``25.3``, or ``> 120`` with misses. Bytes are given in MB."""
    if label not in ranking.samples:
        return NONE
    value, _, _, bound = ranking.estimates[label]
    return f"{bound} {number_text(value / (MEGABYTE if ranking.unit == 'bytes' else 1))}".lstrip()


def pair_text(ranking: Ranking, label: str, other: str, in_points: bool = False) -> str:
    """Return ``label`` over or less ``other``, such as ``2.34 (1.92 to 2.84)``. A bound has no interval."""
    estimate = ranking.pair(label, other).estimate
    if math.isnan(estimate.value):
        return NONE
    value, low, high = estimate_texts(ranking, estimate, in_points)
    if estimate.bound or math.isnan(estimate.low):
        return f"{estimate.bound} {value}".lstrip()
    return f"{value} ({low} to {high})"


def estimate_texts(ranking: Ranking, estimate: Estimate, in_points: bool = False) -> list[str]:
    """Return a ratio or a difference, and the ends of its interval."""
    numbers = estimate[:3]
    if ranking.relative:
        return ratio_texts(*numbers)
    unit = MEGABYTE if ranking.unit == "bytes" else 1
    value, low, high = (100 * each if in_points else each / unit for each in numbers)
    return difference_texts(value, low, high, in_points)
