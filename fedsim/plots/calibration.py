"""The calibration plot: whether predicted probabilities equal the shares of examples for which they come true."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Unpack

import numpy as np
from matplotlib.axes import Axes

from fedsim.core.errors import ConfigError, one_line
from fedsim.plots.estimates import _marker
from fedsim.plots.legends import explain_lines
from fedsim.plots.lines import Looks
from fedsim.plots.options import StyleOptions, check_style
from fedsim.plots.style import axes_for, axis_label, format_axes, label_size
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Runs, as_groups
from fedsim.runs.results import Floats


def calibration(runs: Runs, ax: Axes | None = None, **style: Unpack[StyleOptions]) -> Axes:
    """Draw for each group with a shared model the observed share against the predicted probability, on the test set.

    The probability is that of the positive class, or else that of the predicted class. A point stands for the examples
    in a tenth of its range, over all seeds, and its area grows with their number.

    Raises:
        ConfigError: if no run has measured its calibration.
    """
    check_style(style, StyleOptions.__annotations__)
    drawn = axes_for(ax, height=3)
    looks = Looks(as_groups(runs), style, ax)
    groups = looks.select(looks.groups)
    found = {label: [run for run in group if _bins(run) is not None] for label, group in groups.items()}
    groups = {label: group for label, group in found.items() if group}
    if not groups:
        raise ConfigError(
            "calibration: no run has measured it; it needs a complete run with one shared model, and two classes or "
            "'problem.metrics=[accuracy,brier_score]'"
        )
    drawn.plot([0, 1], [0, 1], color="#BBBBBB", linewidth=0.6)
    for label, group in groups.items():
        line = looks.line(label)
        rows, predicted, observed = np.sum([_bins(run) for run in group], axis=0)  # type: ignore[arg-type]
        x, y, share = (
            each[rows > 0] for each in (predicted / rows.clip(1), observed / rows.clip(1), rows / rows.sum())
        )
        for *point, size in zip(x, y, np.sqrt(5 + 150 * share), strict=True):
            drawn.plot(*point, linestyle="none", zorder=4, **_marker(line) | {"markersize": size})
        line.set(data=(x, y), markevery=[])
        drawn.add_line(line)
    subject = _subject([run for group in groups.values() for run in group])
    drawn.set_xlabel(axis_label(drawn, f"predicted probability of {subject}", ax is None), fontsize=label_size())
    drawn.set_ylabel("observed share in the test set", fontsize=label_size())
    format_axes(drawn, from_zero=False)
    explain_lines(drawn, groups, looks, "", ax is None)
    return drawn


def _bins(run: Run) -> Floats | None:
    """Return the examples, the sum of their probabilities, and the hits in each bin, ``[3, 10]``."""
    try:
        bins = [run.summary["calibration"][name] for name in ("rows", "predicted", "observed")]
        return np.array(bins, dtype=np.float64).reshape(3, 10)
    except (LookupError, TypeError, ValueError):  # the file of another person may contain anything
        return None


def _subject(runs: Sequence[Run]) -> str:
    first, *others = {str(run.summary["calibration"].get("of") or "the predicted class") for run in runs}
    return "each run's class" if others else one_line(first)[:30]
