"""The statistics of the report by site: paired differences of any metric, their intervals, and Holm's procedure.

A *unit* is a group of rows such as a patient, or else a row. Each run stores a site's metric without each of some
parts of its units. This jackknife gives the variance of a difference, also for a metric of pairs such as AUC.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from scipy.special import stdtr, stdtrit

from fedsim.runs.grouping.paired import ALPHA, POWER

FEWEST_UNITS = 10
"""A difference on fewer units gets no interval."""

SMALL, MOST_LEFT_OUT, COSTLY = 0.5, 10, 1.5
"""Of the sites below this share of the median size, the mean may leave out so many, if they raise its detectable gain
by more than this factor."""

SHARED_TRAINING = 2.0
"""The factor on the variance of a cross-validation. A unit is tested once, but also trains the other folds' models, so
each pair of units counts twice. Without it, a seventh of all reports on noise would decide a site."""


class Score(NamedTuple):
    """The metric of one run at one site, and the same without each part of the site's test units, if it is known."""

    value: float
    without: Sequence[float] = ()


Scores = Mapping[str, Mapping[Any, Score]]
"""The finite scores of a method at a site, by seed and fold."""


class Spread(NamedTuple):
    """The variance of an estimate, NaN if it is unknown, and its degrees of freedom."""

    variance: float = math.nan
    freedom: float = math.inf


class Gain(NamedTuple):
    """A difference, and its interval if it has one."""

    value: float = math.nan
    low: float = math.nan
    high: float = math.nan
    detectable: float = math.nan
    """The true difference that these data would decide with the probability ``POWER``."""

    @property
    def answer(self) -> str:
        """``gains``, ``loses`` or ``unclear``; empty if there is nothing to compare."""
        if math.isnan(self.value):
            return ""
        return "gains" if self.low > 0 else "loses" if self.high < 0 else "unclear"


@dataclass(frozen=True)
class Difference:
    """One method less another, at one site or as a mean over sites.

    Attributes:
        value: the mean over folds and seeds.
        by_seed: the mean over folds for each seed.
        units: the number of test units.
        of_units: the spread that the sample of these units causes.
        redrawn: if each seed draws its test rows from the same pool, their number over that of the training rows.
    """

    value: float
    by_seed: Mapping[str, float]
    units: int
    of_units: Spread
    redrawn: float = 0.0

    @property
    def spread(self) -> Spread:
        """The spread from units and seeds together."""
        count = len(self.by_seed)
        if count < 2:
            return Spread() if self.redrawn else self.of_units
        # Redrawn test rows overlap, which Nadeau and Bengio (2003) correct in this way.
        of_seeds = Spread(float(np.var(list(self.by_seed.values()), ddof=1)) * (1 / count + self.redrawn), count - 1)
        return of_seeds if self.redrawn else _sum([self.of_units, of_seeds])


def difference(ours: Scores, theirs: Scores, units: int, redrawn: float = 0.0) -> Difference | None:
    """Return the difference over the common seeds and folds of two methods; None if they have no fold in common."""
    pairs = {seed: (ours[seed], theirs[seed]) for seed in ours if seed in theirs}
    # Other seeds are independent, so any pairing is valid.
    pairs = pairs or dict(zip(ours, zip(ours.values(), theirs.values(), strict=False), strict=False))
    sides = [side for pair in pairs.values() for side in pair]
    if not sides:
        return None
    folds = [fold for fold in sides[0] if all(fold in side for side in sides)]
    if not folds:
        return None
    gaps = np.array([[a[fold].value - b[fold].value for fold in folds] for a, b in pairs.values()])
    of_units = Spread()
    if all(len({len(side[fold].without) for side in sides}) == 1 and len(sides[0][fold].without) for fold in folds):
        with np.errstate(invalid="ignore"):
            without = [np.mean([np.subtract(a[k].without, b[k].without) for a, b in pairs.values()], 0) for k in folds]
        of_units = _jackknife(gaps.mean(0), without)
    by_seed = dict(zip(pairs, gaps.mean(1).tolist(), strict=True))
    return Difference(float(gaps.mean()), by_seed, units, of_units, redrawn)


