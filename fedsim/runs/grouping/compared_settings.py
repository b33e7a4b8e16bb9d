"""The settings by which reports compare runs: all that affect results, apart from the seed."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from fedsim.core.checks import parse_scalar
from fedsim.legacy.migrations import UNHASHED_DEFAULTS
from fedsim.legacy.stored import with_file_hashes
from fedsim.runs.choice_names import choice_of, class_text
from fedsim.runs.grouping.arguments import add_arguments
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.grouping.twins import adopt_twins
from fedsim.runs.parts import EXECUTION_KEYS, PARTS, sections
from fedsim.runs.provenance.added_settings import Completer
from fedsim.runs.provenance.loaded_data import loaded_sha256
from fedsim.runs.provenance.python_models import WEIGHTS, model_settings
from fedsim.runs.results import Run, preset_values
from fedsim.runs.settings import (
    command_line_key,
    flat_settings,
    is_from_python,
    plain_value,
    recorded_attributes,
    settings_view,
)

UNSET = "unset"
"""Text for a setting that a run does not have."""

DATA_HASH = "data_sha256"
"""Key of the hash of the data in a manifest."""

DATA_PATHS = ("data.path", "problem.data.path")
"""Keys of the path of the data; the second one is how runs from Python store it."""

RANDOMNESS = "fedsim.core.randomness.Randomness"
"""Stored name of the source of a run's random numbers."""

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


def comparable_settings(runs: Sequence[Run], all_runs: Iterable[Run] | None = None) -> list[ComparedSettings]:
    """Return the settings of each run. Older runs get those that were added since, with the old behaviour.

    Args:
        runs: the runs to compare.
        all_runs: all runs of the report, if ``runs`` has only one of each group.
    """
    complete = Completer({_kind_of_run(run): (run.config, run.manifest) for run in runs}.values())
    stored = [(complete(run.config, run.manifest), run.manifest) for run in runs]
    settings = [
        settings_of(replace(run, manifest=with_file_hashes(each, stored)), each[0])
        for run, each in zip(runs, stored, strict=True)
    ]
    for each, model in zip(settings, model_settings(runs, all_runs or runs), strict=True):
        for key in [key for key in each.values if model and key.startswith(WEIGHTS)]:
            del each.values[key]
        for key, (value, text) in model.items():
            each.values[key], each.texts[key] = value, text
    values = [each.values for each in settings]
    add_arguments(runs, values)
    _remove_copies_of_seed(runs, settings)
    for index, twin in adopt_twins(runs, values, _remove_computed(runs, values)).items():
        settings[index] = settings[twin]
    return settings


