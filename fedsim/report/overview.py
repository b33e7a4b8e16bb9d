"""The short table below a verdict, and the texts of its numbers."""

from __future__ import annotations

import math
from collections.abc import Mapping

from fedsim.plots.style import MEGABYTE
from fedsim.report.comparison import Comparison, Target
from fedsim.report.measures import COSTS, WORDS, cost_ranking
from fedsim.report.tables import NONE, TextTable, _decimals, _metric, _with_caveats
from fedsim.runs.grouping.groups import Interval
from fedsim.runs.grouping.paired import Estimate
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.meanings import metric_title
from fedsim.runs.reference import is_reference

__all__: list[str] = []

LAST_FIFTH = "over the last fifth of the run"

MISSES = (
    "A run that misses the target counts with its whole budget, which makes the mean a lower bound; (3/5) means that 3 "
    "of 5 seeds reached the target"
)


def overview_table(comparison: Comparison, ranked: Mapping[str, Ranking], measure: str | None) -> TextTable | None:
    """Return a row for each group, the best first, given the rankings and the key of the one that decides."""
    if measure is None:
        return None
    ranking, target = ranked[measure], comparison.target
    labels = [*ranking.order, *(label for label in comparison.groups if label not in ranking.order)]
    columns = {"group": labels, "place": [place_text(comparison, ranking, label) for label in labels]}
    if measure in COSTS:
        unit = ranking.unit.removeprefix("virtual ").replace("bytes", "MB")
        for each in comparison.targets:
            of_target = ranking if each is target else cost_ranking(comparison, each, measure)
            name = ranking.name.replace("target", f"{each.level:g}") + (f" [{unit}]" if unit else "")
            columns[name] = [cost_text(of_target, label) for label in labels]
    else:
        columns[ranking.name] = [_metric_text(ranking, label, target) for label in labels]
    others = {label: compared_with(comparison, ranking, label) for label in labels}
    if names := set(others.values()) - {None}:
        gain = "speed-up over" if measure in ("time", "rounds") else "saving over" if measure in COSTS else "ratio to"
        name = f"{gain if ranking.relative else 'difference from'} {names.pop() if len(names) == 1 else 'baseline'}"
        rows = [_pair_cells(ranking, label, others[label], measure in COSTS) for label in labels]
        for column, cells in zip((name, "wins", "p"), zip(*rows, strict=True), strict=True):
            columns |= {column: list(cells)} if set(cells) - {"", NONE} else {}
    if measure in COSTS and "late" in ranked:
        columns[ranked["late"].name] = [_metric_text(ranked["late"], label, target) for label in labels]
    if not any(columns["place"]):
        del columns["place"]
    heading = _heading(comparison, ranking, measure, "p" in columns)
    table = TextTable(heading, list(columns), [list(row) for row in zip(*columns.values(), strict=True)])
    return _with_caveats(table, comparison, diverged_too=False)


def compared_with(comparison: Comparison, ranking: Ranking, label: str) -> str | None:
    """Return the group with which another is compared: its baseline, or without baselines the best group."""
    other = comparison.baselines.get(label) if comparison.baselines else next(iter(ranking.order), None)
    is_whole = label in ranking.order or all(run.finished for run in comparison.groups[label])
    return other if is_whole and other != label and {label, other} <= ranking.samples.keys() else None


def place_text(comparison: Comparison, ranking: Ranking, label: str) -> str:
    """Return whether a group is best or not decided, or why it does not compete."""
    runs = comparison.groups[label]
    if label in comparison.diverged:
        return f"diverged {len(comparison.diverged[label])}/{len(runs)}"
    if label not in ranking.order:
        return "reference" if is_reference(runs[0]) else "" if all(run.finished for run in runs) else "unfinished"
    if not ranking.is_tested or label not in ranking.first:
        return ""
    return "best" if label in ranking.best else "not decided"


