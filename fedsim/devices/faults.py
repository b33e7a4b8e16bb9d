"""Tasks that are lost because a client drops out, goes offline or raises an error."""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_choice, check_number, check_seconds
from fedsim.core.event_queue import to_ns
from fedsim.core.randomness import Ids, Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable

DROPOUT_TIMES = ("before", "during", "after")
"""When a client can drop out, relative to its local training."""


class Faults(Overridable, Recorded):
    """What happens to the tasks of clients that drop out, go offline or raise an error.

    Args:
        dropout: probability that the client drops out, for each task independently.
        when: the client drops out ``before`` the local training, ``during`` it, ``after`` it and before the upload,
            or at ``any`` of the three with equal probability.
        on_offline: what happens to the task of a client that goes offline: ``finish``, ``lose`` or ``pause``;
            default: ``lose``, but ``finish`` with slotted availability models, which only state when a client can start
            a task.
        detect: seconds until the server notices a loss.
        on_error: what happens if a client's local code raises an error: ``fail`` ends the run, ``drop`` loses the task
            (outcome ``failed``).
    """

    def __init__(
        self,
        dropout: float = 0.0,
        when: str = "during",
        on_offline: str | None = None,
        detect: float = 0.0,
        on_error: str = "fail",
    ) -> None:
        self.dropout = check_number("dropout", dropout, minimum=0, maximum=1)
        self.when = check_choice("when", when, (*DROPOUT_TIMES, "any"))
        self.on_offline = (
            None if on_offline is None else check_choice("on_offline", on_offline, ("finish", "lose", "pause"))
        )
        self.detect = check_seconds("detect", detect, minimum=0)
        self.detect_ns = to_ns(self.detect)
        self.on_error = check_choice("on_error", on_error, ("fail", "drop"))

    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Set the source of random numbers."""
        self._randomness = randomness

    def dropouts(self, clients: Ids, nth: NDArray[np.int64]) -> float | NDArray[np.float64]:
        """Return which share of its local training each client completes before it drops out, ``[k]``.

        The share is 0 for a client that drops out before the training, in (0, 1) during the training, 1 after the
        training, and infinity for a client that does not drop out. If this is the same for all clients, the result may
        be a single number.

        Args:
            clients: ids of the clients, ``[k]``.
            nth: number of tasks that each client had before, ``[k]``.
        """
        if self.dropout == 0:
            return math.inf
        dropout_draw, when_draw, share = self._randomness("faults.dropout", clients, nth).uniform(3).T
        # The time of each dropout, as an index in DROPOUT_TIMES.
        when = np.minimum(3 * when_draw, 2).astype(np.int8) if self.when == "any" else DROPOUT_TIMES.index(self.when)
        return np.where(dropout_draw <= self.dropout, np.choose(when, [0.0, share, 1.0]), math.inf)
