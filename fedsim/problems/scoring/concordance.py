"""Computes Harrell's C."""

from __future__ import annotations

import numpy as np
from numpy.typing import ArrayLike


def concordance(risk: ArrayLike, duration: ArrayLike, event: ArrayLike) -> float:
    """Return the share of comparable pairs in which the earlier example has the higher risk; equal risks count half.

    A pair is comparable if the earlier duration ended with an event. Of equal durations, a censored one counts as
    later. The result is NaN without such pairs, or if a risk is NaN. All arguments are ``[n]``.
    """
    is_event = np.asarray(event) > 0
    if not is_event.any() or np.isnan(risk).any():
        return np.nan
    rank, count = np.unique(risk, return_inverse=True)[1], len(is_event)
    place = 2 * np.unique(duration, return_inverse=True)[1] + ~is_event
    pairs = halves = 0
    # Each pair is counted at the highest bit in which its places differ, so no array of all pairs is needed.
    for bit in range(int(place.max()).bit_length()):
        block, is_later = (place >> (bit + 1)) * count, (place >> bit) % 2 == 1
        later, is_earlier = np.sort((block + rank)[is_later]), is_event & ~is_later
        start, own = block[is_earlier], (block + rank)[is_earlier]
        first, below, up_to, end = (int(later.searchsorted(at).sum()) for at in (start, own, own + 1, start + count))
        pairs, halves = pairs + end - first, halves + below + up_to - 2 * first
    return halves / (2 * pairs) if pairs else np.nan
