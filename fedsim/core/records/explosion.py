"""Detects a loss that explodes, from the metrics of a run. Runs announce it, and reports mark such runs.

The *growth* of a loss is its increase since the first evaluation, in units of its first value, or of 1 if that is
smaller: the loss of a trained model may multiply without harm. A run has diverged if a loss ends non-finite, or if it
has grown by ``SMALL_GROWTH`` at some time and not recovered. With clients of few classes, however, the loss can be
large while the accuracy rises. A run that has learnt therefore only counts if a loss has grown by ``LARGE_GROWTH``, or
if the loss of the server's model ends with ``FINAL_GROWTH``.

It has also diverged if all updates were rejected, which is the only case that is detected with ``eval_every=0``.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence

import numpy as np

from fedsim.core.records.directions import direction

SMALL_GROWTH, FINAL_GROWTH, LARGE_GROWTH = 5.0, 10.0, 100.0

CERTAIN_GROWTH = 1000.0
"""A growth that is announced at once. A smaller one is announced at the end of the run, because it may recover."""

RECOVERED = 0.1
"""A loss has recovered if it ends below its first value by this share. A network whose units have all died after an
explosion is back at about its first loss."""

LEARNT = 0.1
"""A run has learnt if a metric such as the accuracy has risen by this much."""

ALL_REJECTED = "all updates were rejected"


def watched(columns: Collection[str]) -> list[str]:
    """Return the columns that show an explosion: the test losses of all views, or else their distances.

    Losses on the examples of single clients are left out, because they can be large for models that learn.
    """
    of_views = [name for name in columns if not {"client", "val"}.intersection(name.split("_"))]
    losses = [name for name in of_views if name.rpartition("_")[2] == "loss"]
    if "loss" in losses:
        losses = [name for name in losses if name not in ("personal_loss", "train_loss")]
    return losses or [name for name in of_views if name.rpartition("_")[2] == "distance"]


def growth(first: float, value: float) -> float:
    """Return the growth of a loss: infinite if it is no longer finite, and 0 if it never was."""
    if not math.isfinite(first):
        return 0.0
    return (value - first) / max(abs(first), 1.0) if math.isfinite(value) else math.inf


def describe_growth(column: str, first: float, value: float) -> str:
    """Return a text such as ``loss rose from 2.3 to 4.1e+07``."""
    return f"{column} rose from {first:.3g} to {value:.3g}" if math.isfinite(value) else f"{column} is not finite"


def explosion(
    metrics: Mapping[str, Sequence[float]], outcomes: Mapping[str, float], stated: Mapping[str, str]
) -> str | None:
    """Return a text that says how a run has diverged; None if it has not.

    Args:
        metrics: the values of each metric in the order of time, without the evaluations that lack the metric.
        outcomes: number of tasks by outcome.
        stated: the directions of metrics that the problem states.
    """
    metrics = {name: values for name, values in metrics.items() if len(values)}
    has_learnt = any(
        values[-1] - values[0] >= LEARNT for name, values in metrics.items() if direction(name, stated) == "larger"
    )
    for name in watched(metrics):
        values = metrics[name]
        first, last = values[0], values[-1]
        peak = float(np.fmax.reduce(values)) if math.isfinite(last) else last
        has_recovered = math.isfinite(last) and last < first - RECOVERED * abs(first)
        was_large = growth(first, peak) >= (LARGE_GROWTH if has_learnt else SMALL_GROWTH)
        if (was_large and not has_recovered) or (name == "loss" and growth(first, last) >= FINAL_GROWTH):
            return describe_growth(name, first, peak)
    # If the clients' models overflow within one task, the server rejects them, and its own loss never changes.
    if outcomes.get("rejected") and not outcomes.get("applied"):
        return ALL_REJECTED
    return None
