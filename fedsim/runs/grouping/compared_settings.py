"""The settings by which reports compare runs: all that affect results, apart from the seed."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from fedsim.core.checks import parse_scalar
from fedsim.legacy.migrations import OLD_BEHAVIOUR
from fedsim.runs.choice_names import choice_of, class_text
from fedsim.runs.grouping.evidence import Evidence, add_evidence
from fedsim.runs.grouping.folds import fold_of
from fedsim.runs.parts import EXECUTION_KEYS, PARTS, owned_by, with_owners
from fedsim.runs.provenance.added_settings import Completer
from fedsim.runs.provenance.loaded_data import loaded_sha256
from fedsim.runs.provenance.python_models import WEIGHTS, model_settings
from fedsim.runs.results import Run, preset_values
from fedsim.runs.settings import (
    Record,
    find_setting,
    flat_settings,
    is_command,
    is_within,
    plain_value,
    record_of,
    with_infinities,
)

UNSET = "unset"
"""Text for a setting that a run does not have."""

DATA_HASH = "data_sha256"
"""Key of the hash of the data in a manifest."""

DATA_PATHS = ("data.path", "problem.data.path")
"""Keys of the path of the data; the second one is how runs from Python store it."""

PYTHON_ORDER = ("clients", "cohort", "strategy", "selection", "problem", *owned_by("system"), *owned_by("channel"))
"""The settings with which the labels of runs from Python begin."""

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
    # Only runs from Python depend on the others of their group, by their evidence and their initial weights.
    compared = settings_and_evidence([*runs, *(run for run in all_runs or () if not is_command(run.config))])
    return [compared[run][0] for run in runs]


def settings_and_evidence(runs: Iterable[Run]) -> dict[Run, tuple[ComparedSettings, Evidence]]:
    """Return each run's settings, which include the evidence that sets it apart from others, and all its evidence."""
    every = list(dict.fromkeys(runs))
    records = {run: record for run in every if (record := record_of(run.manifest))}
    if len(records) < len(every):
        from fedsim.legacy.old_runs.compared import old_settings

        settings, evidence = old_settings(every)
    else:
        settings, evidence = _recorded_settings(records)
    add_evidence([each.values for each in settings], evidence)
    for each in settings:
        each.values.pop("group", None)  # it is the label
    return {each.run: (own, each) for own, each in zip(settings, evidence, strict=True)}


def _recorded_settings(records: Mapping[Run, Record]) -> tuple[list[ComparedSettings], list[Evidence]]:
    """Return the settings and the evidence of runs that all have a record."""
    runs = list(records)
    kinds = {repr(each.implied): (each.called, {"implied": each.implied}) for each in records.values()}
    complete = Completer(kinds.values())
    commands = [run for run in runs if is_command(run.config)]
    # The command line has all groups, also those that a run has no use for. Its order of keys is that of the labels.
    unused = {name: each for run in commands for name, each in run.config.items() if name not in records[run].called}
    order = [*(commands[0].config if commands else ()), *PYTHON_ORDER]
    commanded = {str(find_setting(records[run].called, f"{name}._target_")) for run in commands for name in PARTS}
    settings, evidence = [], []
    for run, record in records.items():
        called = OLD_BEHAVIOUR[""] | unused | (complete(record.called, {}) if len(kinds) > 1 else record.called)
        values, certain = _flat({key: called[key] for key in order if key in called} | called), {}
        for key, value in _flat(record.settings).items() if record.settings != record.called else ():
            owners = [values.get(f"{name}._target_") for name in with_owners(key.partition(".")[0])]
            if key not in values or all(str(each) in commanded for each in owners if each):
                certain[key] = value
            elif values[key] != value:  # a label should show the value in effect
                certain[f"{key}_given"], values[key] = values[key], value
        found = {key: each for key, each in flat_settings(record.evidence).items() if key not in values} | certain
        if record.filled and not is_command(run.config):
            values, found = (
                {k: v for k, v in one.items() if not is_within(k, record.filled)} for one in (values, found)
            )
        settings.append(with_hashes(run, values))
        evidence.append(Evidence(run, found, certain, record.changed))
    add_models(runs, settings)
    remove_copies_of_seed(runs, [each.values for each in settings])
    remove_copies_of_seed(runs, [each.values for each in evidence])
    if 0 < len(commands) < len(runs):
        _join_commands(settings, evidence)
    return settings, evidence


def _join_commands(settings: list[ComparedSettings], evidence: Sequence[Evidence]) -> None:
    """Give a run from Python the settings of an equal command, which may also name a preset and the data's source."""
    commands = [own for own, each in zip(settings, evidence, strict=True) if is_command(each.run.config)]
    commands.sort(key=lambda each: bool(each.preset))
    stated = {key for each in commands for key in each.values}
    for index, (own, each) in enumerate(zip(settings, evidence, strict=True)):
        if is_command(each.run.config):
            continue
        own.values.update({key: each.values[key] for key in (stated & each.values.keys()) - own.values.keys()})
        skipped = {"strategy.name"} - own.values.keys()
        if own.values.get("data._target_") == "fedsim.data.dataset.Dataset" and DATA_HASH in own.values:
            skipped |= {key for key in stated if key.startswith("data.")} - {"data.augment", "data.mean", "data.std"}
        keys = (stated | own.values.keys()) - skipped
        if twin := next((one for one in commands if all(one.values.get(k) == own.values.get(k) for k in keys)), None):
            settings[index] = twin._replace(values=dict(twin.values))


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


def settings_of(run: Run, config: Mapping[str, Any] | None = None) -> ComparedSettings:
    """Return the settings of a run, from its manifest and its own or another configuration."""
    if config is None and (record := record_of(run.manifest)):
        return with_hashes(run, _flat(record.called))
    from fedsim.legacy.old_runs.compared import old_values

    return with_hashes(run, old_values(run, config))


def _flat(settings: Mapping[str, Any]) -> dict[str, Any]:
    compared = {key: value for key, value in settings.items() if key not in ("seed", *EXECUTION_KEYS)}
    return with_infinities(flat_settings(compared))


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
