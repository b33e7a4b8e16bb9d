"""The timeline of a run: when each client downloads, computes, uploads or gossips, and when the server publishes."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.collections import PolyCollection
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from numpy.typing import NDArray

from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import BACKHAUL
from fedsim.plots.legends import explain, note_size
from fedsim.plots.options import Limits
from fedsim.plots.single_run import first_run
from fedsim.plots.style import axes_for, figure_of, format_axes, ink, label_size, tick_size
from fedsim.plots.text import literal
from fedsim.plots.theme import magnification
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Runs
from fedsim.runs.results import Floats

STAGES = {"download": "#56B4E9", "compute": "#0072B2", "wait": "#CC79A7", "upload": "#E69F00"}
"""The stages of a task in order, with their colours. A client waits if it cannot upload immediately."""
TIMES = ["dispatched", "started", "computed", "upload_started", "arrived"]
"""Columns of the table ``events`` with the beginning of each stage, and the end of the last stage."""
OTHER_JOBS = {"evaluate": "#B5CF6B", "query": "#7A2E0E"}
"""The stages that replace ``compute`` in the tasks of a Flower app that do not train, with their colours."""
GOSSIP = "#009E73"
"""Colour of the time in which a peer sends to other peers."""
BAR_HEIGHT = 0.72
"""Height of the bars, as a share of a row."""
IDLE = "#EEEEEE"
"""Colour of the time in which a client has no task."""
LOST = "#D55E00"
"""Colour of the crosses that mark lost tasks (see :func:`lost_tasks`)."""
DEFAULT_TASKS = 6
"""By default, a timeline ends when the first client has finished this number of tasks."""


def client_timeline(
    runs: Runs, ax: Axes | None = None, *, span: Limits | None = None, max_rows: int = 30, legend: bool = True
) -> Axes:
    """Draw when each client downloads, computes, uploads and is idle, in the run of one group with the lowest seed.

    Each client has a row. Marks above the rows show when the server has published each version of the model. A cross
    marks a lost task: at the arrival of its update if this was late or rejected, and otherwise at the beginning of the
    stage in which the task was lost. The last stage of an unfinished task is drawn until the end of the run.
    Peers have a narrow bar while a message that they have sent is on its way. An edge server has a row above its
    clients, which shows the transfers between it and the server. A note says which clients and times are shown.
    An offline client is drawn as idle.

    Args:
        runs: see :mod:`fedsim.plots`.
        ax: axes to draw on; default: a new figure.
        span: start and end in virtual seconds; default: from 0 until the first client has finished six tasks, and
            with edge servers at least until the first version.
        max_rows: maximum number of rows. If more clients have tasks in the span, some are selected at equal distances.
        legend: whether to add the legend and the note.

    Raises:
        ConfigError: for several groups.
    """
    run, drawn = first_run(runs, "client_timeline"), axes_for(ax, 2.6)
    note = draw_timeline(drawn, run, span, max_rows)
    explain(drawn, timeline_legend([drawn]), note, ax is None, legend)
    return drawn


def draw_timeline(drawn: Axes, run: Run, span: Limits | None, max_rows: int = 30) -> str:
    """Draw the figure of :func:`client_timeline` without a legend, and return the note on the part that it shows."""
    first, last = span or (None, None)
    first = first or 0.0
    last = first + _default_end(run) if last is None else last
    if last <= first:
        raise ConfigError(f"span={first:g},{last:g}: the start must be before the end")
    stages = pd.concat([_named_by_job(run, task_stages(run)), gossip_stages(run), _edge_stages(run)], ignore_index=True)
    stages = stages[(stages["end"] > first) & (stages["begin"] < last)]
    clients = np.unique(stages.loc[stages["client"] >= 0, "client"].to_numpy())
    chosen = np.unique(np.linspace(0, len(clients) - 1, min(max_rows, len(clients))).round().astype(np.int64))
    rows = {client: row for row, client in enumerate(_with_edges(run, clients[chosen].tolist()))}
    drawn.barh(range(len(rows)), last - first, left=first, height=BAR_HEIGHT, color=IDLE, lw=0, zorder=1, label="idle")
    for stage in (*STAGES, *OTHER_JOBS, "gossip"):
        drawn.add_collection(_bars(stages, stage, rows))
    lost = lost_tasks(run)
    crosses = lost[lost["client"].isin(rows) & lost["time"].between(first, last)]
    heights = [rows[client] for client in crosses["client"]]
    drawn.plot(crosses["time"], heights, "x", color=LOST, ms=4, mew=1.3, zorder=4, label="lost" if heights else None)
    drawn.set_xlabel(literal(f"{run.clock} time (s)"), fontsize=label_size())
    drawn.set_ylabel("client", fontsize=label_size())
    format_axes(drawn, from_zero=False)
    drawn.grid(visible=False)
    drawn.set_xlim(first, last)
    # Peers have no server. The times of their tasks do not tell when a round ends.
    versions = np.zeros(0) if (stages["stage"] == "gossip").any() else server_versions(run)
    _mark_versions(drawn, versions, first, last, len(rows))
    points = 72 * drawn.bbox.height / figure_of(drawn).dpi
    legible = min(15, max(2, int(0.65 * points / tick_size())))  # the number of rows that can have a label
    step = max(1, math.ceil(len(rows) / legible))
    edges = {row: f"edge {-2 - each}" for each, row in rows.items() if each < 0}
    others = {row: str(each) for each, row in list(rows.items())[::step] if all(abs(row - at) >= step for at in edges)}
    ticks = dict(sorted((others | edges).items()))
    drawn.set_yticks(list(ticks), list(ticks.values()))
    drawn.tick_params(axis="y", which="minor", left=False)
    total, end = int(run.setting("clients") or len(clients)), float(run.column("time")[-1])
    who = f"all {len(chosen)} clients" if len(chosen) >= total else f"{len(chosen)} of {total} clients"
    when = f"{first:.4g} to {last:.4g} s of {end:.4g} s" if first > 0 or last < end else "the whole run"
    return literal(f"{who}, {when}, seed {run.seed}")


def _named_by_job(run: Run, stages: pd.DataFrame) -> pd.DataFrame:
    """Return :func:`task_stages` in which tasks of ``OTHER_JOBS`` have their job in place of ``compute``."""
    jobs = stages["task"].map(run.events.set_index("task")["job"]) if "job" in run.events else stages["stage"]
    return stages.assign(stage=stages["stage"].mask((stages["stage"] == "compute") & jobs.isin(OTHER_JOBS), jobs))


def timeline_legend(panels: Iterable[Axes]) -> list[Patch | Line2D]:
    """Return the entries of the legend for timelines on these axes, without stages that are not drawn."""
    panels = list(panels)
    drawn = {bars.get_label() for panel in panels for bars in panel.collections if bars.get_paths()}
    colours = {**STAGES, **OTHER_JOBS, "gossip": GOSSIP}
    entries: list[Patch | Line2D] = [Patch(color=colours[stage], label=stage) for stage in colours if stage in drawn]
    entries.append(Patch(color=IDLE, label="idle"))
    if any(np.size(line.get_xdata()) for panel in panels for line in panel.lines if line.get_marker() == "x"):
        entries.append(Line2D([], [], color=LOST, marker="x", linestyle="none", ms=4, mew=1.3, label="lost"))
    if "version" in drawn:
        entries.append(Line2D([], [], color=ink(), marker="|", linestyle="none", markersize=6, label="version"))
    return entries


def gossip_stages(run: Run) -> pd.DataFrame:
    """Return a table like :func:`task_stages` with a row for each time that a peer sends, to one or several peers.

    The stage ends when the last of these messages arrives.
    """
    links = run.links[(run.links["src"] >= 0) & (run.links["dst"] >= 0)]  # the server has the id -1
    ends = links.groupby(["src", "sent"])["arrived"].max().dropna()
    table = ends.rename_axis(["client", "begin"]).reset_index(name="end")
    return table.astype({"client": "int64", "begin": "float64", "end": "float64"}).assign(task=-1, stage="gossip")


def _edge_ids(run: Run) -> NDArray[np.int64] | None:
    """Return the id that each client's edge server has in ``links``, ``[clients]``; None without edges."""
    return -2 - run.clients["edge"].to_numpy() if BACKHAUL in run.totals and "edge" in run.clients else None


