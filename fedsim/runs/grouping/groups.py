"""Puts runs into groups, for reports and figures. The runs of a *group* differ only in their seed and fold.

:func:`as_groups` loads runs and groups them by their settings. The label of a group names the settings in which the
group differs from other groups, such as ``fedbuff, buffer_size=5``. :func:`over_seeds` computes the mean over the runs
of a group.

Runs with equal settings are other groups if they begin from different pretrained models, each with several seeds, or if
their examples differ, also by random transformations in ``Dataset.from_clients``. A ``torch.device``, a copy of the
seed and a list that the run fills do not count. :mod:`fedsim.runs.grouping.evidence` treats the values in users'
objects.
"""

from __future__ import annotations

import json
import math
import os
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.special import stdtrit

from fedsim.core.errors import ConfigError
from fedsim.core.messages.name_lists import shortened
from fedsim.core.messages.warning_kinds import about, with_plain_texts
from fedsim.runs.grouping.compared_settings import comparable_settings, settings_and_evidence
from fedsim.runs.grouping.evidence import ALLOWS_CHANGES, Evidence, differing, without_copies, without_outputs
from fedsim.runs.grouping.folds import run_key
from fedsim.runs.grouping.group_list import Groups as Groups
from fedsim.runs.grouping.group_list import ListedRun, StudyRun
from fedsim.runs.grouping.labels import (
    automatic_labels,
    distinguishing_settings,
    group_name,
    new_labels,
    parse_labels,
    sort_key,
)
from fedsim.runs.grouping.origins import named_groups, origin_warnings
from fedsim.runs.grouping.own_partitions import has_partition_by_seed
from fedsim.runs.grouping.run_values import DATA_HASH, ComparedSettings
from fedsim.runs.grouping.stored_study import contents_of, runs_in
from fedsim.runs.loading import Warn, print_warning, readable
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Floats, Run
from fedsim.runs.settings import is_command

Source = str | os.PathLike[str] | Run
"""A run directory, a folder with runs, or a :class:`~fedsim.Run`."""

Runs = Source | Iterable[Source] | Mapping[str, Source | Iterable[Source]]
"""One or several sources, or a mapping from the label of each group to its sources."""

Labels = Mapping[str, str] | Sequence[str]
"""New labels by the label of a group or the name of its strategy; or words ``GROUP=TEXT``, as ``--label`` takes."""

_Compared = Mapping[Run, tuple[ComparedSettings, Evidence]]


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


def as_groups(
    runs: Runs, warn: Warn = print_warning, unfinished: bool = True, allow_changes: bool = False
) -> dict[str, list[Run]]:
    """Load runs and put them into groups.

    Args:
        runs: runs or their directories. A mapping sets the groups and their labels, and so does the folder of a
            study. Otherwise the runs are grouped by their settings.
        warn: receives a line about each run that is left out, and about runs that are not comparable, see
            :func:`group`.
        unfinished: whether to include unfinished runs.
        allow_changes: whether runs of different programs may be in one group.

    Raises:
        ConfigError: if a directory does not exist, or there is no run.
    """
    warn = with_plain_texts(warn)

    def load(given: Source | Iterable[Source]) -> list[Run]:
        sources = _as_list(given)
        folders = [contents_of(Path(each), warn) for each in sources if not isinstance(each, Run)]
        loaded = [each for each in sources if isinstance(each, Run)] + runs_in(folders, warn, unfinished)
        if allow_changes:
            return [replace(run, in_memory={**run.in_memory, ALLOWS_CHANGES: True}) for run in loaded]
        return loaded

    if isinstance(runs, Mapping):
        groups = {str(label): loaded for label, sources in runs.items() if (loaded := load(sources))}
    else:
        runs = _without_failed(_as_list(runs))
        groups = _groups_of_runs(readable(load(runs), warn), warn)
    if not groups:
        raise ConfigError(f"{' '.join(map(str, runs))}: no run found (a run has a config.yaml)")
    return groups


