"""Decides which runs save memory by training few tasks at a time, and by adding updates to a running sum.

Both decisions depend on the configuration only, never on the free memory, so that a run can be repeated to the bit.
"""

from __future__ import annotations

from typing import Any

from fedsim.aggregation import Mean
from fedsim.communication.privacy import PrivateMean
from fedsim.core.process.memory import LARGE_MODEL
from fedsim.core.vectors import Layout
from fedsim.simulation.selection import Oort, Selection
from fedsim.strategy import Asynchronous, Strategy, Synchronous


def large_bytes(layout: Layout) -> int:
    """Return the bytes of a large model's vector in memory; 0 if the model is small."""
    size = layout.size * layout.dtype.itemsize
    return size if size >= LARGE_MODEL else 0


def sums_on_arrival(strategy: Strategy, selection: Selection, layout: Layout) -> bool:
    """Return whether updates are added to running sums when they arrive, because no code needs them one by one."""
    selection_reads = selection.redefines(Selection, "on_used") and selection.redefines(Oort, "on_used")
    return (
        large_bytes(layout) > 0
        and type(strategy.aggregator) in (Mean, PrivateMean)
        and not selection_reads
        and _needs_only_sums(strategy)
    )


def _needs_only_sums(strategy: Strategy) -> bool:
    """Return whether each method that sees replies is from a class that also defines ``weights_on_arrival``."""
    names = {*strategy.methods_with_replies}
    if names & vars(strategy).keys() or not strategy.redefines(Strategy, "weights_on_arrival"):
        return False
    for cls in type(strategy).__mro__:
        defined = names & vars(cls).keys()
        originals: dict[str, Any] | None = vars(cls).get("_originals")  # only fedsim's classes have them
        if originals is not None and any(vars(cls)[name] is not originals.get(name) for name in defined):
            return False  # a function was assigned to the class
        if defined and cls not in (Strategy, Synchronous, Asynchronous) and "weights_on_arrival" not in vars(cls):
            return False
    return True
