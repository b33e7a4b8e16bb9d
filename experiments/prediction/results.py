"""Writes the tables and the figure that compare the predictions with the real runs."""

from __future__ import annotations

import json
import platform
from pathlib import Path

import pandas as pd
import psutil
from matplotlib.figure import Figure

import fedsim
from experiments.prediction.network import SLEEPING
from experiments.prediction.stages import METHODS, time_of
from experiments.summaries import fill_in
from fedsim.plots.timeline import client_timeline, timeline_legend

TOLERANCE = 0.1
PARTS = ("download", "steps", "fixed", "upload")


def write(out: Path, folder: Path) -> str:
    """Write the results of the runs in ``out`` to ``folder`` and into its README, and return them as text."""
    predictions = json.loads((out / "predictions.json").read_text())
    devices = pd.read_csv(out / "measured/calibration/devices.csv")
    runs = {name: [fedsim.load(out / kind / name) for kind in ("predicted", "real")] for name in predictions["seconds"]}
    rows = []
    for name, (predicted, real) in runs.items():
        row = {"method": METHODS[name][0], "predicted": predictions["seconds"][name]}
        row["real"] = time_of(real, predictions["updates"])
        for kind, run in (("predicted", predicted), ("real", real)):
            row |= mean_parts(run, devices).add_prefix(f"{kind}_").to_dict()
        rows.append(row)
    table = pd.DataFrame(rows)
    table.to_csv(folder / "results.csv", index=False, float_format="%.4g")
    _figure(runs).savefig(folder / "timelines.png", dpi=150)
    text = "\n\n".join([*_comparison(table, predictions["updates"]), *_conditions(out, devices)])
    fill_in(folder / "README.md", "results", f"{text}\n\n![Predicted and real timelines](timelines.png)")
    return text


def mean_parts(run: fedsim.Run, devices: pd.DataFrame) -> pd.Series:
    """Return the mean seconds of each part of a finished task."""
    tasks = run.events.dropna(subset="arrived")
    steps = tasks["train_seconds"]
    if run.clock != "wall":  # in a simulation, the training includes the fixed time
        steps = steps - devices["startup"].to_numpy()[tasks["client"]]
    fixed = tasks["arrived"] - tasks["dispatched"] - tasks["down_seconds"] - steps - tasks["up_seconds"]
    return pd.Series([each.mean() for each in (tasks["down_seconds"], steps, fixed, tasks["up_seconds"])], PARTS)


def _comparison(table: pd.DataFrame, updates: int) -> list[str]:
    rows = [["method", f"predicted time of {updates} updates", "real", "error", *PARTS]]
    misses = []
    for row in table.to_dict("records"):
        error = row["predicted"] / row["real"] - 1
        parts = [f"{row[f'predicted_{part}']:.1f} / {row[f'real_{part}']:.1f}" for part in PARTS]
        rows.append(
            [row["method"], f"{row['predicted']:.1f} s", f"{row['real']:.1f} s", f"{100 * error:+.1f} %", *parts]
        )
        if abs(error) > TOLERANCE:
            gaps = {part: row[f"real_{part}"] - row[f"predicted_{part}"] for part in PARTS}
            part = max(gaps, key=lambda each: abs(gaps[each]))
            misses.append(
                f"**{row['method']} is a miss**; the part that differs most is {part}, by {gaps[part]:+.1f} s."
            )
    orders = [" < ".join(table.sort_values(kind)["method"]) for kind in ("predicted", "real")]
    verdict = [
        "The last four columns are the seconds of the mean task, predicted / real.",
        f"{len(table) - len(misses)} of {len(table)} predictions are within {100 * TOLERANCE:.0f} %.",
        *misses,
        f"The order is right: {orders[0]}."
        if len(set(orders)) == 1
        else "**The order is wrong**: {} was predicted, {} is real.".format(*orders),
    ]
    return [markdown(rows), "\n".join(verdict)]


def _conditions(out: Path, devices: pd.DataFrame) -> list[str]:
    """Return the calibrated devices beside the true ones, and the machine."""
    rows = [["node", "sleep per step (s)", "link (Mbit/s)", "calibrated step", "fixed time", "down", "up"]]
    columns = devices.reindex(columns=["seconds_per_step", "startup", "down", "up"])
    for node, values in enumerate(columns.to_numpy()):
        link = f"{mbps:g}" if (mbps := SLEEPING.node_mbps[node]) else f"the server's {SLEEPING.server_mbps:g}"
        rows.append([str(node), f"{SLEEPING.sleep[node]:g}", link, *(f"{each:.3g}" for each in values)])
    return [markdown(rows), *calibration_and_machine(out)]


def calibration_and_machine(out: Path) -> list[str]:
    """Return what the calibration has said below its table, and a sentence about the machine."""
    lines = (out / "calibration.txt").read_text().splitlines()
    said = "\n".join(
        line for line in lines if line.startswith(("Local rules", "The server's", "Replay", "Not measured", "- "))
    )
    load = max((float(path.read_text()) for path in out.rglob("load.txt")), default=float("nan"))
    machine = (
        f"Measured on {psutil.cpu_count()} cores ({platform.machine()}), of which other processes used at most "
        f"{load:.0f} % before a deployment."
    )
    return [f"```text\n{said}\n```", machine]


def markdown(rows: list[list[str]]) -> str:
    """Return a table whose first row is its head."""
    head, *body = (f"| {' | '.join(row)} |" for row in rows)
    return "\n".join([head, "|---" * len(rows[0]) + "|", *body])


def _figure(runs: dict[str, list[fedsim.Run]]) -> Figure:
    figure = Figure((8, 0.5 + 1.5 * len(runs)), layout="constrained")
    axes = figure.subplots(len(runs), 2, squeeze=False)
    end = max(run.summary["time"] for pair in runs.values() for run in pair)
    for row, (name, pair) in zip(axes, runs.items(), strict=True):
        for ax, run, kind in zip(row, pair, ("predicted", "real"), strict=True):
            client_timeline(run, ax, span=(0, end), legend=False)
            ax.set_title(f"{METHODS[name][0]}: {kind}", fontsize=8)
    figure.legend(handles=timeline_legend(axes.flat), loc="outside lower center", ncols=7, fontsize=8, frameon=False)
    return figure