def _with_edges(run: Run, clients: list[int]) -> list[int]:
    """Return the ids of the rows: each edge server before its clients."""
    if (edge_of := _edge_ids(run)) is None:
        return clients
    edges = sorted(set(edge_of[clients].tolist()), reverse=True)
    return [each for edge in edges for each in (edge, *(client for client in clients if edge_of[client] == edge))]


def _edge_stages(run: Run) -> pd.DataFrame | None:
    """Return a table like :func:`task_stages` with the edges' own transfers, or else with those that they forward."""
    if (edge_of := _edge_ids(run)) is None:
        return None
    links = run.links[(run.links["src"] < 0) & (run.links["dst"] < 0)]
    if links.empty:
        passing = task_stages(run).query("stage in ('download', 'upload')")
        return passing.assign(client=edge_of[passing["client"]])
    edge, stage = links[["src", "dst"]].min(axis=1), np.where(links["src"] == -1, "download", "upload")
    end = links["arrived"].fillna(run.totals["time"])
    return pd.DataFrame({"client": edge, "task": -1, "stage": stage, "begin": links["sent"], "end": end})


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

    The server publishes a version when the last update that it uses for this version arrives. If that has ended at an
    edge server, it arrives with the edge's next message.
    """
    applied = run.events[run.events["outcome"] == "applied"]
    if (edge_of := _edge_ids(run)) is not None and len(sent := run.links.query("src < -1 and dst == -1")):
        at_edges = applied.assign(src=edge_of[applied["client"]]).rename(columns={"arrived": "sent"})
        applied = pd.merge_asof(
            at_edges.sort_values("sent"), sent.sort_values("sent"), on="sent", by="src", direction="forward"
        )
    times: Floats = applied.groupby("applied_version")["arrived"].max().sort_index().to_numpy()
    return times


def _default_end(run: Run) -> float:
    """Return when the first client has finished ``DEFAULT_TASKS`` tasks, or else the end of the run (s)."""
    arrived = run.events.dropna(subset=["arrived"]).sort_values("arrived")
    times = arrived.loc[arrived.groupby("client").cumcount() == DEFAULT_TASKS - 1, "arrived"]
    if not len(times):
        return float(run.column("time")[-1]) or 1.0
    # With many rounds at the edges, these tasks end before any edge has sent an update.
    return float(max([times.min(), *(server_versions(run)[:1] if _edge_ids(run) is not None else ())]))


def _bars(stages: pd.DataFrame, stage: str, rows: dict[int, int]) -> PolyCollection:
    """Return the bars of one stage, given the row of each client."""
    stages = stages[(stages["stage"] == stage) & stages["client"].isin(rows)]
    left, right = stages["begin"].to_numpy(), stages["end"].to_numpy()
    middle = np.array([rows[client] for client in stages["client"]], dtype=np.float64)
    height = BAR_HEIGHT / 2 if stage == "gossip" else BAR_HEIGHT  # some peers gossip while they compute
    top, bottom = middle - height / 2, middle + height / 2
    corners = [[left, top], [left, bottom], [right, bottom], [right, top]]
    boxes = np.moveaxis(np.array(corners), -1, 0)  # [bars, corners, x and y]
    # The edge keeps a message visible that takes no time, or very little.
    colour, edge = (GOSSIP, 0.6) if stage == "gossip" else ((STAGES | OTHER_JOBS)[stage], 0.0)
    bars = PolyCollection(list(boxes), facecolors=colour, edgecolors=colour, linewidths=edge, zorder=2)
    bars.set_label(stage if len(stages) else f"_{stage}")  # legends skip a label with an underscore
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
    label = "version" if shown.size else "_version"
    ax.vlines(times[shown], marks_top, marks_bottom, color=ink(), linewidth=0.7, zorder=3, label=label)
    cell = ax.get_subplotspec()
    panel_inches = figure_of(ax).get_figwidth() / (1 if cell is None else cell.get_gridspec().ncols)
    maximum_numbers = max(2.0, 4 * (panel_inches / magnification() - 0.6))  # four numbers per inch of the axes
    minimum_gap = (last - first) / maximum_numbers
    last_numbered = -np.inf
    for index in shown:
        time = times[index]
        if time - last_numbered >= minimum_gap:
            last_numbered = time
            ax.vlines(time, marks_bottom, rows - 0.5, color=ink(), linewidth=0.4, linestyle=(0, (2, 2)), zorder=3)
            ax.annotate(f"{index + 1}", (time, numbers_bottom), size=note_size(), color=ink(), ha="center", va="bottom")
    ax.set_ylim(rows - 0.4, numbers_top, auto=None)
