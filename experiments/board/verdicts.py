"""Computes what a published number measures from our runs, and the verdict. ``README.md`` states the rule."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import fmean

from experiments.board.results import Curve
from fedsim.runs.grouping.groups import Interval

TARGET = 97.0
"""The accuracy in percent to which the measure ``rounds`` counts."""

POINTS = (0.5, 5.0)
"""The smallest and the largest margin of an accuracy, in percentage points."""

SHARES = (0.1, 0.25)
"""The smallest and the largest margin of a number of rounds, as shares of the published number."""


@dataclass(frozen=True)
class Claim:
    """A published number, and one line of the table.

    Attributes:
        study: name of the study file, which begins with the number of the row.
        method: label in the study.
        source: where the number is published.
        setting: what was run, in a few words.
        published: the number.
        spread: what the source gives after ``±``; 0 for nothing.
        measure: ``final``, ``best``, ``late`` (the mean of the last fifth of the rounds), ``rounds`` (to ``TARGET``),
            or a round for the accuracy after it.
        unverified: why the number is no reference; empty if it is one.
        against: name of the claim with which the direction is compared; None for none.
        explanation: what explains a difference.
    """

    study: str
    method: str
    source: str
    setting: str
    published: float
    spread: float = 0.0
    measure: str | int = "final"
    unverified: str = ""
    against: str | None = None
    explanation: str = ""

    @property
    def row(self) -> str:
        """The number of the row."""
        return self.study.partition("-")[0]

    @property
    def margins(self) -> tuple[float, float]:
        """The smallest and the largest difference from the published number that can count as agreement."""
        return (SHARES[0] * self.published, SHARES[1] * self.published) if self.measure == "rounds" else POINTS

    def value(self, curve: Curve) -> float:
        """Return the measure of one run; infinite for a run that misses the target."""
        if isinstance(self.measure, int):
            return curve[self.measure]
        last = max(curve)
        return {
            "final": curve[last],
            "best": max(curve.values()),
            "late": fmean(accuracy for at, accuracy in curve.items() if at > 0.8 * last),
            "rounds": min((at for at, accuracy in curve.items() if accuracy >= TARGET), default=math.inf),
        }[self.measure]


def _half(interval: Interval) -> float:
    """Return the half-width; 0 for one seed, or if a run has missed the target."""
    return interval.half if math.isfinite(interval.half) else 0.0


def verdict(claim: Claim, ours: Interval, other: tuple[Claim, Interval] | None = None) -> str:
    """Return the verdict, given our result, and the claim that ``claim.against`` names with our result for it."""
    if not ours.n:
        return "not run"
    smallest, largest = claim.margins
    noise = claim.spread + _half(ours)
    if not claim.unverified and abs(ours.mean - claim.published) <= min(max(noise, smallest), largest):
        return "reproduced"
    if other is not None and other[1].n:
        theirs, own = claim.published - other[0].published, ours.mean - other[1].mean
        if theirs * own > 0 and min(abs(theirs), abs(own)) > smallest and abs(own) > _half(ours) + _half(other[1]):
            return "direction only"
    return "not reproduced"
