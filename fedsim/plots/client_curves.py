"""The figure of the table ``client_metrics``: a curve for each client of one run."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.ticker import MaxNLocator

from fedsim.core.checks import check_choice, suggest
from fedsim.core.errors import ConfigError, one_line
from fedsim.core.records.log import PERSONAL
from fedsim.plots.curves import MAXIMUM_VALUE, X_LABELS
from fedsim.plots.legends import explain
from fedsim.plots.single_run import first_run
from fedsim.plots.style import COLOURS, ROUND_STEPS, axes_for, format_axes, group_line, ink, label_size, percent_ticks
from fedsim.plots.text import literal
from fedsim.plots.theme import own_cycle
from fedsim.runs import Run, main_metric
from fedsim.runs.grouping.group_list import labels_of
from fedsim.runs.grouping.groups import Runs
from fedsim.runs.meanings import readable_name

if TYPE_CHECKING:
    import pandas as pd

_AXES = ("round", "time", "updates")

MAXIMUM_NAMED = 10
"""Maximum number of clients whose curves have their own colours and entries in the legend."""
MAXIMUM_LINES = 100
"""Maximum number of thin lines. More would fill the panel, and hide where most clients are."""


def client_metrics(
    runs: Runs, ax: Axes | None = None, metric: str | None = None, x: Literal["round", "time", "updates"] = "round"
) -> Axes:
    """Draw a metric of each client on its held-out examples, in the run with the lowest seed.

    Up to 10 clients are named in the legend. More get thin lines, with the mean and the 10th and 90th percentiles.
    Of more than 100 clients, the lines show 100 whose last values are evenly spaced in rank, from lowest to highest.

    Args:
        runs: one group of runs with ``client_eval_every``, see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure with a legend.
        metric: column of ``run.client_metrics``; default: the main metric of each client's personal model, or else of
            the global one, such as ``personal_accuracy``.
        x: column for the x axis: ``round``, ``time`` (s) or ``updates``.

    Raises:
        ConfigError: for several groups, or if no client has a value of the metric.
    """
    run = first_run(runs, "client_metrics")
    check_choice("x", x, _AXES)
    metric = chosen_metric(run, metric)
    rows = run.client_metrics.drop_duplicates([x, "client"], keep="last")
    values = rows.pivot(index=x, columns="client", values=metric)
    drawn, is_few = axes_for(ax), len(values.columns) <= MAXIMUM_NAMED
    values = values.where(values.abs() < MAXIMUM_VALUE).dropna(axis="columns", how="all")
    if is_few:
        _draw_each(drawn, values, _names(run), ax)
    else:
        _draw_crowd(drawn, values, own_cycle(ax, 1)[0].get("color", COLOURS[0]))
    drawn.margins(x=0.01)
    drawn.autoscale_view()
    format_axes(drawn)
    if x != "time":
        drawn.xaxis.set_major_locator(MaxNLocator("auto", steps=ROUND_STEPS, integer=True))
    drawn.set_xlabel(literal(X_LABELS.get(x, f"{run.clock} time (s)")), fontsize=label_size())
    labels = labels_of([[run]])
    name = labels.get(metric) or readable_name(metric, labels)
    percent_ticks(drawn.yaxis, name, [values])
    drawn.set_ylabel(f"{literal(name)}\nof each client (seed {run.seed})", fontsize=label_size())
    if ax is None:
        explain(drawn, client_legend([drawn]), "", True)
    return drawn


def chosen_metric(run: Run, metric: str | None) -> str:
    """Return the column to draw: ``metric``, or else the main one.

    Raises:
        ConfigError: if no client has a value in it.
    """
    table = run.client_metrics
    names = [str(name) for name in table if name not in (*_AXES, "client") and table[name].notna().any()]
    if not names:
        raise ConfigError(
            f"client_metrics: {run.path or 'the run'} has no metrics of single clients over time; run with "
            "problem.client_test=0.2 client_eval_every=5"
        )
    if metric is None:
        main = main_metric(run.metrics.columns)
        personal = [name for name in names if name.startswith(PERSONAL)]
        return next(name for name in (f"{PERSONAL}{main}", f"{PERSONAL}val_{main}", *personal, *names) if name in names)
    if metric not in names:
        raise ConfigError(f"metric={metric}: not in the client_metrics of {run.path}; {suggest(metric, names)}")
    return metric


def client_legend(panels: Iterable[Axes]) -> list[Artist]:
    """Return the entries of a legend for all panels."""
    return list({each.get_label(): each for ax in panels for each in ax.get_legend_handles_labels()[0]}.values())


def _names(run: Run) -> dict[int, str]:
    """Return the names that the data have for the clients, if the run has any."""
    if not run.finished or "natural_client" not in run.clients:
        return {}
    return {client: one_line(str(name))[:40] for client, name in enumerate(run.clients["natural_client"])}


def _draw_each(ax: Axes, values: pd.DataFrame, names: dict[int, str], own: Axes | None) -> None:
    """Draw a line for each column, which is a client. Evaluations without its value are left out."""
    for client, style in zip(map(int, values.columns), own_cycle(own, len(values.columns)), strict=True):
        name, known = names.get(client, str(client)), values[client].dropna()
        line = group_line(client, f"client {name}" if name.isdigit() else name)
        line.set(data=(known.index, known.to_numpy()), **{"marker": "o" if len(known) == 1 else "none", **style})
        ax.add_line(line)


def _draw_crowd(ax: Axes, values: pd.DataFrame, colour: str) -> None:
    """Draw thin lines for some columns, which are clients, and the percentiles of all."""
    ranked = values.ffill().iloc[-1].sort_values(kind="stable").index
    shown = ranked[np.linspace(0, len(ranked) - 1, min(len(ranked), MAXIMUM_LINES)).round().astype(np.int64)]
    lines = [values[client].dropna().reset_index().to_numpy() for client in shown]
    label = f"{len(shown)} clients" if len(shown) == len(ranked) else f"{len(shown)} of {len(ranked):,} clients"
    opacity = min(0.7, max(0.25, 15 / max(1, len(shown))))
    ax.add_collection(LineCollection(lines, colors=colour, linewidths=0.5, alpha=opacity, label=label))
    low, high = values.quantile([0.1, 0.9], axis="columns").to_numpy()
    mean, strong = values.mean(axis="columns").to_numpy(), ink("black")
    ax.plot(values.index, mean, color=strong, linewidth=1.6, label="mean", marker="o" if len(values) == 1 else "")
    for percentile, name in ((low, "10th, 90th percentile"), (high, "_nolegend_")):
        ax.plot(values.index, percentile, color=strong, linewidth=1, linestyle=(0, (3, 1.5)), label=name)