def _as_list(sources: Source | Iterable[Source]) -> list[Source]:
    return [sources] if isinstance(sources, str | os.PathLike | Run) else list(sources)


def _without_failed(sources: list[Source]) -> list[Source]:
    """Return the sources other than the incomplete runs of studies, or all sources if there are no others."""
    failed = {each for each in sources if isinstance(each, StudyRun) and not each.finished}
    if not failed:
        return sources
    return [each for each in sources if each not in failed] or sources


def _groups_of_runs(runs: Sequence[Run], warn: Warn) -> dict[str, list[Run]]:
    """Group the runs of studies as these have listed them, and all other runs by their settings."""
    groups = group([run for run in runs if not isinstance(run, ListedRun)], warn)
    listed = {(run.label, run.path): run for run in runs if isinstance(run, ListedRun)}  # a run counts once
    is_one_study = not groups and len({run.study for run in listed.values()}) == 1
    for run in listed.values():
        groups.setdefault(run.label if is_one_study else f"{run.label}, {run.study}", []).append(run)
    return groups


def group(runs: Iterable[Run], warn: Warn = print_warning) -> dict[str, list[Run]]:
    """Put runs that differ only in their seed into groups, sorted by label, with references last.

    Each unfinished run is a separate group. Of several runs with the same settings, seed and results, only the first
    is kept. Those with other results form a further group.

    Args:
        runs: the runs, whose metrics must be readable.
        warn: receives a line about each run that is left out, and about runs with different versions, code or
            processors, because the same seed may lead to different results then.
    """
    runs, warn = list(runs), with_plain_texts(warn)
    compared = settings_and_evidence(runs)
    by_key = _without_repetitions(runs, _group_keys(runs, compared, warn), warn)
    groups = _labelled(list(by_key.values()), compared)
    if any(number for _, number in by_key):
        warn(
            "some runs have equal settings and seeds but different results, so their groups are numbered (#2); give "
            "each method its own group=NAME, or pass a mapping such as "
            '{"narrow": runs, "wide": others}'
        )
    _warn_of_own_partitions(groups, compared, warn)
    for line in (*_averaged_differences(groups, compared), *origin_warnings(groups)):
        warn(line)
    order = sorted(groups, key=lambda label: (is_reference(groups[label][0]), sort_key(label)))
    return {label: groups[label] for label in order}


def _group_keys(runs: Sequence[Run], compared: _Compared, warn: Warn) -> dict[Run, str]:
    """Return a text that the runs of a group share: the name that the user has given, or else the settings."""
    texts = {run: json.dumps(settings.values, sort_keys=True, default=str) for run, (settings, _) in compared.items()}
    named = {(group_name(run), run_key(run), texts[run]) for run in runs if group_name(run) and run.finished}
    divided = {name for (name, _), count in Counter(each[:2] for each in named).items() if count > 1}
    for name in sorted(divided):
        warn(f"group={name}: has different runs with the same seed, so it is divided by their settings")
    keys = {}
    for run in runs:
        name = group_name(run)
        keys[run] = repr(name)
        if not name or name in divided:
            keys[run] += texts[run]
        if not run.finished:
            keys[run] += str(run.path)
    return keys


def _without_repetitions(runs: Sequence[Run], keys: Mapping[Run, str], warn: Warn) -> dict[tuple[str, int], list[Run]]:
    """Return the runs by key and number. A run with the key and seed of another, but other results, gets the next."""
    by_key: dict[tuple[str, int], list[Run]] = {}
    by_seed: dict[tuple[str, str], list[Run]] = defaultdict(list)
    for run in runs:
        twins = by_seed[keys[run], run_key(run)]
        twin = next((each for each in twins if _is_repetition(each, run)), None)
        if twin is None:
            by_key.setdefault((keys[run], len(twins)), []).append(run)
            twins.append(run)
        else:
            warn(f"same configuration and seed {run.seed} twice: {twin.path} kept, {run.path} left out")
    return by_key


