"""Fits each client's time per step, fixed time per task and bandwidths to the tasks of a run."""

from __future__ import annotations

from dataclasses import dataclass, field

import numpy as np
import pandas as pd

from fedsim.calibration.bandwidths import MOST_CLIENTS, fit_bandwidths
from fedsim.calibration.measured import gradients_per_step, is_dropin, measured_tasks, step_terms, term_seconds
from fedsim.core.checks import check_int, check_seconds
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import SHORTEST
from fedsim.devices.network import BYTES_PER_MEGABIT
from fedsim.devices.step_terms import MEASURED_RULE, extra_seconds, rule_name, untimed
from fedsim.runs import Run
from fedsim.runs.site_records import MIXED_AT_SERVER, named_clients

FEWEST_TASKS = 2
"""More than half of the clients must have finished this many tasks."""

SMALLEST_TRANSFER, SHORTEST_TRANSFER = 50_000, 0.5
"""The time of a real transfer with fewer bytes or seconds is mostly that of Flower's requests, not of the link."""

OUTAGE_FACTOR, OUTAGE_SECONDS = 4, 2.0
"""A real task has met an outage if its fixed time exceeds its client's median both by this factor and these seconds.
A run cannot record all outages: a short one only delays a message."""

SERVER_KEYS = {"down": "server_out", "up": "server_in"}
"""The setting of ``network`` for the server's link in each direction."""

_TRANSFERS = {"down": "downloads", "up": "uploads"}


@dataclass
class Calibration:
    """The devices of a run."""

    tasks: pd.DataFrame
    """The result of :func:`~fedsim.calibration.measured.measured_tasks`."""
    devices: pd.DataFrame
    """A row for each client: ``tasks`` that it has finished, ``seconds_per_step``, ``startup`` (s), ``down`` and ``up``
    (Mbit/s). A bandwidth that is not measured is NaN, and the time of these transfers is part of ``startup``."""
    latency: float = 0.0
    """Seconds before the first byte of a transfer arrives."""
    server: dict[str, float | None] = field(default_factory=lambda: dict.fromkeys(SERVER_KEYS))
    """Mbit/s of the server's link for ``down`` and ``up``; None if no limit is measured."""
    jitter: float = 0.0
    """Standard deviation of the factor by which a task's time without transfers differs from its expected value."""
    step_jitter: float | None = None
    """The same for the steps, so that ``jitter`` is that of the fixed time; None if the two are not timed apart."""
    notes: list[str] = field(default_factory=list)
    """Sentences about what could not be measured."""
    steps: pd.DataFrame = field(default_factory=pd.DataFrame)
    """A row for each client: the seconds of each term of local rules that the nodes have timed, ``seconds_per_step``
    without those of the run's own terms, and the ``measured_rule`` that it still includes."""


def calibrate(run: Run) -> Calibration:
    """Return the devices that explain the times of a run's tasks. Its configured device models are not read.

    The exception is the latency of a simulated run, which transfers of one size cannot tell from bandwidth.

    Raises:
        ConfigError: if the run is too short or damaged.
    """
    tasks = measured_tasks(run)
    done = tasks[tasks["total"].notna() & (tasks["train_seconds"] > 0)]
    configured = check_int(f"{run.path}: clients", run.setting("clients"), minimum=1)
    clients = max(configured, int(tasks["client"].max()) + 1) if len(tasks) else configured  # a drop-in admits more
    enough = int((done["client"].value_counts() >= FEWEST_TASKS).sum())
    if 2 * enough <= clients:
        raise ConfigError(
            f"{run.path}: is too short: {enough} of {clients} clients have finished {FEWEST_TASKS} tasks, and most of "
            "them must; run more rounds"
        )
    devices = pd.DataFrame({"tasks": np.bincount(done["client"], minlength=clients), "down": np.nan, "up": np.nan})
    result = Calibration(tasks, devices)
    if run.clock != "wall":
        result.latency = check_seconds(f"{run.path}: network.latency", run.setting("network.latency") or 0, minimum=0)
    if len(run.links):
        result.notes.append("bandwidths: messages between peers are not calibrated, so the experiment lacks their time")
    elif run.manifest.get(MIXED_AT_SERVER):  # a simulation would use the links to the server as those between peers
        result.notes.append(
            "bandwidths: the server has mixed the models, so the times say nothing about links between peers; "
            "transfers to and from the server are part of startup"
        )
    elif done["is_timed"].any():
        for way in SERVER_KEYS:
            _fit_link(result, way, is_real=run.clock == "wall")
    else:
        result.notes.append("bandwidths: only `fedsim superlink` times transfers; their time is part of the rest")
    _fit_compute(result, run, done)
    if idle := devices.index[devices["tasks"] == 0].tolist():
        devices.loc[idle] = devices.loc[idle].fillna(devices.median())
        result.notes.append(f"{named_clients(idle)}: no task has finished; the table has the medians of the others")
    _separate_terms(result, run)
    return result


