"""Gives a server's weighted sum over clients other weights, when the clients' numbers of examples change."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.core.vectors import widened
from fedsim.federation import Federation, Reply


class ClientTerms:
    """The terms ``v_i`` of a sum ``sum_i p_i v_i`` that a server updates by their changes, such as SCAFFOLD's ``c``.

    The ``p_i`` are those of :func:`fedsim.objective_weights`, and each ``v_i`` is 0 at first. A client that joins only
    scales the sum. So the terms are only stored with sample weights, in runs in which these can change.

    Args:
        fed: the federation at the start of the run; None stores no terms.
        weighting: ``samples`` or ``uniform``.
    """

    def __init__(self, fed: Federation | None = None, weighting: str = "uniform") -> None:
        is_needed = fed is not None and fed.samples_may_change and weighting == "samples"
        self._terms: dict[int, Tensor] | None = {} if is_needed else None

    def add(self, replies: Sequence[Reply], changes: Sequence[Tensor]) -> None:
        """Add a change ``[d]`` to the term of each reply's client."""
        if self._terms is not None:
            for reply, change in zip(replies, changes, strict=True):
                self._terms[reply.client] = widened(change) + self._terms.get(reply.client, 0.0)

    def reweighted(self, total: Tensor, before: NDArray[np.int64], after: NDArray[np.int64], weighting: str) -> Tensor:
        """Return the sum for the numbers of examples ``after``, given the sum ``total`` for those ``before``."""
        old, new = (each if weighting == "samples" else np.sign(each) for each in (before, after))
        count = float(new.sum()) or 1.0
        result = total * (float(old.sum()) / count)
        for client in np.flatnonzero((old != new) & (old > 0)).tolist():
            if self._terms is None:
                raise ConfigError(
                    f"client {client} has a new weight, but the server has not stored its part of the sum of all "
                    "clients' states; restore the client's data, or start a new deployment with initial=FILE"
                )
            term = self._terms.get(client, 0.0)
            result = result + term * (float(new[client] - old[client]) / count)
        return result
