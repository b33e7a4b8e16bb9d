"""The pacing functions of curricula, over examples or over clients."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from fedsim.core.checks import check_choice, check_number

PACING_CURVES: dict[str, Callable[[float], float]] = {
    "linear": lambda t: t,
    "quad": lambda t: t**2,
    "root": math.sqrt,
    "step": math.floor,
    "exp": lambda t: math.expm1(10 * t) / math.expm1(10),
    "log": lambda t: 1 + math.log(t + math.exp(-10)) / 10,
}
"""Functions that rise from 0 at ``t = 0`` to 1 at ``t = 1``."""


@dataclass(frozen=True)
class Pacing:
    """Pacing function of a curriculum: how many of ``n`` sorted items may be used, first a few and later all.

    After a share ``s`` of the training, these are the first ``n (b + (1 - b) curve(s / a))`` items, rounded down, but
    at least one. With ``b = 1`` these are always all items.

    Source: Vahidian et al. 2022 (arXiv 2212.12712), whose main setting is the default.

    Args:
        pacing: ``linear``, ``quad``, ``root``, ``step``, ``exp`` or ``log``, the curve.
        full_after: a, the share of the training after which all items may be used; above 1, the training ends earlier.
        first_share: b, the share of the items that may be used at the beginning.
    """

    pacing: str = "linear"
    full_after: float = 0.8
    first_share: float = 0.2

    def __post_init__(self) -> None:
        check_choice("pacing", self.pacing, PACING_CURVES)
        check_number("full_after", self.full_after, above=0)
        check_number("first_share", self.first_share, minimum=0, maximum=1)

    def __call__(self, items: int, progress: float) -> int:
        """Return how many of ``items`` may be used after the share ``progress`` of the training."""
        curve = PACING_CURVES[self.pacing]
        share = self.first_share + (1 - self.first_share) * curve(min(progress / self.full_after, 1))
        return min(max(int(items * share + 1e-9), 1), items)  # 0.29 * 100 is 28.999999999999996
