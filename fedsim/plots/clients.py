"""Figures of the clients in one group of runs: their tasks, their data, and their messages.

The runs of a *group* differ only in their seed. The figures read the tables of a run: ``events`` has a row for each
task, ``clients`` a row for each client, and ``links`` a row for each message between peers.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import MaxNLocator

from fedsim.core.errors import ConfigError
from fedsim.plots.style import COLOURS, FONT, GREY, add_legend, axes_for, figure_of, format_axes, format_frame
from fedsim.runs import Run
from fedsim.runs.groups import Runs, as_groups
from fedsim.runs.results import Floats

MAXIMUM_ROWS = 500
"""Maximum number of rows in a heat map. If there are more clients, neighbouring clients share a row."""
SPANS = 40
"""Number of columns in a heat map over time. Each column is a span of time."""


def _only_group(runs: Runs, figure: str) -> list[Run]:
    """Return the runs of the only group in ``runs``.

    Raises:
        ConfigError: if there are several groups; the message names the ``figure``.
    """
    groups = as_groups(runs)
    if len(groups) > 1:
        names = ", ".join(groups)
        raise ConfigError(f"{figure}: draws one group of runs, got {len(groups)} ({names}); draw each on its own axes")
    return next(iter(groups.values()))


def participation(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw how many updates of each client were applied in each of 40 spans of time, as the mean over one group.

    An update counts at the time of its arrival. If there are more than 500 clients, neighbouring clients share a row.

    Raises:
        ConfigError: for several groups.
    """
    group = _only_group(runs, "participation")
    end = max(float(run.column("time")[-1]) for run in group) or 1.0
    counts = []
    for run in group:
        events = run.events[run.events["outcome"] == "applied"]
        spans = np.minimum((events["arrived"].to_numpy() / end * SPANS).astype(np.int64), SPANS - 1)
        applied = np.zeros((len(run.clients), SPANS))
        np.add.at(applied, (events["client"].to_numpy(), spans), 1)
        counts.append(_sum_neighbours(applied))
    drawn = axes_for(ax)
    _heat_map(drawn, np.mean(counts, axis=0), (0.0, end, len(group[0].clients) - 0.5, -0.5), "updates applied")
    drawn.set_xlabel(f"{group[0].clock} time (s)", fontsize=FONT)
    drawn.set_ylabel("client", fontsize=FONT)
    drawn.yaxis.set_major_locator(MaxNLocator(6, integer=True))
    return drawn


