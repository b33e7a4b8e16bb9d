"""Puts runs into groups, for reports and figures. The runs of a *group* differ only in their seed.

:func:`as_groups` loads runs and groups them by their settings. The label of a group names the settings in which the
group differs from other groups, such as ``fedbuff, buffer_size=5``. :func:`over_seeds` computes the mean over the runs
of a group.
"""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.special import stdtrit

from fedsim.core.checks import parse_scalar
from fedsim.core.errors import ConfigError, one_line
from fedsim.legacy.stored import with_file_hashes
from fedsim.runs.added_settings import Completer
from fedsim.runs.loading import Warn, load_all, print_warning, readable
from fedsim.runs.results import EXECUTION_KEYS, Floats, Run, preset_values

Groups = Mapping[str, Sequence[Run]]
"""The runs of each group, by the label of the group."""

Source = str | os.PathLike[str] | Run
"""A run directory, a folder with runs, or a :class:`~fedsim.Run`."""

Runs = Source | Iterable[Source] | Mapping[str, Source | Iterable[Source]]
"""One or several sources, or a mapping from the label of each group to its sources."""


# ---- means over seeds ----------------------------------------------------------------------------


class Interval(NamedTuple):
    """The mean over several seeds, with its 95 % t-interval ``mean - half .. mean + half``."""

    mean: float
    half: float
    """Half of the interval's width; nan for fewer than two seeds."""
    n: int
    """Number of seeds."""


def t_interval(values: npt.ArrayLike) -> tuple[Floats, Floats]:
    """Return the mean over the first axis (the seeds), and half of the width of its 95 % t-interval.

    Half of the width is t(0.975, n - 1) s / sqrt(n) with the sample standard deviation s, and nan for n < 2.
    """
    array = np.asarray(values, dtype=np.float64)
    n = array.shape[0]
    with np.errstate(all="ignore"):  # if a run has diverged, the mean is inf or nan, which is no error
        mean = array.mean(axis=0) if n else np.full(array.shape[1:], math.nan)
        if n < 2:
            return mean, np.full_like(mean, math.nan)
        return mean, stdtrit(n - 1, 0.975) * array.std(axis=0, ddof=1) / math.sqrt(n)


def over_seeds(values: Sequence[float]) -> Interval:
    """Return the :func:`t_interval` of one number per seed."""
    mean, half = t_interval(values)
    return Interval(float(mean), float(half), len(values))


# ---- groups --------------------------------------------------------------------------------------


def as_groups(runs: Runs, warn: Warn = print_warning, unfinished: bool = True) -> dict[str, list[Run]]:
    """Load runs and put them into groups.

    Args:
        runs: runs or their directories. A mapping sets the groups and their labels. Otherwise the runs are grouped by
            their settings.
        warn: receives a line about each run that is left out, and about runs that are not comparable, see
            :func:`group`.
        unfinished: whether to include unfinished runs.

    Raises:
        ConfigError: if a directory does not exist, or there is no run.
    """

    def load(sources: Source | Iterable[Source]) -> list[Run]:
        sources = [sources] if isinstance(sources, str | os.PathLike | Run) else list(sources)
        directories = [source for source in sources if not isinstance(source, Run)]
        return [source for source in sources if isinstance(source, Run)] + load_all(directories, warn, unfinished)

    if isinstance(runs, Mapping):
        groups = {str(label): loaded for label, sources in runs.items() if (loaded := load(sources))}
    else:
        groups = group(readable(load(runs), warn), warn)
    if not groups:
        names = runs if isinstance(runs, str | os.PathLike | Run) else " ".join(map(str, runs))
        raise ConfigError(f"{names}: no run found (a run has a config.yaml)")
    return groups


def group(runs: Iterable[Run], warn: Warn = print_warning) -> dict[str, list[Run]]:
    """Put runs that differ only in their seed into groups, sorted by label.

    Each unfinished run is a separate group. Of several runs with the same settings and seed, only the first is kept.

    Args:
        runs: the runs, whose metrics must be readable.
        warn: receives a line about each run that is left out, and about runs with different versions, code or
            processors, because the same seed may lead to different results then.
    """
    by_settings: dict[str, list[Run]] = {}
    runs = list(runs)
    for run, settings in zip(runs, _comparable_settings(runs), strict=True):
        key = json.dumps(settings.values, sort_keys=True, default=str)
        runs_of_group = by_settings.setdefault(key if run.finished else f"{run.path} {key}", [])
        twin = next((other for other in runs_of_group if other.seed == run.seed), None)
        if twin is None:
            runs_of_group.append(run)
            continue
        hashes = (DATA_HASH, "model_sha256", "events_sha256")
        different = [name for name in hashes if twin.manifest.get(name) != run.manifest.get(name)]
        remark = f", though they differ in {' and '.join(different)}" if different else ""
        warn(f"same configuration and seed {run.seed} twice: {twin.path} kept, {run.path} left out{remark}")
    labels = _labels([runs_of_group[0] for runs_of_group in by_settings.values()])
    groups = dict(zip(labels, by_settings.values(), strict=True))
    for line in _origin_warnings(groups):
        warn(line)
    return {label: groups[label] for label in sorted(groups, key=_sort_key)}