def _separate_terms(result: Calibration, run: Run) -> None:
    """Store the times of a plain step and of the terms that local rules add to it."""
    terms, times = step_terms(run), term_seconds(run).reindex(result.devices.index)
    times = times.fillna(times.median())
    included = extra_seconds(terms, {str(name): each for name, each in times.items()}) / (gradients_per_step(run) or 1)
    plain = (result.devices["seconds_per_step"] - included).clip(lower=SHORTEST)
    result.steps = times.assign(seconds_per_step=plain, **{MEASURED_RULE: rule_name(untimed(terms, times.columns))})
    if times.columns.empty and run.clock == "wall":
        result.notes.append(
            "other local rules: their times are only known for a finished run of `fedsim deploy`, "
            "and not for very large models; all steps take as long as those of this run"
        )


def _fit_link(result: Calibration, way: str, is_real: bool) -> None:
    """Store the bandwidths of the direction ``down`` or ``up``, as far as they can be measured."""
    tasks, devices, name = result.tasks, result.devices, _TRANSFERS[way]
    transfers = pd.DataFrame(
        {
            "client": tasks["client"],
            "start": tasks[f"{way}_start"] + result.latency,
            "seconds": tasks[f"{way}_seconds"] - result.latency,
            "bytes": tasks[f"{way}_bytes"].astype(float),
        }
    )[tasks["is_timed"]].query("start >= 0 and seconds > 1e-8 and bytes > 0")
    if is_real:
        usual = transfers.groupby("client")[["seconds", "bytes"]].transform("median")
        transfers = transfers[(usual["seconds"] >= SHORTEST_TRANSFER) & (usual["bytes"] >= SMALLEST_TRANSFER)]
    if len(transfers):
        fit = fit_bandwidths(*(transfers[column].to_numpy() for column in transfers.columns))
        devices[way] = pd.Series(fit.clients) / BYTES_PER_MEGABIT
        key = f"network.{SERVER_KEYS[way]}"
        if fit.server is not None:
            result.server[way] = fit.server / BYTES_PER_MEGABIT
        elif len(fit.clients) > MOST_CLIENTS:
            result.notes.append(f"{key}: is not fitted for more than {MOST_CLIENTS} clients")
        else:
            result.notes.append(
                f"{key}: the {name} show no limit that differs from the clients' own, so {way} has the rates that they "
                "got; it shows if clients transfer both alone and together, as with a smaller cohort"
            )
        if fit.at_least:
            result.notes.append(
                f"{way} of {named_clients(fit.at_least)}: limited no transfer, so the table has the server's"
            )
    if missing := devices.index[devices[way].isna() & (devices["tasks"] > 0)].tolist():
        result.notes.append(
            f"{way} of {named_clients(missing)}: the {name} are too small or too fast; their time is part of startup"
        )


