"""Computes what a private run of 0.1.0 or 0.2.0 has released, for a run that starts from its model.

Unlike the steps, this needs the accountant, and lies above ``communication``.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from fedsim.communication.privacy import Releases, composed_epsilon, epsilon


def releases_of(run: Any, guarantee: Any) -> Releases:
    """Return the releases that give the epsilon of a ``Run`` with this ``Guarantee``."""
    noise = guarantee.noise_multiplier / (2 if guarantee.neighbours == "replace" else 1)
    low, high = 0, 2**40
    while low < high:
        middle = (low + high) // 2
        is_less = epsilon(middle, noise, guarantee.delta) < guarantee.epsilon * (1 - 1e-9)
        low, high = (middle + 1, high) if is_less else (low, middle)
    rate = min(1.0, run.config["cohort"] / max(1, int(np.count_nonzero(run.clients["samples"]))))
    for releases in (Releases(low, noise, 1.0), Releases(run.summary["version"], noise, rate)):
        if math.isclose(composed_epsilon([releases], guarantee.delta), guarantee.epsilon, rel_tol=1e-9):
            return releases
    raise ValueError("no releases give this epsilon")
