"""The Markov chain and the cycle in slots, which ``markov``, ``cyclic`` and ``label_correlated`` share."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from fedsim.core.randomness import Ids
from fedsim.devices.availability.base import States
from fedsim.devices.availability.slotted import Slotted

Numbers = float | NDArray[np.float64]
"""One number for all clients, or ``[clients]``."""

Counts = int | NDArray[np.int64]
"""The same for whole numbers."""


def markov_states(
    model: Slotted, ids: Ids, slot_number: int, before: States | None, *, share: Numbers, leave: Numbers, come: Numbers
) -> States:
    """Return :meth:`Slotted.states` for the probabilities to start online, to go offline and to come online."""
    if before is None:
        return model._randomness("availability.start", ids).uniform() <= share
    return before ^ (model.uniform(ids, slot_number) <= np.where(before, leave, come))


def cyclic_states(slot_number: int, first: NDArray[np.int64], online: Counts, cycle: Counts) -> States:
    """Return the states of clients that are online for ``online`` slots from the slot ``first`` of each ``cycle``."""
    return (slot_number - first) % cycle < online
