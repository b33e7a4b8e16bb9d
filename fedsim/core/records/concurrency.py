"""How many clients a method may train at once."""

from __future__ import annotations

import math
from typing import NamedTuple

ALLOWANCE = "allowed_concurrency"
"""Key of a manifest: the fields of an :class:`Allowance`; None if the strategy states none."""


class Allowance(NamedTuple):
    """The number of clients that may train at once, and the setting from which it follows."""

    clients: int
    """The number of clients."""
    setting: str = ""
    """The key of the setting, such as ``strategy.concurrency``; empty if no setting changes the number."""
    factor: float = 1.0
    """The number of clients divided by the value of the setting."""

    def value_for(self, clients: int) -> int:
        """Return the smallest value of the setting that allows so many clients."""
        return math.floor(round((clients - 1) / self.factor, 9)) + 1
