"""Deals examples to the folds of a cross-validation, and describes the test examples of a split."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from fedsim.core.randomness import Randomness
from fedsim.data.splitting.holding_out import Indices


class Tested(NamedTuple):
    """What the intervals of a report need to know about the test examples.

    Attributes:
        groups: the group of each test example, such as its patient, ``[m]``; None if the examples are independent.
        fold: the fold that they are, and the number of folds; None without cross-validation.
    """

    groups: Indices | None = None
    fold: tuple[int, int] | None = None


def deal(folds: int, groups: Indices, sites: Indices, strata: Indices) -> Indices:
    """Return the fold of each example, given its group, site and stratum, ``[n]`` each. No seed changes the result.

    The groups are sorted by site and stratum and dealt in turn, so the folds differ by at most one group in each
    stratum of each site. A group counts for the site of its first example, and for its rarest stratum.
    """
    _, first, group = np.unique(groups, return_index=True, return_inverse=True)
    rarity = np.argsort(np.argsort(np.bincount(strata), kind="stable"))[strata]
    stratum = np.full(len(first), rarity.max())
    np.minimum.at(stratum, group, rarity)
    fold = np.empty(len(first), dtype=np.int64)
    order = np.lexsort((Randomness(0)("folds").permutation(len(first)), stratum, sites[first]))
    fold[order] = np.arange(len(first)) % folds
    return fold[group]