def _heading(comparison: Comparison, ranking: Ranking, measure: str, has_tests: bool) -> str:
    target = comparison.target
    parts = [f"{'Geometric means' if ranking.relative else 'Means'} over seeds, with 95 % confidence intervals"]
    if measure in COSTS:
        streak = f"of {target.in_a_row} evaluations in a row" if target.in_a_row > 1 else "evaluation"
        chosen = " (chosen from the data)" * target.is_automatic
        parts.append(f"{WORDS[measure].word.capitalize()}: up to the first {streak} at the target{chosen}")
        if any(ranking.reached(label) < len(sample) for label, sample in ranking.samples.items()):
            parts.append(MISSES)
    if target.metric != "round":
        runs = [run for runs in comparison.groups.values() for run in runs]
        parts.append(f"Late: mean {metric_title(target.metric, runs)} {LAST_FIFTH}")
    if ranking.is_tested and ranking.first != ranking.best:
        parts.append("Not decided: the seeds do not separate it from the best, however large the gap")
        if has_tests and set(comparison.baselines.values()) - {ranking.order[0]}:
            parts.append("Wins and p compare with the baseline, not with the best")
    if has_tests:
        parts.append("The p-values have Holm's correction for all pairs, and the intervals have none")
    return ". ".join(parts) + "."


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


def _metric_text(ranking: Ranking, label: str, target: Target) -> str:
    if label not in ranking.samples or ranking.relative:
        return cost_text(ranking, label)
    mean, _, high, _ = ranking.estimates[label]
    return _metric(Interval(mean, high - mean, len(ranking.samples[label])), target)


def _pair_cells(ranking: Ranking, label: str, other: str | None, is_cost: bool) -> tuple[str, str, str]:
    """Return the gain of a group over another, its wins, and the p-value."""
    if other is None:
        return "", "", ""
    pair = ranking.pair(label, other)
    gain = pair_text(ranking, other, label) if is_cost and ranking.relative else pair_text(ranking, label, other)
    p = NONE if math.isnan(pair.effect + pair.p) else p_text(pair.p)
    return gain, f"{pair.wins} of {pair.seeds}" if pair.seeds else "unpaired", p


def p_text(p: float) -> str:
    """Return a p-value with enough digits to tell on which side of 0.05 it is."""
    return "< 0.001" if p < 0.001 else f"{p:.3f}" if p < 0.1 else f"{p:.2f}"


def number_text(value: float, sign: str = "") -> str:
    """Return a number with three significant digits, or all digits before the point."""
    is_extreme = value and not 1e-3 <= abs(value) < 1e6
    return f"{value:{sign}.3g}" if is_extreme else f"{value:{sign}.{_decimals(float(f'{value:.3g}'), 3)}f}"


def estimate_text(ranking: Ranking, label: str) -> str:
    """Return the mean of a group, such as ``25.3``, or ``> 120`` with misses. Bytes are given in MB."""
    if label not in ranking.samples:
        return NONE
    value, _, _, bound = ranking.estimates[label]
    return f"{bound} {number_text(value / (MEGABYTE if ranking.unit == 'bytes' else 1))}".lstrip()


def pair_text(ranking: Ranking, label: str, other: str) -> str:
    """Return ``label`` over or less ``other``, such as ``2.34 (1.92 to 2.84)``. A bound has no interval."""
    estimate = ranking.pair(label, other).estimate
    if math.isnan(estimate.value):
        return NONE
    value, low, high = estimate_texts(ranking, estimate)
    if estimate.bound or math.isnan(estimate.low):
        return f"{estimate.bound} {value}".lstrip()
    return f"{value} ({low} to {high})"


def estimate_texts(ranking: Ranking, estimate: Estimate) -> list[str]:
    """Return a ratio or a difference, and the ends of its interval."""
    numbers = estimate[:3]
    if ranking.relative:
        return [f"{each:.2f}" if 0.0995 <= each < 9.995 else number_text(each) for each in numbers]
    if "accuracy" in ranking.name:
        return [f"{each:+.4f}" for each in numbers]
    return [number_text(each / (MEGABYTE if ranking.unit == "bytes" else 1), "+") for each in numbers]