def distinctions(groups: Groups) -> dict[str, dict[str, str]]:
    """Return for each group the settings that distinguish it from others, such as ``{"partition.alpha": "0.1"}``."""
    return dict(zip(groups, _distinguishing_settings([runs[0] for runs in groups.values()]), strict=True))


def configuration_differences(groups: Groups) -> dict[str, list[str]]:
    """Return every setting in which groups differ, by dotted key, with its value in each group."""
    settings = _comparable_settings([runs[0] for runs in groups.values()])
    keys = dict.fromkeys(key for each in settings for key in each.values)
    differing = [key for key in keys if len({each.as_json(key) for each in settings}) > 1]
    return {key: [each.as_text(key) for each in settings] for key in differing}


def prefer_finished(groups: Groups) -> dict[str, Sequence[Run]]:
    """Return the groups of finished runs, or all groups if no run is finished."""
    finished_groups = {label: runs for label, runs in groups.items() if all(run.finished for run in runs)}
    return finished_groups or dict(groups)


def prefer_evaluated(groups: Groups, warn: Warn = print_warning, metric: str | None = None) -> dict[str, Sequence[Run]]:
    """Return the groups in which all runs have values of a metric; all groups if there is no such group.

    Args:
        groups: runs by label.
        warn: receives one line for each group that is left out.
        metric: name of the metric; None for any metric.
    """

    def has_values(run: Run) -> bool:
        return run.evaluated if metric is None else run.has_metric(metric)

    with_values = {label: runs for label, runs in groups.items() if all(map(has_values, runs))}
    if not with_values:
        return dict(groups)
    for label in groups.keys() - with_values.keys():
        reason = "was never evaluated" if metric is None else f"has no {metric}"
        warn(f"group {label}: {reason}, so it is not in the figure")
    return with_values


def strategy_name(run: Run) -> str:
    """Return the short name of a run's strategy; empty if the configuration has no strategy."""
    return _short_name("strategy", _settings(run), run) if "strategy" in run.config else ""


def common_folder(directories: Sequence[str]) -> Path | None:
    """Return the folder for files about several runs, such as ``report.md``; None if there is no suitable folder.

    The result is the first of ``directories`` if it is a folder with runs or the only run. Otherwise it is the parent
    folder of the first run, if all other directories are in this folder, too.
    """
    first = Path(directories[0])
    common = os.path.commonpath([os.path.abspath(each) for each in directories])
    if not (first / "manifest.json").exists() or common == os.path.abspath(first):
        return first
    parent = first / ".." if first.name in ("", "..") else first.parent  # Path(".").parent is "." again
    return parent if common == os.path.abspath(parent) else None


# ---- settings of a run ---------------------------------------------------------------------------

UNSET = "unset"
"""Text for a setting that a run does not have."""

DATA_HASH = "data_sha256"
"""Key of the hash of the data in a manifest."""

DATA_PATHS = ("data.path", "problem.data.path")
"""Keys of the path of the data; the second one is used by runs that were started in Python."""

RANDOMNESS = "fedsim.core.randomness.Randomness"
"""Stored name of the source of a run's random numbers."""

DEVICE_MODELS = ("compute", "network", "availability")
"""Parts that may read a trace from a file."""


class _Settings(NamedTuple):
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
            if "." in key and "${" not in text and self.as_text(key) != _text(_plain(parse_scalar(text)))
        }


def _comparable_settings(runs: Sequence[Run]) -> list[_Settings]:
    """Return the settings of each run. Older runs get those that were added since, with the old behaviour."""
    complete = Completer((run.config, run.manifest) for run in runs)
    stored = [(complete(run.config, run.manifest), run.manifest) for run in runs]
    return [
        _settings(replace(run, manifest=with_file_hashes(each, stored)), each[0])
        for run, each in zip(runs, stored, strict=True)
    ]