def _remove_computed(runs: Sequence[Run], values: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Remove and return the attributes that fedsim's objects compute from their settings.

    An attribute stays if runs with equal settings differ in it, because then the user has assigned it.
    """
    known: dict[tuple[str, Any], set[str]] = defaultdict(set)  # by key and class of a part
    given: dict[tuple[str, Any], set[str]] = defaultdict(set)
    for run, own in zip(runs, values, strict=True):
        recorded = run.manifest.get("computed")
        for key, names in recorded.items() if isinstance(recorded, Mapping) else ():
            if (part := command_line_key(str(key))) in PARTS and isinstance(names, list):
                known[part, str(own.get(f"{part}._target_"))].update(map(str, names))
        for part, name in _settings_of_parts(() if is_from_python(run.config) else own):
            given[part, str(own.get(f"{part}._target_"))].add(name)

    def is_computed(key: str, run: Run, own: Mapping[str, Any]) -> bool:
        part, name, *_ = *key.split("."), ""
        place = part, str(own.get(f"{part}._target_"))
        if not (is_from_python(run.config) and place[1].startswith("fedsim.")):
            return False
        # Releases before 0.2.0 have not recorded the names, but the command line has all their settings.
        is_no_setting = "implied" not in run.manifest and place in given and name not in given[place]
        return name in known.get(place, ()) or is_no_setting or (part, name) == ("strategy", "jobs")

    computed, alike = [], defaultdict(list)
    for index, (run, own) in enumerate(zip(runs, values, strict=True)):
        computed.append({key: own.pop(key) for key in [key for key in own if is_computed(key, run, own)]})
        if is_from_python(run.config):
            alike[json.dumps(own, sort_keys=True, default=str)].append(index)
    for indices in alike.values():
        for key in dict.fromkeys(key for index in indices for key in computed[index]):
            if len({repr(computed[index].get(key, UNSET)) for index in indices}) > 1:
                for index in indices:
                    values[index].update({key: computed[index][key]} if key in computed[index] else {})
    return computed


def _settings_of_parts(keys: Iterable[str]) -> list[tuple[str, str]]:
    """Return the part and the name of each setting that belongs to a part."""
    return [(names[0], names[1]) for key in keys if len(names := key.split(".")) > 1]


def _kind_of_run(run: Run) -> object:
    """Return a value that is equal for runs from which older runs would get the same settings."""
    if run.manifest.get("computed"):  # these attributes of objects depend on the other settings
        return run
    classes = [(key, section.get("_target_"), *section) for key, section in sections(run.config)]
    return repr((classes, run.manifest.get("implied")))


def _remove_copies_of_seed(runs: Sequence[Run], settings: Sequence[ComparedSettings]) -> None:
    """Remove settings such as ``strategy.seed`` that equal the seed in every run that has them."""
    is_copy: dict[str, bool] = defaultdict(lambda: True)
    for run, each in zip(runs, settings, strict=True):
        for key, value in each.values.items():
            if key.endswith(("seed", ".random_state")):
                is_copy[key] &= value == run.seed
    for key in filter(is_copy.get, is_copy):
        for each in settings:
            each.values.pop(key, None)


def settings_of(run: Run, config: Mapping[str, Any] | None = None) -> ComparedSettings:
    """Return the settings of a run, from its manifest and its own or another configuration."""
    manifest = run.manifest
    view = settings_view(config or run.config)
    view |= {key: value for key, value in UNHASHED_DEFAULTS.items() if key not in view}
    values = flat_settings({key: value for key, value in view.items() if key not in ("seed", *EXECUTION_KEYS)})
    if is_from_python(run.config):
        values = (recorded_attributes(manifest) or {}) | values
    # Runs from Python store the seed again in the parts that draw random numbers, such as the noise of privacy.
    for key in [key for key, value in values.items() if value == RANDOMNESS]:
        values.pop(key.removesuffix("_target_") + "seed", None)
    texts = {}
    # If the data depend on the seed, their hashes would separate the runs of a group.
    if values.get("data.folds") and fold_of(run):  # the folds belong to one group, like the seeds
        values["data.fold"] = None
    elif (loaded := loaded_sha256(manifest)) is not None:
        path = values.pop("data.path", None)
        values[DATA_HASH] = loaded
        texts[DATA_HASH] = values[DATA_HASH][:8] + ("" if path is None else f" ({path})")
    trace_hashes = dict(manifest.get("traces") or {})  # by the class name of the device model
    for part in (*DEVICE_MODELS, "topology"):
        class_name = str(values.get(f"{part}._target_")).rpartition(".")[2]
        trace_hash = trace_hashes.get(class_name)
        if trace_hash is not None:
            key = f"{part}.path"
            texts[key] = f"{str(trace_hash)[:8]} ({values.get(key)})"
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
    names += [choices.get(part)] if isinstance(choices, Mapping) else []
    names += [run.manifest.get("strategy")] if part == "strategy" else []
    name = next((each for each in names if isinstance(each, str) and each), None)
    if name is not None:
        return name.lower()
    target = str(settings.values.get(f"{part}._target_", "none"))
    return (part != "strategy" and choice_of(part, target)) or class_text(part, target)
