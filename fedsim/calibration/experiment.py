"""The table of devices and the experiment file that simulate a run's workload on its calibrated devices."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pandas as pd
from omegaconf import OmegaConf

from fedsim.calibration.devices import SERVER_KEYS, Calibration
from fedsim.configuration.choices import CONFIG_FOLDER, default_name, load_choice
from fedsim.optimizers.base import SGD_RATE, rate_with_momentum
from fedsim.runs import Run, preset_values
from fedsim.runs.trust import foreign_code

UNLIMITED = 1_000_000
"""The Mbit/s in the table for transfers whose time is part of ``startup``."""

_GROUPS = ("problem", "data", "partition", "model", "optimizer")
"""The groups of the workload. The others belong to the method, which the user will choose."""

_LOCAL_KEYS = ("steps", "epochs", "batch_size", "lr")

_OF_METHODS = ("local", "schedule", "compression", "privacy")
"""The groups of a method that change what a node does in a task."""


def device_table(calibration: Calibration) -> pd.DataFrame:
    """Return the table for ``compute=trace`` and ``network=trace``; without bandwidths if none is measured."""
    devices = calibration.devices
    links = list(SERVER_KEYS) if _has_bandwidths(calibration) else []
    table = devices[["seconds_per_step", "startup", *links]].fillna(UNLIMITED)
    table = table.assign(**{str(name): column for name, column in calibration.steps.items()})
    return table.rename_axis("device").reset_index()


def _has_bandwidths(calibration: Calibration) -> bool:
    return bool(calibration.devices[list(SERVER_KEYS)].notna().any(axis=None))


def experiment_settings(run: Run, calibration: Calibration, table: Path) -> tuple[dict[str, Any], list[str]]:
    """Return the content of the experiment file, and sentences about what it lacks.

    The run may be a stranger's, so settings that name code are left out.

    Args:
        run: the run.
        calibration: its devices.
        table: the absolute path of the table of devices.
    """
    choices = run.manifest.get("choices")
    has_choices = isinstance(choices, dict) and choices.get("problem") and choices.get("strategy") != "flower"
    settings, notes = _workload(run, calibration) if has_choices else _schedule_only(calibration)
    settings["clients"] = len(calibration.devices)
    for key in ("cohort", "rounds", "time_limit", "updates", "bytes", "seed"):
        if type(value := run.setting(key)) in (int, float) or (key == "rounds" and value is None):
            settings[key] = value
    if settings.get("partition") == "natural":  # each measured device must keep its client
        settings.setdefault("partition.seed", settings.get("seed", 0))
    settings |= {"compute": "trace", "compute.path": str(table), "compute.match": "position"}
    settings["compute.jitter"] = round(calibration.jitter, 3)
    if calibration.step_jitter is not None:
        settings["compute.step_jitter_ratio"] = round(calibration.step_jitter / calibration.jitter, 3)
    settings["network"] = "none"
    if _has_bandwidths(calibration):
        settings |= {"network": "trace", "network.path": str(table), "network.match": "position"}
        settings["network.latency"] = calibration.latency
        for way, mbps in calibration.server.items():
            settings[f"network.{SERVER_KEYS[way]}"] = mbps and float(f"{mbps:.6g}")
    return _as_text(settings), notes


@dataclass
class _Workload:
    """What the experiment takes from a run, and what it leaves out."""

    skipped: list[Any]
    """The keys and groups that had no effect in the run, or that its preset has set."""
    of_method: list[str]
    """The groups and keys that are left out because they belong to the run's method."""
    naming_code: list[str] = field(default_factory=list)
    """The keys that are left out because they name code."""
    settings: dict[str, Any] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


def _workload(run: Run, calibration: Calibration) -> tuple[dict[str, Any], list[str]]:
    """Return the choices of a run's workload, and its settings that differ from their defaults."""
    choices, unused = run.manifest["choices"], run.manifest.get("unused")
    workload = _Workload(
        skipped=[*(unused if isinstance(unused, list) else ()), *preset_values(choices)],
        of_method=[group for group in _OF_METHODS if choices.get(group) not in (None, default_name(group))],
    )
    if (
        choices.get("optimizer") == "sgd"
        and choices.get("model") != "huggingface"
        and choices.get("problem") != "regression"
        and run.setting("local.lr") == rate_with_momentum(SGD_RATE, run.setting("local.momentum"))
    ):
        workload.skipped.append("local.lr")  # so that other methods keep their own
    for group in (*_GROUPS, "local"):
        section = run.config.get(group)
        if group not in workload.skipped and isinstance(section, dict):
            _add_group(workload, group, str(choices.get(group, default_name(group))), section)
    _note_left_out(workload, run)
    if _may_have_own_data(run) and "data" not in workload.skipped and "local.steps" not in workload.settings:
        _replace_epochs_by_steps(workload, calibration)
    return workload.settings, workload.notes


