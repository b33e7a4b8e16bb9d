"""By how much a method is behind the leader, and whether that is significant."""

from __future__ import annotations

import math
from typing import NamedTuple

from fedsim.data.summary import counted
from fedsim.report.computed.comparison import Comparison
from fedsim.report.computed.measures import COSTS, WORDS
from fedsim.report.wording.overview import estimate_text, estimate_texts
from fedsim.report.wording.sentences import QUALIFIERS, named
from fedsim.runs.grouping.paired import Estimate, neutral_value
from fedsim.runs.grouping.ranking import Ranking
from fedsim.runs.grouping.rounding import rounded

CORRECTED = "after the correction for multiple comparisons"


class Gap(NamedTuple):
    """By how much a method is behind the best one."""

    estimate: Estimate
    form: str
    """The words with a place for the number, such as ``is {} points behind``."""
    number: str
    interval: str
    """Such as ``95 % confidence interval 1.9 to 2.8``; empty without an interval."""


def gap_of(ranking: Ranking, other: str, measure: str, percent: bool) -> Gap | None:
    """Return the gap of a method to the best one; None if misses of the target leave nothing to compare."""
    best, in_points = ranking.order[0], percent and measure not in COSTS
    # In this order, a lead is positive, or a ratio above 1.
    estimate = (ranking.pair(best, other) if ranking.larger_is_better else ranking.pair(other, best)).estimate
    only_seems_cheaper = estimate.bound == ">" and estimate.value < neutral_value(ranking.relative)
    if not ranking.reached(other) or math.isnan(estimate.value) or only_seems_cheaper:
        return None
    value, low, high = (text.removeprefix("+") for text in estimate_texts(ranking, estimate, in_points))
    if not ranking.relative:
        form = f"is {{}}{' points' if in_points else unit_text(ranking)} behind"
    elif measure in COSTS:
        form = f"needs {{}} times {WORDS[measure].multiple}"
    else:
        form = "is behind by a factor of {}"
    interval = "" if estimate.bound or math.isnan(estimate.low) else f"95 % confidence interval {low} to {high}"
    return Gap(estimate, form, QUALIFIERS[estimate.bound] + value, interval)


def runner_up(ranking: Ranking) -> str | None:
    """Return the method after those with the best mean; None if there is none. It skips diverged methods."""
    return next((label for label in ranking.order[1:] if label not in (*ranking.best, *ranking.diverged)), None)


def trailing_baseline(comparison: Comparison, ranking: Ranking) -> str | None:
    """Return the leader's baseline, if it is ranked and has a worse mean. If it has diverged, it must be beaten."""
    baseline = comparison.baselines.get(ranking.order[0])
    if baseline in ranking.diverged and baseline in ranking.first:
        return None
    return baseline if baseline in ranking.order and baseline not in ranking.best else None


def open_rivals(ranking: Ranking) -> list[str]:
    """Return the methods with a worse mean that the leader does not beat, without diverged ones."""
    return [label for label in ranking.first if label not in (*ranking.best, *ranking.diverged)]


def steadier_rivals(ranking: Ranking) -> list[str]:
    """Return the methods that the leader cannot beat, because they reach the target where it misses it."""
    return [label for label in open_rivals(ranking) if ranking.misses_against(ranking.order[0], label)]


def baseline_text(name: str) -> str:
    """Return ``the baseline`` and its name, which may be empty. A name that has the word stands alone."""
    return name if "baseline" in name.lower() else f"the baseline {name}".rstrip()


def significance(ranking: Ranking, other: str) -> str:
    """Return the result of the leader's test against a method, such as ``is significant``."""
    if ranking.beats(ranking.order[0], other):
        return "is significant"
    if other in ranking.untested:
        return "could not be tested"
    if ranking.beats_uncorrected(ranking.order[0], other):
        return f"is not significant {CORRECTED}"
    return "is not significant"


def gap_text(ranking: Ranking, other: str, measure: str, percent: bool, with_test: bool) -> str:
    """Return what follows the name of a method in a sentence on its gap, without a full stop."""
    best, gap = ranking.order[0], gap_of(ranking, other, measure, percent)
    is_steadier = other in steadier_rivals(ranking)
    if gap is None or is_steadier:
        ours, theirs = (f"{ranking.reached(x)} of {counted(len(ranking.samples[x]), 'seed')}" for x in (best, other))
        text = f"never reaches the target, which {named(best)} reaches with {ours}"
        if ranking.reached(other):
            text = f"reaches the target with {theirs}, and {named(best)} with {ours}"
        return f"{text}; the gap {significance(ranking, other)}" if with_test and not is_steadier else text
    text, details = gap.form.format(gap.number), []
    if gap.estimate.bound:
        details.append("a run that misses the target counts with its whole budget")
    elif gap.interval:
        details.append(gap.interval)
    if not ranking.pair(best, other).seeds:
        details.append("the seeds are not paired")
    if details:
        text += f" ({'; '.join(details)})"
    return f"{text}, which {significance(ranking, other)}" if with_test else text


def mean_text(ranking: Ranking, label: str, percent: bool) -> str:
    """Return the mean of a method with its unit, for a sentence."""
    if percent and ranking.metric:
        return f"{rounded(100 * ranking.estimates[label].value, '.1f')} %"
    return estimate_text(ranking, label).replace("> ", QUALIFIERS[">"]) + unit_text(ranking)


def unit_text(ranking: Ranking) -> str:
    """Return the unit of a ranking with a space in front; empty without one."""
    return f" {ranking.unit.replace('bytes', 'MB')}".rstrip()
