"""Holds examples out so that no group is on both sides, and no example is trained on that is later than a held one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.randomness import Draw

Indices = NDArray[np.int64]
Mask = NDArray[np.bool_]

LARGE = 4
"""A group is large if it has more than so many times the examples of the median group."""


@dataclass(frozen=True, eq=False)
class Ties:
    """What ties examples to one side of a split.

    Attributes:
        groups: number of each example's group, ``[n]``; None if there are no groups.
        times: time of each example, ``[n]``; None if their order does not matter.
        keeps_large: whether :meth:`split` keeps a large group that by itself exceeds the share.
        are_copies: whether a group consists of the copies of one example, which several clients share.
    """

    groups: Indices | None = None
    times: NDArray[Any] | None = None
    keeps_large: bool = field(default=True, compare=False)
    are_copies: bool = field(default=False, compare=False)

    def __len__(self) -> int:
        return max(len(each) for each in (self.groups, self.times) if each is not None)

    def of(self, rows: Indices) -> Ties:
        """Return the ties of some examples."""
        groups, times = (None if each is None else each[rows] for each in (self.groups, self.times))
        return Ties(groups, times)

    @property
    def too_few(self) -> str:
        """The reason for a message if :meth:`split` holds nothing out."""
        if self.are_copies:
            return "the clients have only one example"
        if self.times is None:
            return "all rows are of one group (data.group)"
        if self.groups is None:
            return "all rows have the same time (data.time)"
        return "no group (data.group) has rows after a time (data.time) before which another group has rows"

    def split(
        self, share: float, draw: Draw, sites: Indices | None, classes: Indices | None, of_each_site: bool = False
    ) -> tuple[Indices, Indices]:
        """Return the positions of the examples that are kept, and of those that are held out, both ascending.

        With groups and times, some examples may be in neither. If no split is possible, none is held out.

        Args:
            share: the share to hold out: of the groups, or with times of the examples.
            draw: random numbers.
            sites: site of each example; each site gives this share of its groups. None if there are none.
            classes: the same for classes.
            of_each_site: whether each site with at least three groups gives one.
        """
        if self.times is not None:
            is_held = _latest(self.times, share)
            is_kept = ~is_held
        if self.groups is not None and len(self.groups):
            groups = np.unique(self.groups, return_inverse=True)[1]
            order = draw.permutation(int(groups.max()) + 1)
            if self.times is None:
                is_held = _some_groups(groups, share, order, sites, classes, of_each_site)[groups]
                is_small = ~too_large(groups, share)
                if self.keeps_large and 2 * (is_held & ~is_small).sum() > is_held.sum():
                    # The other groups give the share of all examples, as far as half of them can.
                    small, of_small = Ties(groups[is_small], keeps_large=False), min(0.5, share / is_small.mean())
                    own_sites, own_classes = (None if each is None else each[is_small] for each in (sites, classes))
                    held = small.split(of_small, draw, own_sites, own_classes, of_each_site)[1]
                    is_held = np.isin(np.arange(len(groups)), np.flatnonzero(is_small)[held])
                is_kept = ~is_held
            else:
                is_late = _late_groups(groups, is_held, share, order)[groups]
                is_kept, is_held = is_kept & ~is_late, is_held & is_late
        if not is_kept.any() or not is_held.any():
            return np.arange(len(is_kept)), np.arange(0)
        return np.flatnonzero(is_kept), np.flatnonzero(is_held)


def too_large(groups: Indices, share: float) -> Mask:
    """Return which examples are of a large group that has more than ``share`` of all examples."""
    _, group, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    return np.asarray(sizes[group] > max(share * len(groups), LARGE * np.median(sizes)))


def _latest(times: NDArray[Any], share: float) -> Mask:
    """Return which examples are at or after the time that divides them most nearly by ``share``."""
    values, counts = np.unique(times, return_counts=True)
    if len(values) < 2:
        return np.zeros(len(times), dtype=bool)
    later = len(times) - np.cumsum(counts)[:-1]
    return np.asarray(times >= values[1 + np.abs(later - share * len(times)).argmin()])


def _some_groups(
    groups: Indices, share: float, order: Indices, sites: Indices | None, classes: Indices | None, of_each_site: bool
) -> Mask:
    """Return which groups are held out: evenly spaced ones in a list that is sorted by site, class and ``order``."""
    count, first = len(order), np.unique(groups, return_index=True)[1]
    site, label = np.zeros((2, count), dtype=np.int64)
    if sites is not None:
        _, leader, site = np.unique(sites[first], return_index=True, return_inverse=True)
        site = order[leader][site]  # the sites are in random order, too
    if classes is not None:  # a group counts for its rarest class
        label[:] = len(groups) * (classes.max() + 1) + classes.max()
        np.minimum.at(label, groups, np.bincount(classes)[classes] * (classes.max() + 1) + classes)
    steps = np.floor(share * np.arange(count + 1) + 0.5)
    is_held = np.empty(count, dtype=bool)
    is_held[np.lexsort((order, label, site))] = np.diff(steps) > 0
    if of_each_site and sites is not None:
        lacks = ~np.isin(sites[first], sites[is_held[groups]]) & (np.bincount(site)[site] >= 3)
        candidates = order[lacks[order]]
        is_held[candidates[np.unique(site[candidates], return_index=True)[1]]] = True
    if is_held.all() or not is_held.any():
        is_held[order[0]] ^= True
    return is_held


def _late_groups(groups: Indices, is_late: Mask, share: float, order: Indices) -> Mask:
    """Return which groups are held out: all that are only late, and then those with the most late examples."""
    sizes, late = np.bincount(groups), np.bincount(groups, is_late)
    ranked = np.lexsort((order, -late / sizes))
    count = 1 + int(np.abs(np.cumsum(sizes[ranked]) - share * len(groups)).argmin())
    count = max(1, min(max(count, int((late == sizes).sum())), int((late > 0).sum()), len(sizes) - 1))
    is_held = np.zeros(len(sizes), dtype=bool)
    is_held[ranked[:count]] = True
    return is_held