def _usual_tasks(result: Calibration, run: Run, done: pd.DataFrame) -> pd.DataFrame:
    """Return those finished tasks that did not wait for a node, with their seconds without transfers as ``busy``."""
    busy = done["total"]
    for way in SERVER_KEYS:
        busy = busy - done[f"{way}_seconds"].where(done["client"].map(result.devices[way]).notna(), 0)
    done = done.assign(busy=busy, was_free=True)
    if run.clock == "wall":
        # A real node goes on with a task that the server has given up, and the next task waits for it.
        done["was_free"] = result.tasks["total"].notna().groupby(result.tasks["client"]).shift(fill_value=True)
    for column in ("is_timed", "was_free"):
        done = done[done[column] | ~done.groupby("client")[column].transform("any")]
    if run.clock != "wall":
        return done
    fixed = done["busy"] - done["train_seconds"]
    median = fixed.groupby(done["client"]).transform("quantile", 0.5, "lower")
    has_waited = (fixed > OUTAGE_FACTOR * median) & (fixed > median + OUTAGE_SECONDS)
    if has_waited.any():
        clients = named_clients(sorted(set(done["client"][has_waited])))
        result.notes.append(f"outages of {clients}: {has_waited.sum()} of the tasks took far longer, and are left out")
    return done[~has_waited]


def _relative_deviation(seconds: pd.Series, expected: pd.Series, client: pd.Series) -> float:
    """Return the standard deviation of ``seconds - expected`` within clients, as a share of the expected seconds."""
    errors = (seconds - expected) - (seconds - expected).groupby(client).transform("mean")
    variance = errors.pow(2).sum() / max(len(errors) - client.nunique(), 1)
    return float(np.sqrt(variance / max(expected.pow(2).mean(), SHORTEST**2)))


def _fit_compute(result: Calibration, run: Run, done: pd.DataFrame) -> None:
    """Store the times per step, the fixed times and their jitter, given the tasks that have finished."""
    devices, inseparable, fits = result.devices, [], {}
    times_steps = run.clock == "wall" and not is_dropin(run)  # the nodes time their steps alone
    done = _usual_tasks(result, run, done)
    for client, own in done.groupby("client"):
        steps, training = own["gradients"], own["train_seconds"]
        per_step = training.sum() / steps.sum() if steps.any() else 0.0
        slope = np.polyfit(steps, training, 1)[0] if steps.max() >= 1.25 * steps.min() + 0.5 else 0.0
        if slope > 0:
            per_step = min(slope, per_step)
        elif not times_steps:
            inseparable.append(client)
        fits[client] = max(per_step, SHORTEST), max(0.0, round((own["busy"] - per_step * steps).mean(), 9))
    devices[["seconds_per_step", "startup"]] = pd.DataFrame.from_dict(fits, orient="index")
    clients = done["client"]
    startup, of_steps = clients.map(devices["startup"]), clients.map(devices["seconds_per_step"]) * done["gradients"]
    of_startup = _relative_deviation(done["busy"] - done["train_seconds"], startup, clients)
    if times_steps and startup.all() and round(of_startup, 3):
        result.jitter, result.step_jitter = of_startup, _relative_deviation(done["train_seconds"], of_steps, clients)
    else:
        result.jitter = _relative_deviation(done["busy"], startup + of_steps, clients)
    if inseparable:
        result.notes.append(
            f"seconds_per_step of {named_clients(inseparable)}: includes fixed time, so it only holds for the same "
            "number of steps; tasks of different lengths, as FedCompass gives them, tell the two apart"
        )
    if gradients_per_step(run) is None:
        result.notes.append("seconds_per_step: is that of this local rule, whose steps may not be one gradient each")
    if is_dropin(run) and run.setting("flower.fraction_evaluate"):
        result.notes.append(
            "evaluations at the nodes are not simulated; the time that tasks waited for them is included"
        )