def _labelled(groups: Sequence[list[Run]], compared: _Compared) -> dict[str, list[Run]]:
    settings = [compared[runs[0]][0] for runs in groups]
    for runs in groups:  # the first run names the method, and only the command line has the names of presets
        if len({str(run.manifest.get("strategy")) for run in runs}) > 1:
            runs.sort(key=lambda run: not is_command(run.config))
    return dict(zip(automatic_labels(groups, settings), groups, strict=True))


def _warn_of_own_partitions(groups: Groups, compared: _Compared, warn: Warn) -> None:
    labels = [label for label, runs in groups.items() if len(runs) > 1 and has_partition_by_seed(compared[runs[0]][0])]
    if labels:
        warn(
            f"{named_groups(sorted(labels))}: each seed has its own partition of the same examples, and the runs "
            "are averaged as seeds; to keep partitions apart, give each its own group=NAME"
        )


def _averaged_differences(groups: Groups, compared: _Compared) -> list[str]:
    """Return a line with the keys in which the runs of a group differ: evidence, or settings if the user named it."""
    labels: dict[tuple[str, bool], list[str]] = defaultdict(list)
    for label, runs in sorted(groups.items()):
        is_named = bool(group_name(runs[0]))
        columns = differing([Evidence(run, compared[run][not is_named].values) for run in runs])
        if keys := without_copies(without_outputs(columns, runs)):
            labels[shortened(keys), is_named].append(label)
    return [
        f"{named_groups(each)}: runs are averaged as seeds, though they differ in {keys}"
        + ("" if is_named else "; if they are different methods, give each its own group=NAME")
        for (keys, is_named), each in labels.items()
    ]


def _is_repetition(first: Run, second: Run) -> bool:
    """Return whether two runs with the same settings and seed are the same. Objects may hide a difference."""
    hashes = (DATA_HASH, "model_sha256", "events_sha256")
    return all(first.manifest.get(name) == second.manifest.get(name) for name in hashes) and first.history.equals(
        second.history
    )


def relabelled(groups: Groups, labels: Labels | None) -> dict[str, Sequence[Run]]:
    """Return the groups in the same order, some with the user's labels; see :func:`new_labels`."""
    if not isinstance(labels, Mapping):
        labels = parse_labels([labels] if isinstance(labels, str) else labels or (), groups)
    return {text: groups[label] for label, text in new_labels(groups, labels).items()}


def settings_of_groups(groups: Groups) -> list[ComparedSettings]:
    """Return the settings of each group's first run, in a form that can be compared."""
    return comparable_settings([runs[0] for runs in groups.values()], [run for runs in groups.values() for run in runs])


def distinctions(groups: Groups) -> dict[str, dict[str, str]]:
    """Return for each group the settings that distinguish it from others, such as ``{"partition.alpha": "0.1"}``."""
    return dict(zip(groups, distinguishing_settings(list(groups.values()), settings_of_groups(groups)), strict=True))


def configuration_differences(groups: Groups) -> dict[str, list[str]]:
    """Return every setting in which groups differ, by dotted key, with its value in each group."""
    settings = settings_of_groups(groups)
    keys = dict.fromkeys(key for each in settings for key in each.values)
    differing = [key for key in keys if len({each.as_json(key) for each in settings}) > 1]
    return {key: [each.as_text(key) for each in settings] for key in differing}


def without_references(groups: Groups) -> dict[str, Sequence[Run]]:
    """Return the groups other than ``centralized`` and ``local``, or all groups if there are no others."""
    return {label: runs for label, runs in groups.items() if not is_reference(runs[0])} or dict(groups)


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
        with_plain_texts(warn)(about(f"group {label}", f"{reason}, so it is not in the figure"))
    return with_values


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