def _jackknife(values: Any, without: Sequence[Any]) -> Spread:
    """Return the spread of the mean of ``values [folds]``, given each of them without each of its parts."""
    folds, squares, freedom = len(values), [], 0
    for each in without:
        if len(known := each[np.isfinite(each)]) > 1:
            squares += ((len(known) - 1) / len(known) * ((known - known.mean()) / folds) ** 2).tolist()
            freedom += len(known) - 1
    # Without its only event or its only patient, a fold has no metric, and drops out of the mean.
    if dropping := [value for value, each in zip(values, without, strict=True) if not np.isfinite(each).all()]:
        if folds == 1:
            return Spread()
        squares += [(value - values.mean()) ** 2 / (folds * (folds - 1)) for value in dropping]
        freedom += len(dropping) - 1
    if not squares:
        return Spread()
    # Satterthwaite's rule: if a few events cause most of the variance, it is as uncertain as that of a few values.
    variance, noise = sum(squares), len(squares) * float(np.var(squares))
    effective = min(freedom, 2 * variance**2 / noise) if noise else freedom
    return Spread(variance * (SHARED_TRAINING if folds > 1 else 1), max(1, effective))


def _sum(spreads: Sequence[Spread]) -> Spread:
    """Return the spread of a sum of independent terms, by Satterthwaite's rule."""
    variance, noise = sum(each.variance for each in spreads), sum(each.variance**2 / each.freedom for each in spreads)
    return Spread(variance, variance**2 / noise if noise > 0 else math.inf)


def mean_difference(of_sites: Sequence[Difference], sites_per_unit: float = 1.0) -> Difference | None:
    """Return the unweighted mean over sites; None without any.

    ``sites_per_unit`` is the mean number of sites at which a unit has test rows. The variance grows by at most this.
    """
    if not (count := len(of_sites)):
        return None
    values = [each.value for each in of_sites]
    seeds = [seed for seed in of_sites[0].by_seed if all(seed in each.by_seed for each in of_sites)]
    by_seed = {seed: sum(each.by_seed[seed] for each in of_sites) / count for seed in seeds}
    variance, freedom = _sum([each.of_units for each in of_sites])
    of_units, redrawn = Spread(variance / count**2, freedom), sum(each.redrawn for each in of_sites) / count
    if math.isnan(variance) and count > 1:  # the differences between the sites include the chance of their rows
        of_units, redrawn = Spread(SHARED_TRAINING * float(np.var(values, ddof=1)) / count, count - 1), 0.0
    of_units = of_units._replace(variance=of_units.variance * sites_per_unit)
    return Difference(sum(values) / count, by_seed, sum(each.units for each in of_sites), of_units, redrawn)


def too_small(of_sites: Sequence[Difference | None]) -> list[int]:
    """Return the positions of the fewest small sites without which the mean over sites is far more precise.

    All sites have equal weight in the mean, so the noise of one tiny site could hide a gain of all others. The choice
    depends on sizes and variances, and not on the gains.
    """
    known = {at: each for at, each in enumerate(of_sites) if each is not None}
    usual = np.median([each.units for each in known.values()] or [0])
    small = sorted((at for at in known if known[at].units < SMALL * usual), key=lambda at: known[at].units)
    choices = [small[:count] for count in range(min(len(small), MOST_LEFT_OUT) + 1)]
    means = (mean_difference([each for at, each in known.items() if at not in choice]) for choice in choices)
    sizes = np.nan_to_num([decide([each])[0].detectable for each in means], nan=math.inf)
    return choices[int(np.argmax(sizes <= COSTLY * sizes.min()))]


def decide(differences: Sequence[Difference | None], largest: float = math.inf) -> list[Gain]:
    """Return the gains of a family of claims, of which any is wrongly decided with a probability of at most ``ALPHA``.

    Each interval has the level at which Holm's procedure tests its claim, so it excludes 0 if the claim is decided.
    It ends at ``largest``, the greatest difference that is possible in either direction.
    """
    gains = [Gain() if each is None else Gain(each.value) for each in differences]
    tests = []
    for at, each in enumerate(differences):
        if each is not None and each.units >= FEWEST_UNITS:
            variance, freedom = each.spread
            # Equal differences on all units or seeds are a matter of few values, and no proof.
            if (error := math.sqrt(variance)) > 1e-9 * abs(each.value) + 1e-12:
                tests.append((float(stdtr(freedom, -abs(each.value) / error)), at, error, freedom))
    remaining = len(tests)
    for _, at, error, freedom in sorted(tests):
        value, half = gains[at].value, error * float(stdtrit(freedom, 1 - ALPHA / (2 * remaining)))
        low, high = max(value - half, -largest), min(value + half, largest)
        gains[at] = Gain(value, low, high, half + error * float(stdtrit(freedom, POWER)))
        remaining -= abs(value) > half
    return gains
