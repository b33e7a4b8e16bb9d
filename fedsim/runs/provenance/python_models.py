"""Tells the models of runs from Python apart. Their settings have only a function's name, or hashes of weights."""

from __future__ import annotations

import hashlib
import json
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from safetensors import SafetensorError, safe_open

from fedsim.core.file_format import PART
from fedsim.runs.results import Run
from fedsim.runs.settings import find_setting, is_command, record_of

LAYERS = "layers_sha256"
"""Key of a manifest: the hash of the layers of a module."""

WEIGHTS, PARAMETERS = "model.weights", "model.parameters"


def has_own_module(config: Mapping[str, Any]) -> bool:
    """Return whether a run from Python got its model as a module, or as a function that returns one."""
    model = None if is_command(config) else config.get("model")
    if not isinstance(model, Mapping) or str(model.get("_target_")).startswith("fedsim."):
        return False
    return model.keys() - {"weights"} == {"_target_"}


def model_settings(runs: Sequence[Run], all_runs: Iterable[Run]) -> list[dict[str, tuple[str, str]]]:
    """Return for each run settings that stand for its own module, as a value and a text by key; empty without one.

    Initial weights are a setting if runs with different seeds share them, as they share a pretrained model. Otherwise
    they count as part of the seed, like those of ``model=Net()`` in a loop over seeds.

    Args:
        runs: the runs to describe.
        all_runs: all runs of the report.
    """
    seeds, layers = defaultdict(set), defaultdict(set)
    for run in all_runs:
        if has_own_module(run.config):
            seeds[_weights(run)].add(str(run.seed))
    shapes = {run: _shapes(run) for run in runs if has_own_module(run.config)}
    kinds = {run: (str(run.setting("model._target_")), _hash(each)) for run, each in shapes.items()}
    for run, kind in kinds.items():
        if LAYERS in run.manifest:
            layers[kind].add(str(run.manifest[LAYERS]))
    found: dict[Run, dict[str, tuple[str, str]]] = {}
    for run, kind in kinds.items():
        count = str(sum(map(math.prod, shapes[run].values()))) if shapes[run] else "unknown"
        # Models with equal shapes may differ in layers without parameters, such as activations.
        variant = str(run.manifest.get(LAYERS, "unknown"))[:8] if len(layers[kind]) > 1 else ""
        found[run] = {PARAMETERS: (kind[1] + variant, f"{count} (layers {variant})" if variant else count)}
        if (weights := _weights(run)) is not None:
            found[run][WEIGHTS] = (weights, weights[:8]) if len(seeds[weights]) > 1 else ("by seed", "by seed")
    return [found.get(run, {}) for run in runs]


def _weights(run: Run) -> str | None:
    """Return one hash of the initial weights in the settings; None for a function."""
    weights = find_setting(record_of(run.manifest).settings, WEIGHTS)
    return None if weights is None else _hash(weights)


def _shapes(run: Run) -> dict[str, list[int]]:
    """Return the shapes of the final model's dense tensors, without reading them; empty if there is no such model."""
    if "model" in run.in_memory:
        from fedsim.core.state_dicts import is_stored_by_name  # imports torch, which this run has loaded

        state = run.in_memory["model"]
        return {name: list(state[name].shape) for name in sorted(state) if is_stored_by_name(state[name])}
    if run.path is None or not (run.path / "model.safetensors").is_file():
        return {}
    try:
        with safe_open(run.path / "model.safetensors", framework="numpy") as file:
            return {name: file.get_slice(name).get_shape() for name in sorted(file.keys()) if not name.startswith(PART)}
    except (OSError, SafetensorError):
        return {}


def _hash(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, default=str).encode()).hexdigest()