def _add_group(workload: _Workload, group: str, name: str, section: dict[Any, Any]) -> None:
    """Add the choice ``name`` of a group, and the settings in its section that differ from their defaults."""
    if not re.fullmatch(r"\w[\w.-]*", name):
        workload.notes.append(f"{group}={name}: is no plain name, and is not in the experiment; add it to the command")
        return
    if group == "local":
        name = str(default_name(group))
    elif name != default_name(group):
        workload.settings[group] = name
    # A user's own choice is not loaded, because this would import its class.
    path = CONFIG_FOLDER / group / f"{name}.yaml"
    defaults: Any = OmegaConf.to_container(load_choice(group, path)) if path.is_file() else None
    if defaults is None:
        workload.notes.append(
            f"{group}={name}: is not part of fedsim; simulate in the folder that has its file and code"
        )
    for key, value in section.items():
        is_default = key == "_target_" if defaults is None else defaults.get(key, ...) == value
        if not is_default and f"{group}.{key}" not in workload.skipped:
            _add_setting(workload, group, key, value)


def _add_setting(workload: _Workload, group: str, key: Any, value: Any) -> None:
    if group == "local" and key not in _LOCAL_KEYS:
        if key != "_target_" and "local" not in workload.of_method:
            workload.of_method.append(f"local.{key}")
    # An experiment file nests a key with dots, so `loss._target_` would name code that foreign_code misses.
    elif key == "_target_" or "." in str(key) or foreign_code({group: {key: value}}):
        workload.naming_code.append(f"{group}.{key}")
    else:
        workload.settings[f"{group}.{key}"] = value


def _note_left_out(workload: _Workload, run: Run) -> None:
    remedy = "and is not in the experiment; add it to the command"
    if workload.naming_code:
        workload.notes.append(f"{', '.join(workload.naming_code)}: names code, {remedy}")
    dropped = list(workload.of_method)
    if run.setting("initial"):
        dropped.append("initial")
    if dropped:
        workload.notes.append(f"{', '.join(dropped)}: was set in the run, {remedy}")


def _may_have_own_data(run: Run) -> bool:
    # The table `clients` has no classes if the nodes have their own data. An unfinished run has no such table yet.
    return run.clock == "wall" and (not run.finished or "class_0" not in run.clients)


def _replace_epochs_by_steps(workload: _Workload, calibration: Calibration) -> None:
    """Imitate the epochs of nodes whose data the experiment lacks."""
    workload.settings.pop("local.epochs", None)
    workload.settings["local.steps"] = _usual_steps(calibration)
    workload.notes.append(
        "the nodes may have had data of their own; the experiment trains on parts of the server's data, with each "
        "node's usual number of steps in place of epochs"
    )


def _schedule_only(calibration: Calibration) -> tuple[dict[str, Any], list[str]]:
    """Return settings without training, whose tasks have the sizes and steps of the run's."""
    parameters = max(1, round(calibration.tasks["down_bytes"].max() / 4))
    settings = {"problem": "none", "problem.parameters": parameters, "local.steps": _usual_steps(calibration)}
    return settings, ["the run does not name its model and data, so the experiment simulates times, without training"]


def _usual_steps(calibration: Calibration) -> int | list[int]:
    """Return the median steps of each client's tasks; one number if all are equal."""
    medians = calibration.tasks.groupby("client")["steps"].median().reindex(calibration.devices.index)
    steps: list[int] = medians.fillna(medians.median()).round().clip(lower=1).astype(int).tolist()
    return steps if len(set(steps)) > 1 else steps[0]


def _as_text(value: Any) -> Any:
    """Return settings in which no text refers to other values by ``${...}``."""
    if isinstance(value, dict):
        return {key: _as_text(each) for key, each in value.items()}
    if isinstance(value, list):
        return [_as_text(each) for each in value]
    return re.sub(r"(\\*)\$\{", lambda found: f"{found[1] * 2}\\${{", value) if isinstance(value, str) else value