def partition(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw how many training examples of each class each client has, in the first run of one group.

    If there are more than 500 clients, neighbouring clients share a column.

    Raises:
        ConfigError: for several groups, or if the data have no classes.
    """
    run = _only_group(runs, "partition")[0]
    names = [name for name in map(str, run.clients.columns) if re.fullmatch(r"class_\d+", name)]
    if not names:
        raise ConfigError(f"partition: the clients table of {run.path} has no classes")
    drawn = axes_for(ax)
    counts = _sum_neighbours(run.clients[names].to_numpy(dtype=np.float64)).T
    _heat_map(drawn, counts, (-0.5, len(run.clients) - 0.5, len(names) - 0.5, -0.5), "training examples")
    drawn.set_xlabel("client", fontsize=FONT)
    drawn.set_ylabel("class", fontsize=FONT)
    drawn.xaxis.set_major_locator(MaxNLocator(6, integer=True))
    drawn.yaxis.set_major_locator(MaxNLocator(11, integer=True))
    return drawn


def _sum_neighbours(counts: Floats) -> Floats:
    """Add the counts ``[clients, columns]`` of neighbouring clients, so that at most ``MAXIMUM_ROWS`` rows are left."""
    clients_per_row = math.ceil(len(counts) / MAXIMUM_ROWS)
    summed: Floats = np.add.reduceat(counts, np.arange(0, len(counts), clients_per_row), axis=0)
    return summed


def _heat_map(ax: Axes, counts: Floats, extent: tuple[float, float, float, float], name: str) -> None:
    """Draw counts as colours, with a colour bar.

    Args:
        ax: axes to draw on.
        counts: ``[rows, columns]``.
        extent: coordinates of the left, right, lower and upper edge.
        name: label of the colour bar.
    """
    # A single hue from white to dark can be read without colours, too.
    image = ax.imshow(counts, cmap="Blues", vmin=0, aspect="auto", interpolation="nearest", extent=extent)
    bar = figure_of(ax).colorbar(image, ax=ax, pad=0.02, fraction=0.08)
    bar.set_label(name, fontsize=FONT)
    bar.ax.yaxis.set_major_locator(MaxNLocator(5, integer=bool((counts % 1 == 0).all())))
    bar.ax.tick_params(labelsize=FONT - 1, width=0.6, length=2.5)
    bar.outline.set_linewidth(0.6)
    format_frame(ax)


def topology(runs: Runs, ax: Axes | None = None) -> Axes:
    """Draw the peers of a run on a circle, with a line between two peers that have exchanged messages.

    Lines are darker for more messages. The figure shows the first run of one group.

    Raises:
        ConfigError: for several groups, or if there are no messages between peers.
    """
    run = _only_group(runs, "topology")[0]
    links = run.links[(run.links["src"] >= 0) & (run.links["dst"] >= 0)]  # the server has the id -1
    ends = np.sort(links[["src", "dst"]].to_numpy(dtype=np.int64), axis=1)
    if not len(ends):
        raise ConfigError(f"topology: no messages between peers in {run.path} (a method without peers)")
    pairs, counts = np.unique(ends, axis=0, return_counts=True)
    drawn = axes_for(ax, 3.0)
    peers = len(run.clients)
    angle = np.pi / 2 - 2 * np.pi * np.arange(peers) / peers  # peer 0 at the top, then clockwise
    positions = np.stack([np.cos(angle), np.sin(angle)], axis=1)
    opacity = max(0.06, min(1.0, 1.5 * peers / len(pairs)))  # thousands of opaque lines would look like a black disc
    colours = [(0.27, 0.27, 0.27, opacity * (0.25 + 0.75 * share)) for share in counts / counts.max()]
    width = 0.3 + 0.7 * min(1, 60 / peers)
    drawn.add_collection(LineCollection(list(positions[pairs]), colors=colours, linewidths=width))
    size = max(2.0, min(60.0, 1800 / peers))
    drawn.scatter(positions[:, 0], positions[:, 1], s=size, color=COLOURS[0], zorder=3, linewidths=0)
    if peers <= 40:  # the numbers of more peers would overlap
        for peer, (x, y) in enumerate(positions):
            drawn.text(1.13 * x, 1.13 * y, str(peer), fontsize=FONT - 2, ha="center", va="center")
    drawn.set_aspect("equal")
    drawn.set_axis_off()
    drawn.set_xlim(-1.25, 1.25)
    drawn.set_ylim(-1.25, 1.25)
    return drawn


# ---- the timeline --------------------------------------------------------------------------------

STAGES = {"download": "#56B4E9", "compute": "#0072B2", "wait": "#CC79A7", "upload": "#E69F00"}
"""The stages of a task in order, with their colours. A client waits if it cannot upload immediately."""
TIMES = ["dispatched", "started", "computed", "upload_started", "arrived"]
"""Columns of the table ``events`` with the beginning of each stage, and the end of the last stage."""
BAR_HEIGHT = 0.72
"""Height of the bars, as a share of a row."""
IDLE = "#EEEEEE"
"""Colour of the time in which a client has no task."""
LOST = "#D55E00"
"""Colour of the crosses that mark lost tasks (see :func:`lost_tasks`)."""
DEFAULT_TASKS = 6
"""By default, a timeline ends when the first client has finished this number of tasks."""


def client_timeline(
    runs: Runs, ax: Axes | None = None, *, span: tuple[float, float] | None = None, max_rows: int = 30
) -> Axes:
    """Draw when each client downloads, computes, uploads and is idle, in the first run of one group.

    Each client has a row. Marks above the rows show when the server has published each version of the model. A cross
    marks a lost task: at the arrival of its update if this was late or rejected, and otherwise at the beginning of the
    stage in which the task was lost. The last stage of an unfinished task is drawn until the end of the run.

    Args:
        runs: see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure with a legend.
        span: start and end in virtual seconds; default: from 0 until the first client has finished six tasks.
        max_rows: maximum number of rows. If more clients have tasks in the span, some are selected at equal distances.

    Raises:
        ConfigError: for several groups.
    """
    run = _only_group(runs, "client_timeline")[0]
    first, last = span or (0.0, _default_end(run))
    drawn = axes_for(ax, 2.6)
    stages = task_stages(run)
    stages = stages[(stages["end"] > first) & (stages["begin"] < last)]
    clients = np.unique(stages["client"].to_numpy())
    chosen = np.unique(np.linspace(0, len(clients) - 1, min(max_rows, len(clients))).round().astype(np.int64))
    rows = {int(client): row for row, client in enumerate(clients[chosen])}
    drawn.barh(range(len(rows)), last - first, left=first, height=BAR_HEIGHT, color=IDLE, zorder=1)
    for stage in STAGES:
        drawn.add_collection(_bars(stages, stage, rows))
    lost = lost_tasks(run)
    crosses = lost[lost["client"].isin(rows) & lost["time"].between(first, last)]
    heights = [rows[client] for client in crosses["client"]]
    drawn.plot(crosses["time"], heights, "x", color=LOST, markersize=4, markeredgewidth=1.3, zorder=4)
    drawn.set_xlabel(f"{run.clock} time (s)", fontsize=FONT)
    drawn.set_ylabel("client", fontsize=FONT)
    format_axes(drawn, from_zero=False)
    drawn.grid(visible=False)
    drawn.set_xlim(first, last)
    _mark_versions(drawn, server_versions(run), first, last, len(rows))
    step = max(1, math.ceil(len(rows) / 15))  # the numbers of more than 15 rows would not be legible
    drawn.set_yticks(range(0, len(rows), step), [str(client) for client in list(rows)[::step]])
    drawn.tick_params(axis="y", which="minor", left=False)
    if ax is None:
        add_legend(figure_of(drawn), timeline_legend([drawn]))
    return drawn


def timeline_legend(panels: Iterable[Axes]) -> list[Patch | Line2D]:
    """Return the entries of the legend for timelines on these axes, without stages that are not drawn."""
    drawn = {bars.get_label() for panel in panels for bars in panel.collections if bars.get_paths()}
    patches: list[Patch | Line2D] = [Patch(color=STAGES[stage], label=stage) for stage in STAGES if stage in drawn]
    cross = Line2D([], [], color=LOST, marker="x", linestyle="none", markersize=4, markeredgewidth=1.3, label="lost")
    version = Line2D([], [], color=GREY, marker="|", linestyle="none", markersize=6, label="version")
    return [*patches, Patch(color=IDLE, label="idle"), cross, version]


def task_stages(run: Run) -> pd.DataFrame:
    """Return a table with a row for each stage of each task: ``client, task, stage, begin, end``, in seconds.

    If a task is unfinished, its last stage ends at the end of the run. Stages without a duration, and stages in which a
    task was lost, have no row.
    """
    events = run.events
    end_of_run = max(float(run.column("time")[-1]), float(events[TIMES].max().max()))
    times = events[TIMES].to_numpy(dtype=np.float64, copy=True)
    unfinished = (events["outcome"] == "pending").to_numpy() & np.isnan(times[:, -1])
    first_missing = (~np.isnan(times)).sum(axis=1)  # in each row, the missing times are the last ones
    times[unfinished, first_missing[unfinished]] = end_of_run
    tables = []
    for number, stage in enumerate(STAGES):
        begin, end = times[:, number], times[:, number + 1]
        is_shown = end > begin  # False if one of the times is missing
        columns = {name: events[name].to_numpy()[is_shown] for name in ("client", "task")}
        tables.append(pd.DataFrame({**columns, "stage": stage, "begin": begin[is_shown], "end": end[is_shown]}))
    return pd.concat(tables, ignore_index=True)


def lost_tasks(run: Run) -> pd.DataFrame:
    """Return a table with a row for each task whose update did not arrive, was late or was rejected.

    Its columns are ``client, task, time``. The time is the last known time of the task, in seconds.
    """
    events = run.events
    has_not_arrived = events["arrived"].isna() & (events["outcome"] != "pending")
    tasks = events[has_not_arrived | events["outcome"].isin(["late", "rejected"])]
    return pd.DataFrame({"client": tasks["client"], "task": tasks["task"], "time": tasks[TIMES].max(axis=1)})


def server_versions(run: Run) -> Floats:
    """Return the times at which the server published the versions 1, 2, ... of the model (s).

    The server publishes a version when the last update that it uses for this version arrives.
    """
    applied = run.events[run.events["outcome"] == "applied"]
    times: Floats = applied.groupby("applied_version")["arrived"].max().sort_index().to_numpy()
    return times


def _default_end(run: Run) -> float:
    """Return when the first client has finished ``DEFAULT_TASKS`` tasks, or else the end of the run (s)."""
    arrived = run.events.dropna(subset=["arrived"]).sort_values("arrived")
    times = arrived.loc[arrived.groupby("client").cumcount() == DEFAULT_TASKS - 1, "arrived"]
    return float(times.min()) if len(times) else float(run.column("time")[-1]) or 1.0


def _bars(stages: pd.DataFrame, stage: str, rows: dict[int, int]) -> PolyCollection:
    """Return the bars of one stage, given the row of each client."""
    stages = stages[(stages["stage"] == stage) & stages["client"].isin(rows)]
    left, right = stages["begin"].to_numpy(), stages["end"].to_numpy()
    middle = np.array([rows[client] for client in stages["client"]], dtype=np.float64)
    top, bottom = middle - BAR_HEIGHT / 2, middle + BAR_HEIGHT / 2
    corners = [[left, top], [left, bottom], [right, bottom], [right, top]]
    boxes = np.moveaxis(np.array(corners), -1, 0)  # [bars, corners, x and y]
    bars = PolyCollection(list(boxes), facecolors=STAGES[stage], edgecolors="none", zorder=2)
    bars.set_label(stage)
    return bars


def _mark_versions(ax: Axes, times: Floats, first: float, last: float, rows: int) -> None:
    """Mark above the rows when each version was published, and set the limits of the y axis.

    Versions also get a number and a vertical line, unless they are too close to the version before.

    Args:
        ax: axes to draw on.
        times: result of :func:`server_versions`.
        first: start of the timeline (s).
        last: end of the timeline (s).
        rows: number of rows.
    """
    # The unit of the y axis is a row, so lengths grow with the number of rows to look equal in all figures. The axis
    # points down: row 0 is the highest row, its upper edge is at -0.5, and the marks above it have smaller coordinates.
    mark_height = 0.03 * rows
    marks_bottom = -0.5 - 0.01 * rows
    marks_top = marks_bottom - mark_height
    numbers_bottom = marks_bottom - 1.2 * mark_height
    numbers_top = numbers_bottom - (0.06 * rows + 0.1)
    shown = np.flatnonzero((times >= first) & (times <= last))
    ax.vlines(times[shown], marks_top, marks_bottom, color=GREY, linewidth=0.7, zorder=3)
    cell = ax.get_subplotspec()
    panel_inches = figure_of(ax).get_figwidth() / (1 if cell is None else cell.get_gridspec().ncols)
    maximum_numbers = max(2.0, 4 * (panel_inches - 0.6))  # four numbers per inch of the axes
    minimum_gap = (last - first) / maximum_numbers
    last_numbered = -np.inf
    for index in shown:
        time = times[index]
        if time - last_numbered >= minimum_gap:
            last_numbered = time
            ax.vlines(time, marks_bottom, rows - 0.5, color=GREY, linewidth=0.4, linestyle=(0, (2, 2)), zorder=3)
            ax.text(time, numbers_bottom, f"{index + 1}", fontsize=FONT - 2, color=GREY, ha="center", va="bottom")
    ax.set_ylim(rows - 0.4, numbers_top)
