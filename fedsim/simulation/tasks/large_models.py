"""Decides which runs save memory by training few tasks at a time, and by adding updates to a running sum.

Both decisions depend on the configuration only, never on the free memory, so that a run can be repeated to the bit.
"""

from __future__ import annotations

from fedsim.aggregation import Mean
from fedsim.communication.privacy import PrivateMean
from fedsim.core.process.memory import LARGE_MODEL
from fedsim.core.user_code.shortcuts import Override, ending_override
from fedsim.core.vectors import Layout
from fedsim.simulation.selection import Oort, Selection
from fedsim.strategy import Asynchronous, Strategy, Synchronous


def large_bytes(layout: Layout) -> int:
    """Return the bytes of a large model's vector in memory; 0 if the model is small."""
    size = layout.size * layout.dtype.itemsize
    return size if size >= LARGE_MODEL else 0


def sums_on_arrival(strategy: Strategy, selection: Selection, layout: Layout) -> bool:
    """Return whether updates are added to running sums when they arrive, because no code needs them one by one."""
    return may_sum(strategy, selection, layout) and override_of_sums(strategy) is None


def may_sum(strategy: Strategy, selection: Selection, layout: Layout) -> bool:
    """Return whether a run has running sums unless the strategy has an :func:`override_of_sums`."""
    selection_reads = selection.redefines(Selection, "on_used") and selection.redefines(Oort, "on_used")
    return (
        large_bytes(layout) > 0
        and type(strategy.aggregator) in (Mean, PrivateMean)
        and not selection_reads
        and strategy.redefines(Strategy, "weights_on_arrival")
    )


def override_of_sums(strategy: Strategy) -> Override | None:
    """Return a method that sees replies, and whose class does not define ``weights_on_arrival``; None without any."""
    bases = Strategy, Synchronous, Asynchronous
    return ending_override(strategy, strategy.methods_with_replies, "weights_on_arrival", described=bases)
