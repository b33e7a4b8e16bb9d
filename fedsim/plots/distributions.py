"""Figures with a distribution for each group of runs: the staleness of updates, and a metric over clients."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Unpack

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from fedsim.core.errors import ConfigError
from fedsim.plots.legends import explain_lines
from fedsim.plots.lines import Looks
from fedsim.plots.options import StyleOptions, check_style
from fedsim.plots.style import axes_for, axis_label, format_axes, label_size, percent_ticks, propose_ylim
from fedsim.runs import Run
from fedsim.runs.grouping.group_list import labels_of
from fedsim.runs.grouping.groups import Runs, as_groups, without_references
from fedsim.runs.meanings import readable_name
from fedsim.runs.results import Floats

MAXIMUM_BINS = 40
"""Maximum number of bars in a histogram."""


def staleness(runs: Runs, ax: Axes | None = None, **style: Unpack[StyleOptions]) -> Axes:
    """Draw a histogram for each group: the share of applied updates with each staleness, over all runs of the group.

    The staleness of an update is how many versions of the model were published between its download and its use.

    Raises:
        ConfigError: if no update was applied in a group.
    """
    check_style(style, StyleOptions.__annotations__)
    drawn = axes_for(ax)
    looks = Looks(as_groups(runs), style, ax)
    groups = without_references(looks.select(looks.groups))
    values = {label: _applied_staleness(label, group) for label, group in groups.items()}
    bin_width = math.ceil((max(each.max() for each in values.values()) + 1) / MAXIMUM_BINS)
    for label, each in values.items():
        line = looks.line(label)
        shares = np.bincount((each // bin_width).astype(np.int64)) / each.size
        edges = np.arange(len(shares) + 1) * bin_width - 0.5
        tops = np.stack([edges[:-1], edges[:-1] + bin_width / 2, edges[1:]], axis=1).ravel()
        line.set_data([edges[0], *tops, edges[-1]], [0, *np.repeat(shares, 3), 0])
        line.set_markevery([2 + 3 * int(bar) for bar in np.argsort(-shares)[:3]])  # the middle of the highest bars
        drawn.add_line(line)
        if len(values) <= 3:  # more overlapping areas could not be distinguished
            drawn.stairs(shares, edges, color=line.get_color(), fill=True, alpha=0.15)
    drawn.autoscale_view()
    drawn.set_xlabel(
        "staleness (versions)" + (f", bins of {bin_width}" if bin_width > 1 else ""), fontsize=label_size()
    )
    drawn.set_ylabel("share of applied updates", fontsize=label_size())
    format_axes(drawn, from_zero=False)
    drawn.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    propose_ylim(drawn, 0, None)
    explain_lines(drawn, groups, looks, "", ax is None)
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


def client_accuracy(
    runs: Runs, ax: Axes | None = None, metric: str = "accuracy", **style: Unpack[StyleOptions]
) -> Axes:
    """Draw for each group how a metric is distributed over clients: the share of clients with at most each value.

    The metric is computed for the final model on the held-out examples of each client.

    Args:
        runs: see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure with a legend.
        metric: column of the table ``clients``: ``accuracy`` on test examples, or ``val_accuracy`` on validation
            examples. With the prefix ``own_``, it is the metric of the clients' personal models.
        style: see :class:`StyleOptions`.

    Raises:
        ConfigError: if a run has no client with held-out examples.
    """
    check_style(style, StyleOptions.__annotations__)
    drawn = axes_for(ax)
    looks = Looks(as_groups(runs), style, ax)
    groups = looks.select(looks.groups)
    for label, group in groups.items():
        line = looks.line(label)
        values = np.sort(np.concatenate([_client_values(run, metric) for run in group]))
        line.set_markevery(0.25)
        line.set_data(np.concatenate([values[:1], values]), np.arange(values.size + 1) / values.size)
        line.set_drawstyle("steps-post")
        drawn.add_line(line)
    drawn.autoscale_view()
    propose_ylim(drawn, 0, 1.02)
    labels = labels_of(groups.values())
    name = labels.get(metric) or readable_name(metric, labels)
    drawn.set_xlabel(
        axis_label(drawn, f"final {name} on held-out examples of a client", ax is None),
        fontsize=label_size(),
    )
    drawn.set_ylabel("share of clients", fontsize=label_size())
    format_axes(drawn, from_zero=False)
    percent_ticks(drawn.xaxis, name, [drawn.dataLim.intervalx])
    explain_lines(drawn, groups, looks, "", ax is None)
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
