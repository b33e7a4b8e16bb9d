"""Figures of the clients in one group of runs: their updates, their data, and their messages.

The runs of a *group* differ only in their seed. The figures read the tables of a run: ``events`` has a row for each
task, ``clients`` a row for each client, and ``links`` a row for each message between peers.
"""

from __future__ import annotations

import math
import re

import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection
from matplotlib.colors import to_rgb
from matplotlib.ticker import MaxNLocator

from fedsim.core.errors import ConfigError, one_line
from fedsim.plots.legends import note_size
from fedsim.plots.names import shown_label
from fedsim.plots.single_run import first_run, with_lowest_seed
from fedsim.plots.style import (
    COLOURS,
    axes_for,
    figure_of,
    format_frame,
    ink,
    label_size,
    prepare_for_colorbars,
    tick_size,
)
from fedsim.plots.text import literal
from fedsim.plots.theme import own_cycle, setting
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Groups, Runs, as_groups, distinctions, without_references
from fedsim.runs.results import Floats

MAXIMUM_ROWS = 500
"""Maximum number of rows in a heat map. If there are more clients, neighbouring clients share a row."""
SPANS = 40
"""Number of columns in a heat map over time. Each column is a span of time."""
DATA_SETTINGS = ("clients", "data", "partition", "problem")
"""Beginnings of the keys of settings that can change a partition."""
MAXIMUM_CLASS_NAMES = 20
"""Maximum number of classes that an axis names. Of more classes, it names some at equal distances."""


