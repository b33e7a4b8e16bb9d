"""Figures with a distribution for each group of runs: the staleness of updates, and a metric over clients."""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from fedsim.core.errors import ConfigError
from fedsim.plots.lines import group_lines
from fedsim.plots.style import FONT, add_group_legend, axes_for, figure_of, format_axes, literal
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Runs, as_groups, without_references
from fedsim.runs.results import Floats

MAXIMUM_BINS = 40
"""Maximum number of bars in a histogram."""


def staleness(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw a histogram for each group: the share of applied updates with each staleness, over all runs of the group.

    The staleness of an update is how many versions of the model were published between its download and its use.

    Raises:
        ConfigError: if no update was applied in a group.
    """
    groups = without_references(as_groups(runs))
    values = {label: _applied_staleness(label, group) for label, group in groups.items()}
    drawn = axes_for(ax)
    bin_width = math.ceil((max(each.max() for each in values.values()) + 1) / MAXIMUM_BINS)
    for each, line in zip(values.values(), group_lines(groups).values(), strict=True):
        shares = np.bincount((each // bin_width).astype(np.int64)) / each.size
        edges = np.arange(len(shares) + 1) * bin_width - 0.5
        line.set_data(np.repeat(edges, 2), np.concatenate([[0], np.repeat(shares, 2), [0]]))
        line.set_marker("none")
        drawn.add_line(line)
        if len(values) <= 3:  # more overlapping areas could not be distinguished
            drawn.stairs(shares, edges, color=line.get_color(), fill=True, alpha=0.15)
    drawn.autoscale_view()
    drawn.set_xlabel("staleness (versions)" + (f", bins of {bin_width}" if bin_width > 1 else ""), fontsize=FONT)
    drawn.set_ylabel("share of applied updates", fontsize=FONT)
    format_axes(drawn, from_zero=False)
    drawn.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    drawn.set_ylim(bottom=0)
    if ax is None:
        add_group_legend(figure_of(drawn), groups)
    return drawn


def _applied_staleness(label: str, runs: Sequence[Run]) -> Floats:
    """Return the staleness of all applied updates of a group.

    Raises:
        ConfigError: if no update was applied.
    """
    events = [run.events.loc[run.events["outcome"] == "applied", "staleness"] for run in runs]
    values = np.concatenate([each.to_numpy(dtype=np.float64) for each in events])
    if not values.size:
        raise ConfigError(f"staleness: no update was applied in {label} ({runs[0].path})")
    return values


def client_accuracy(runs: Runs, ax: Axes | None = None, metric: str = "accuracy") -> Axes:
    """Draw for each group how a metric is distributed over clients: the share of clients with at most each value.

    The metric is computed for the final model on the held-out examples of each client.

    Args:
        runs: see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure with a legend.
        metric: column of the table ``clients``: ``accuracy`` on test examples, or ``val_accuracy`` on validation
            examples. With the prefix ``own_``, it is the metric of the clients' personal models.

    Raises:
        ConfigError: if a run has no client with held-out examples.
    """
    groups = as_groups(runs)
    drawn = axes_for(ax)
    for group, line in zip(groups.values(), group_lines(groups).values(), strict=True):
        values = np.sort(np.concatenate([_client_values(run, metric) for run in group]))
        line.set_markevery(0.25)
        line.set_data(np.concatenate([values[:1], values]), np.arange(values.size + 1) / values.size)
        line.set_drawstyle("steps-post")
        drawn.add_line(line)
    drawn.autoscale_view()
    drawn.set_ylim(0, 1.02)
    drawn.set_xlabel(literal(f"final {metric.replace('_', ' ')} on held-out examples of a client"), fontsize=FONT)
    drawn.set_ylabel("share of clients", fontsize=FONT)
    format_axes(drawn, from_zero=False)
    if ax is None:
        add_group_legend(figure_of(drawn), groups)
    return drawn


def _client_values(run: Run, metric: str) -> Floats:
    """Return the values of a metric in the table ``clients``, without missing values.

    Raises:
        ConfigError: if all values are missing.
    """
    values = run.clients[metric].to_numpy(dtype=np.float64) if metric in run.clients else np.zeros(0)
    values = values[~np.isnan(values)]
    if not values.size:
        raise ConfigError(
            f"client_accuracy: no client of {run.path} has {metric} on held-out examples; "
            "run with problem.client_test=0.2 client_eval_every=10"
        )
    return values
