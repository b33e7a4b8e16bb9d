"""The table of all that a run spends. Limits, columns of ``metrics``, progress, studies and reports follow from it."""

from __future__ import annotations

from typing import NamedTuple

JOULES, BACKHAUL = "joules", "backhaul_bytes"

COMPUTATION, EXAMPLE_GRADIENTS = "computation", "example_gradients"
"""The name of the clients' computation in reports and figures, and that of its column in ``metrics``."""

GRADIENTS_PER_STEP = "gradients_per_step"
"""The key of a summary with the computation of the updates that have arrived, divided by their examples."""


class Ranked(NamedTuple):
    """The words with which reports rank methods by a cost until the target."""

    key: str
    """Its key in ``Report.rankings``."""
    word: str
    """As in "energy to target"."""
    multiple: str
    """As in "needs 2 times as much energy"."""
    unit: str = ""
    """The unit of its column. Reports show ``bytes`` as MB."""


class Cost(NamedTuple):
    """A total that only grows during a run."""

    column: str
    """Its name for ``Run.column``."""
    limit: str | None
    """The field of :class:`fedsim.Stop` that limits it; None if there is none."""
    is_whole: bool
    ranked: Ranked | None = None
    """None if reports do not rank by it."""
    is_optional: bool = False
    """True if an account counts it, so that only some runs have it in ``metrics`` and in their summary."""
    text: str = ""
    """For an optional cost: its part of ``Run.describe``, a format with the fields ``value`` and ``millions``."""
    if_missing: str = ""
    """For an optional cost with a limit: the error, with its remedy, for a run that has the limit and no account."""
    details: tuple[str, ...] = ()
    """Further numbers of the summary that ``Run.totals`` has with it."""


COSTS = [
    Cost("time", "time_limit", is_whole=False, ranked=Ranked("time", "time", "as long", "s")),
    Cost("round", "rounds", is_whole=True, ranked=Ranked("rounds", "rounds", "as many rounds")),
    Cost("updates", "updates", is_whole=True),
    Cost("bytes", "bytes", is_whole=True, ranked=Ranked("bytes", "traffic", "as much traffic", "bytes")),
    Cost(
        EXAMPLE_GRADIENTS,
        None,
        is_whole=False,
        ranked=Ranked(COMPUTATION, "computation", "as much computation", "example gradients"),
    ),
    Cost(
        JOULES,
        "joules",
        is_whole=False,
        ranked=Ranked("joules", "energy", "as much energy", "J"),
        is_optional=True,
        text="{value:,.1f} J",
        if_missing="energy is not counted; set costs=energy, and costs.train_watts if the devices have no watts",
        details=("wasted_joules", "largest_client_joules"),
    ),
    Cost(BACKHAUL, None, is_whole=True, is_optional=True, text="{millions:,.1f} MB on the backhaul"),
]


def optional_costs() -> dict[str, Cost]:
    """Return the costs that accounts count, by column."""
    return {each.column: each for each in COSTS if each.is_optional}


def limited_costs() -> dict[str, Cost]:
    """Return the costs that can end a run, by the name of their limit."""
    return {each.limit: each for each in COSTS if each.limit is not None}