def participation(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw how many updates of each client were applied in each of 40 spans of time, in the run with the lowest seed.

    An update counts at the time of its arrival. If there are more than 500 clients, neighbouring clients share a row,
    which shows their sum.

    Raises:
        ConfigError: for several groups.
    """
    run = first_run(runs, "participation")
    end = float(run.column("time")[-1]) or 1.0
    events = run.events[run.events["outcome"] == "applied"]
    spans = np.minimum((events["arrived"].to_numpy() / end * SPANS).astype(np.int64), SPANS - 1)
    applied = np.zeros((len(run.clients), SPANS))
    np.add.at(applied, (events["client"].to_numpy(), spans), 1)
    drawn = _heat_map(ax, _sum_neighbours(applied), (0.0, end, len(run.clients) - 0.5, -0.5), "updates applied")
    drawn.set_xlabel(literal(f"{run.clock} time (s)"), fontsize=label_size())
    drawn.set_ylabel(_client_axis(run), fontsize=label_size())
    drawn.yaxis.set_major_locator(MaxNLocator(6, integer=True))
    return drawn


def partition(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw how many training examples of each class each client has, in the run with the lowest seed.

    If there are more than 500 clients, neighbouring clients share a column, which shows their sum.

    Raises:
        ConfigError: for several groups with different partitions, or if the data have no classes.
    """
    run = first_run(distinct_partitions(without_references(as_groups(runs))), "partition")
    counts = _class_counts(run)
    classes = counts.shape[1]
    if not classes:
        raise ConfigError(f"partition: the clients table of {run.path} has no classes")
    drawn = _heat_map(
        ax, _sum_neighbours(counts).T, (-0.5, len(counts) - 0.5, classes - 0.5, -0.5), "training examples"
    )
    drawn.set_xlabel(_client_axis(run), fontsize=label_size())
    drawn.set_ylabel("class", fontsize=label_size())
    drawn.xaxis.set_major_locator(MaxNLocator("auto", integer=True))
    names = run.manifest.get("label_names")
    names = names if isinstance(names, list) and len(names) == classes else range(classes)
    rows = range(0, classes, math.ceil(classes / MAXIMUM_CLASS_NAMES))
    drawn.set_yticks(
        rows, [_class_name(names[row]) for row in rows], fontsize=tick_size() - (0 if len(rows) <= 12 else 1.5)
    )
    return drawn


def distinct_partitions(groups: Groups) -> Groups:
    """Return one group for each partition, labelled by the settings of the data in which the partitions differ."""
    labels_of: dict[object, list[str]] = {}
    for label, runs in groups.items():
        counts = _class_counts(with_lowest_seed(runs))
        labels_of.setdefault((counts.shape, counts.tobytes()) if counts.size else label, []).append(label)
    distinct = {labels[0]: groups[labels[0]] for labels in labels_of.values()}
    if len(distinct) == len(groups):
        return groups
    titles = [
        ", ".join(f"{key}={text}" for key, text in settings.items() if key.startswith(DATA_SETTINGS))
        for settings in distinctions(distinct).values()
    ]
    if len(set(titles) - {""}) < len(titles):  # for example, they differ in the seed
        titles = ["; ".join(shown_label(each, groups[each]) for each in labels) for labels in labels_of.values()]
    return dict(zip(titles, distinct.values(), strict=True))


def _class_counts(run: Run) -> Floats:
    """Return the numbers of training examples ``[clients, classes]``."""
    names = [name for name in map(str, run.clients.columns) if re.fullmatch(r"class_\d+", name)]
    counts: Floats = run.clients[names].to_numpy(dtype=np.float64)
    return counts


def _class_name(name: object) -> str:
    text = one_line(str(name))
    return literal(text if len(text) <= 18 else f"{text[:9]}…{text[-8:]}")  # longer names leave no room for the map


def _client_axis(run: Run) -> str:
    """Return the label of an axis of clients, with the seed, because each seed has other clients."""
    together = math.ceil(len(run.clients) / MAXIMUM_ROWS)
    return literal(f"client (seed {run.seed}{f', sums of {together}' if together > 1 else ''})")


def _sum_neighbours(counts: Floats) -> Floats:
    """Add the counts ``[clients, columns]`` of neighbouring clients, so that at most ``MAXIMUM_ROWS`` rows are left."""
    clients_per_row = math.ceil(len(counts) / MAXIMUM_ROWS)
    summed: Floats = np.add.reduceat(counts, np.arange(0, len(counts), clients_per_row), axis=0)
    return summed


def _heat_map(own: Axes | None, counts: Floats, extent: tuple[float, float, float, float], name: str) -> Axes:
    """Draw counts as colours, with a colour bar.

    Args:
        own: axes to draw on; None for a new figure.
        counts: ``[rows, columns]``.
        extent: coordinates of the left, right, lower and upper edge.
        name: label of the colour bar.
    """
    ax = axes_for(own)
    if own is None:
        prepare_for_colorbars(figure_of(ax))
    # A single hue from white to dark can be read without colours, too.
    colours = setting("image.cmap", "Blues")
    image = ax.imshow(counts, cmap=colours, vmin=0, aspect="auto", interpolation="nearest", extent=extent)
    bar = figure_of(ax).colorbar(image, ax=ax, pad=0.02, fraction=0.08)
    bar.set_label(name, fontsize=label_size())
    bar.ax.yaxis.set_major_locator(MaxNLocator(5, integer=bool((counts % 1 == 0).all())))
    bar.ax.tick_params(labelsize=tick_size(), width=0.6, length=2.5)
    bar.outline.set_linewidth(0.6)
    format_frame(ax)
    ax.grid(visible=False)
    return ax


def topology(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw the peers of a run on a circle, with a line between two peers that have exchanged messages.

    Lines are darker for more messages. The figure shows the run of one group with the lowest seed.

    Raises:
        ConfigError: for several groups, or if there are no messages between peers.
    """
    run = first_run(runs, "topology")
    links = run.links[(run.links["src"] >= 0) & (run.links["dst"] >= 0)]  # the server has the id -1
    ends = np.sort(links[["src", "dst"]].to_numpy(dtype=np.int64), axis=1)
    if not len(ends):
        raise ConfigError(
            f"topology: no messages between peers in {run.path} (a method without peers, or a deployment)"
        )
    pairs, counts = np.unique(ends, axis=0, return_counts=True)
    drawn = axes_for(ax, 3.0)
    peers = len(run.clients)
    angle = np.pi / 2 - 2 * np.pi * np.arange(peers) / peers  # peer 0 at the top, then clockwise
    positions = np.stack([np.cos(angle), np.sin(angle)], axis=1)
    opacity = max(0.06, min(1.0, 1.5 * peers / len(pairs)))  # thousands of opaque lines would look like a black disc
    colours = [(*to_rgb(ink()), opacity * (0.25 + 0.75 * share)) for share in counts / counts.max()]
    width = 0.3 + 0.7 * min(1, 60 / peers)
    drawn.add_collection(LineCollection(list(positions[pairs]), colors=colours, linewidths=width))
    size = max(2.0, min(60.0, 1800 / peers))
    colour = own_cycle(ax, 1)[0].get("color", COLOURS[0])
    drawn.scatter(positions[:, 0], positions[:, 1], s=size, color=colour, zorder=3, linewidths=0)
    if peers <= 40:  # the numbers of more peers would overlap
        for peer, (x, y) in enumerate(positions):
            drawn.text(1.13 * x, 1.13 * y, str(peer), fontsize=note_size(), ha="center", va="center", clip_on=True)
    drawn.set_aspect("equal")
    drawn.set_axis_off()
    drawn.set_xlim(-1.25, 1.25)
    drawn.set_ylim(-1.25, 1.25)
    return drawn