def _settings(run: Run, config: Mapping[str, Any] | None = None) -> _Settings:
    """Return the settings of a run, from its manifest and its own or another configuration."""
    manifest = run.manifest
    values = _flat(
        {key: value for key, value in (config or run.config).items() if key not in ("seed", *EXECUTION_KEYS)}
    )
    # Runs from Python store the seed again in the parts that draw random numbers, such as the noise of privacy.
    for key in [key for key, value in values.items() if value == RANDOMNESS]:
        values.pop(key.removesuffix("_target_") + "seed", None)
    texts = {}
    # If the data depend on the seed, their hashes would separate the runs of a group.
    if DATA_HASH in manifest and not manifest.get("data_depends_on_seed"):
        paths = [str(path) for key in DATA_PATHS if (path := values.pop(key, None)) is not None]
        values[DATA_HASH] = str(manifest[DATA_HASH])
        texts[DATA_HASH] = " ".join([values[DATA_HASH][:8], *(f"({path})" for path in paths)])
    trace_hashes = dict(manifest.get("traces") or {})  # by the class name of the device model
    for part in DEVICE_MODELS:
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
    return _Settings(values, texts, preset)


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, default=str)


def _flat(mapping: Mapping[Any, Any], prefix: str = "") -> dict[str, Any]:
    """Return nested mappings as one mapping with dotted keys."""
    flat: dict[str, Any] = {}
    for key, value in mapping.items():
        name = f"{prefix}{key}"
        flat |= _flat(value, f"{name}.") if isinstance(value, Mapping) and value else {name: _plain(value)}
    return flat


def _plain(value: Any) -> Any:
    """Return a value with whole floats as integers, because 1.0 and 1 are the same setting."""
    if isinstance(value, list):
        return [_plain(each) for each in value]
    return int(value) if isinstance(value, float) and value.is_integer() else value


# ---- labels --------------------------------------------------------------------------------------


def _labels(runs: Sequence[Run]) -> list[str]:
    """Return a unique label for each group, with the strategy and the settings in which the groups differ.

    Labels also name settings that differ from the preset. The label ``average_all`` would be wrong for
    ``strategy=average_all strategy.cutoff=50``, which is FedAU.

    Args:
        runs: one run of each group.
    """
    labels: list[str] = []
    for run, distinguishing in zip(runs, _distinguishing_settings(runs), strict=True):
        name = distinguishing.pop("strategy", "")
        if not name and not distinguishing:  # as for a single group
            name = strategy_name(run)
        settings = _settings(run).changed_from_preset() | distinguishing
        texts = [f"{key.removeprefix('strategy.')}={text}" for key, text in settings.items()]
        label = one_line(", ".join([name, *texts] if name else texts) or "all runs")
        if not run.finished:
            label += f", seed {run.seed} (unfinished)"
        unique_label, count = label, 1
        while unique_label in labels:  # for example if two classes have the same name
            count += 1
            unique_label = f"{label} #{count}"
        labels.append(unique_label)
    return labels


def _distinguishing_settings(runs: Sequence[Run]) -> list[dict[str, str]]:
    """Return for each run the settings that distinguish it from the others, as texts by key.

    The settings of a part, such as the strategy, are only compared between runs in which the part is of the same kind.
    For example, FedBuff's buffer size distinguishes two runs of FedBuff. It does not distinguish a run of FedBuff from
    a run of FedAvg, which has no buffer.
    """
    settings = _comparable_settings(runs)
    keys = dict.fromkeys(key for each in settings for key in each.values)  # in their order, which a set would lose
    parts = {key.removesuffix("._target_") for key in keys if key.endswith("._target_")}
    # Class and name of a part are compared together: the key `strategy` replaces `strategy._target_`, `strategy.name`.
    replaced = {f"{part}.{last}": part for part in parts for last in ("_target_", "name")}
    keys = dict.fromkeys(replaced.get(key, key) for key in keys)
    texts_of_runs = []
    for run, own in zip(runs, settings, strict=True):
        texts = {}
        for key in keys:
            others = [other for other in settings if _is_comparable(key, own, other, parts)]
            if key in parts:
                if any(other.kind(key) != own.kind(key) for other in others):
                    texts[key] = _short_name(key, own, run)
            elif any(other.as_json(key) != own.as_json(key) for other in others):
                texts[key] = own.as_text(key)
        texts_of_runs.append(texts)
    return texts_of_runs


def _is_comparable(key: str, first: _Settings, second: _Settings, parts: Collection[str]) -> bool:
    """Return whether a setting may distinguish two runs.

    It may not if the setting belongs to parts of different kinds, or if different presets set it. In these cases, the
    parts or the presets distinguish the runs.

    Args:
        key: dotted key of the setting, or of a part.
        first: settings of one run.
        second: settings of the other run.
        parts: dotted keys of all parts that have a class.
    """
    names = key.split(".")
    owners = [".".join(names[:depth]) for depth in range(1, len(names))]  # "a" and "a.b" for the key "a.b.c"
    if key == DATA_HASH:  # it replaces a path, which is a setting of one of these parts
        owners = ["problem", "data", "problem.data"]
    if any(first.kind(owner) != second.kind(owner) for owner in owners if owner in parts):
        return False
    # A preset that sets `server` also sets `server.lr`.
    set_by_preset = any(f"{key}.".startswith(f"{each}.") for each in (*first.preset, *second.preset))
    return not set_by_preset or first.values.get("strategy.name") == second.values.get("strategy.name")


