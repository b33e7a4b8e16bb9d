"""The settings of one run as reports compare and show them, with hashes in place of files and weights."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from fedsim.core.checks import parse_scalar
from fedsim.runs.choice_names import choice_of, chosen_name, class_text
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.provenance.loaded_data import loaded_sha256
from fedsim.runs.provenance.python_models import WEIGHTS, model_settings
from fedsim.runs.results import Run, preset_values
from fedsim.runs.settings import (
    plain_value,
)

UNSET = "unset"
"""Text for a setting that a run does not have."""

DATA_HASH = "data_sha256"
"""Key of the hash of the data in a manifest."""


DEVICE_MODELS = ("compute", "network", "availability")
"""Parts that may read a trace from a file."""


class ComparedSettings(NamedTuple):
    """The settings of a run that affect its results, except the seed.

    The hash of a file replaces its path, so that runs are equal if their files have equal content.
    """

    values: dict[str, Any]
    """Values by dotted key, such as ``local.lr``. The class of the strategy has the key ``strategy._target_``."""
    texts: dict[str, str]
    """Texts that are shown instead of values, by key: a hash is shown with eight digits and the path of its file."""
    preset: dict[str, str]
    """The settings of the preset that was chosen as strategy, such as ``{"local.prox": "0.01"}`` for fedprox and
    ``{"server": "adam"}`` for fedadam. Empty without a preset."""

    def as_json(self, key: str) -> str:
        """Return a value as JSON, for comparisons."""
        return json.dumps(self.values[key], default=str) if key in self.values else UNSET

    def as_text(self, key: str) -> str:
        """Return a value as it is shown to the user."""
        return _text(self.texts.get(key, self.values.get(key, UNSET)))

    def kind(self, part: str) -> list[str]:
        """Return values that are equal for objects of the same kind: class, name, and plain value, if any.

        Args:
            part: key of the object, such as ``strategy``.
        """
        return [self.as_json(key) for key in (f"{part}._target_", f"{part}.name", part)]

    def changed_from_preset(self) -> dict[str, str]:
        """Return the settings of the preset that have other values in this run, as texts by key."""
        return {
            key: self.as_text(key)
            for key, text in self.preset.items()
            # A key without a dot is a choice such as server=adam. A run cannot change it: the command line rejects
            # strategy=fedadam server=momentum. A text with ${ refers to another setting.
            if "." in key and "${" not in text and self.as_text(key) != _text(plain_value(parse_scalar(text)))
        }


def with_hashes(run: Run, values: dict[str, Any]) -> ComparedSettings:
    """Return a run's values with hashes in place of the paths of files, and with its clock and its preset."""
    manifest = run.manifest
    texts = {}
    # If the data depend on the seed, their hashes would separate the runs of a group.
    if values.get("data.folds") and fold_of(run):  # the folds belong to one group, like the seeds
        values["data.fold"] = None
    elif (loaded := loaded_sha256(manifest)) is not None:
        path = values.pop("data.path", None)
        values[DATA_HASH] = loaded
        texts[DATA_HASH] = values[DATA_HASH][:8] + ("" if path is None else f" ({path})")
    trace_hashes = dict(manifest.get("traces") or {})  # by the class name of the device model
    for part in (*DEVICE_MODELS, "topology", "partition"):
        class_name = str(values.get(f"{part}._target_")).rpartition(".")[2]
        trace_hash = trace_hashes.get(class_name)
        if trace_hash is not None:
            key = f"{part}.path"
            texts[key] = str(trace_hash)[:8] + ("" if values.get(key) is None else f" ({values[key]})")
            values[key] = str(trace_hash)
    values["clock"] = run.clock
    preset = preset_values(manifest.get("choices"))
    if preset:
        values["strategy.name"] = manifest["choices"].get("strategy")
    return ComparedSettings(values, texts, preset)


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, default=str)


def short_name(part: str, settings: ComparedSettings, run: Run) -> str:
    """Return a short name for a part of a run, such as ``strategy``.

    This is the part's setting ``name``, else the name by which the command line chooses it, else its class.
    """
    choices = run.manifest.get("choices")
    names = [settings.values.get(f"{part}.name"), settings.values.get(part)]
    if isinstance(choices, Mapping) and part in choices:
        names.append(chosen_name(part, run.config.get(part), run.manifest))
    names += [run.manifest.get("strategy")] if part == "strategy" else []
    name = next((each for each in names if isinstance(each, str) and each), None)
    if name is not None:
        return name.lower()
    target = str(settings.values.get(f"{part}._target_", "none"))
    return (part != "strategy" and choice_of(part, target)) or class_text(part, target)


def add_models(runs: Sequence[Run], settings: Sequence[ComparedSettings]) -> None:
    """Replace the hash of the weights of a module from Python by :func:`model_settings`."""
    for each, model in zip(settings, model_settings(runs, runs), strict=True):
        for key in [key for key in each.values if model and key.startswith(WEIGHTS)]:
            del each.values[key]
        for key, (value, text) in model.items():
            each.values[key], each.texts[key] = value, text


def remove_copies_of_seed(runs: Sequence[Run], settings: Sequence[dict[str, Any]]) -> None:
    """Remove settings such as ``strategy.seed`` that equal the seed in every run that has them."""
    is_copy: dict[str, bool] = defaultdict(lambda: True)
    for run, each in zip(runs, settings, strict=True):
        for key, value in each.items():
            if key.endswith(("seed", ".random_state")):
                is_copy[key] &= value == run.seed
    for key in filter(is_copy.get, is_copy):
        for each in settings:
            each.pop(key, None)
