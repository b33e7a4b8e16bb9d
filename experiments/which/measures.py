"""The columns that the page shows for each study."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

from fedsim.report.computed.late import late_mean
from fedsim.report.computed.targets import Target, cost_to_target
from fedsim.runs import Run
from fedsim.runs.grouping.paired import Value


class Measure(NamedTuple):
    """A column of a table.

    Attributes:
        name: its heading.
        of: returns the number of a run, given the study's target.
        compared_by: ``difference`` or ``ratio``, if further columns compare each method with the baseline.
        digits: decimal places in the table, unless it has ratios.
        larger_is_better: which numbers win.
    """

    name: str
    of: Callable[[Run, Target], Value | None]
    compared_by: str | None = None
    digits: int = 1
    larger_is_better: bool = False


def cost(name: str, column: str) -> Measure:
    """Return the measure with a column's value at the target."""
    return Measure(name, lambda run, target: cost_to_target(run, target, column), "ratio")


def final_percent(name: str, column: str) -> Measure:
    """Return the measure with an accuracy at the end of a run."""
    return Measure(name, lambda run, _: Value(100 * run.column(column)[-1]), "difference", larger_is_better=True)


ACCURACY = Measure(
    "accuracy [%]", lambda run, _: Value(100 * late_mean(run, "accuracy")), "difference", larger_is_better=True
)
OWN_ACCURACY = Measure(
    "accuracy on own test examples [%]",
    lambda run, _: Value(100 * late_mean(run, "personal_accuracy")),
    "difference",
    larger_is_better=True,
)
SLOW_ACCURACY = Measure(
    "slow classes [%]",
    lambda run, _: Value(100 * late_mean(run, "slow_accuracy")),
    "difference",
    larger_is_better=True,
)
TRAINING_LOSS = Measure("training loss", lambda run, _: Value(late_mean(run, "train_set_loss")), digits=2)
TRAFFIC = Measure("traffic [MB]", lambda run, _: Value(run.column("bytes")[-1] / 1e6), digits=0)
BACKHAUL = Measure("backhaul [MB]", lambda run, _: Value(run.column("backhaul_bytes")[-1] / 1e6), digits=0)
UPDATES = Measure("updates", lambda run, _: Value(run.column("updates")[-1]), digits=0)
DATA = (ACCURACY, cost("rounds to target", "round"))
PEERS = (final_percent("peers' accuracy [%]", "nodes_accuracy"), final_percent("mean model [%]", "accuracy"))

MEASURES = {
    "speeds": (cost("seconds to target", "time"), ACCURACY, TRAFFIC),
    "anarchic": (ACCURACY,),
    "jitter": (cost("seconds to target", "time"), ACCURACY, UPDATES),
    "rare": (SLOW_ACCURACY, ACCURACY, TRAINING_LOSS),
    "participation": (ACCURACY,),
    "skewed": DATA,
    "alike": DATA,
    "fedadmm": DATA,
    "rounds": (*PEERS, TRAFFIC),
    "traffic": (*PEERS, Measure("rounds", lambda run, _: Value(run.column("round")[-1]), digits=0)),
    "widths": (cost("seconds to target", "time"), cost("joules to target", "joules"), ACCURACY),
    "architectures": (OWN_ACCURACY, TRAFFIC),
    "edges": (cost("seconds to target", "time"), BACKHAUL, TRAFFIC, ACCURACY),
    "noise": (Measure("error [dB]", lambda run, _: Value(10 * math.log10(late_mean(run, "distance"))), "difference"),),
}
"""The columns of each study, by the name of its file."""