def _short_name(part: str, settings: _Settings, run: Run) -> str:
    """Return a short name for a part of a run, such as ``strategy``.

    This is the part's setting ``name``, else the name by which it was chosen on the command line, else its class.
    """
    choices = run.manifest.get("choices")
    names = [settings.values.get(f"{part}.name"), settings.values.get(part)]
    names += [choices.get(part)] if isinstance(choices, Mapping) else []
    names += [run.manifest.get("strategy")] if part == "strategy" else []
    name = next((each for each in names if isinstance(each, str) and each), None)
    if name is not None:
        return name.lower()
    class_name = str(settings.values.get(f"{part}._target_", "none")).rpartition(".")[2].lower()
    return class_name.removesuffix(part.rpartition(".")[2]) or class_name  # "constant" for the network ConstantNetwork


def _sort_key(label: str) -> list[tuple[int, float, str]]:
    """Return a key that sorts numbers in labels by value: 2 before 10, and 0.05 before 0.5."""
    pieces = re.split(r"(\d+(?:\.\d+)?(?:e[+-]?\d+)?)", label)  # text, number, text, number, ..., text
    return [(0, float(piece), "") if index % 2 else (1, 0.0, piece) for index, piece in enumerate(pieces)]


# ---- warnings about different versions, code and processors --------------------------------------


def _origin_warnings(groups: Groups) -> list[str]:
    """Return a warning for each version, processor or code in which the runs of a group, or the groups, differ."""
    warnings: list[str] = []
    reported: set[str] = set()
    for label, runs in groups.items():
        known = [str(run.manifest[DATA_HASH])[:8] for run in runs if DATA_HASH in run.manifest]
        hashes = set(known)
        if 1 < len(hashes) < len(known):  # if the data depended on the seed, all runs would differ
            warnings.append(f"group {label}: runs differ in data, not only in the seed ({', '.join(sorted(hashes))})")
        if _mixes_kinds_of_rounds(runs):
            warnings.append(
                f"group {label}: the first release counted `cohort` updates as a round, and later ones count "
                "the server's rounds; for equal work, set updates= instead of rounds="
            )
        differences = _differences([_origin(run) for run in runs])
        warnings += [f"group {label}: runs {text}" for text in differences.values()]
        reported |= differences.keys()
    first_runs = [runs[0] for runs in groups.values()]
    differences = _differences([_origin(run) for run in first_runs])
    if "code" in differences:
        # Runs with classes of users always differ in code, so only runs without such classes are compared.
        del differences["code"]
        fedsim_runs = filter(_has_only_fedsim_classes, first_runs)
        differences |= _differences([{"code": _origin(run).get("code")} for run in fedsim_runs])
    return warnings + [f"groups {text}" for name, text in differences.items() if name not in reported]


def _mixes_kinds_of_rounds(runs: Sequence[Run]) -> bool:
    """Return whether there is a run of format 0, and a later one with other updates in as many rounds."""
    later = [run for run in runs if "translated_from" not in run.manifest]
    if len(later) in (0, len(runs)):
        return False
    first = next(run for run in runs if run not in later).totals
    has_same_rounds = [run.totals for run in later if run.totals.get("round") == first.get("round")]
    return any(each.get("updates") != first.get("updates") for each in has_same_rounds)


def _differences(origins: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Return a text such as ``differ in torch (2.12.0, 2.13.0)`` for each entry that has several values, by name."""
    texts = {}
    for name in dict.fromkeys(name for origin in origins for name in origin):
        values = sorted({str(origin.get(name)) for origin in origins})
        if len(values) > 1:
            texts[name] = f"differ in {name} ({', '.join(values)})"
    return texts


def _origin(run: Run) -> dict[str, Any]:
    """Return versions of libraries, properties of the processor, and eight digits of the hash of the code of a run."""
    manifest = run.manifest
    versions, execution = manifest.get("versions"), manifest.get("execution")
    origin = {name: manifest[name] for name in ("fedsim", "python", "machine") if name in manifest}
    origin |= dict(versions) if isinstance(versions, Mapping) else {}
    origin["instruction set"] = manifest.get("instruction_set")
    origin["matrix products"] = manifest.get("matrix_products")
    origin["kernel"] = execution.get("kernel") if isinstance(execution, Mapping) else None
    return origin | ({"code": str(manifest["code_sha256"])[:8]} if "code_sha256" in manifest else {})


def _has_only_fedsim_classes(run: Run) -> bool:
    """Return whether all classes in the configuration of a run are defined in fedsim."""
    classes = [str(value) for key, value in _settings(run).values.items() if key.rpartition(".")[2] == "_target_"]
    return all(each.startswith("fedsim.") for each in classes)
