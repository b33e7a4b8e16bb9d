"""Chooses the best of several tried settings and warns of doubts, for studies and for ``fedsim report --best``."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.core.messages.warning_kinds import AT_EDGE, Warned, about, with_plain_texts
from fedsim.report.computed.choice import Candidate, Choice, Criterion, edges, values_text
from fedsim.report.wording.conditions import unpriced_work
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Groups, configuration_differences
from fedsim.runs.grouping.labels import is_within
from fedsim.runs.loading import Warn
from fedsim.runs.settings import command_line_key


def _add_by_hand(key: str, value: float, side: str) -> str:
    return f"add a {side} value"


def choose(
    label: str,
    candidates: Sequence[Candidate],
    criterion: Criterion,
    warn: Warn,
    edge_remedy: Callable[[str, float, str], str] = _add_by_hand,
    grids: Sequence[Sequence[Mapping[str, Any]]] = (),
) -> Choice:
    """Return the choice among the candidates of one method.

    A candidate with a failed run is never chosen, and one with a diverged run only if all have one. Of equal scores,
    the better final value wins, and then the smaller setting, so that the order of the candidates does not matter.

    Args:
        label: name of the method, for warnings.
        candidates: one without runs only counts for the edges of the tried values.
        criterion: what the runs are judged by.
        warn: receives a line if the choice is doubtful, for example at the edge of the tried values.
        edge_remedy: returns the end of that line, given the key, its best value, and ``smaller`` or ``larger``.
        grids: the values of the candidates of each grid, whose edges count; default: all are of one grid.
    """
    criterion = criterion.for_candidates(candidates)
    warn = with_plain_texts(warn)
    if failed := [values_text(each.values) for each in candidates if each.failed]:
        line = f"{label}: not all runs are complete, so these cannot be chosen: {'; '.join(failed)}"
        warn(Warned(line, "failed tuning runs", severity=len(failed) / len(candidates)))
    if _depends_on_priced_work(candidates, criterion):
        for line in unpriced_work([each.runs for each in candidates]):
            warn(about(label, line))
    best = min((each for each in candidates if each.runs and not each.failed), key=criterion.rank, default=None)
    edge_warnings = []
    if best is not None and criterion.rank(best).has_diverged:
        warn(about(label, "all tried settings have diverged; try smaller learning rates"))
    elif best is not None:
        if criterion.by == "time" and math.isinf(criterion.loss(best.runs)):
            warn(about(label, "no setting has reached the target with all seeds, so the final value decides"))
        for key, side in edges(best.values, grids or [[each.values for each in candidates]]).items():
            value = best.values[key]
            place = f"{label}: the best {key}={value}"
            line = Warned(f"{place} is {AT_EDGE}; {edge_remedy(key, value, side)}", AT_EDGE, place)
            edge_warnings.append(str(line))
            warn(line)
    return Choice(candidates, criterion, best, tuple(edge_warnings))


def _depends_on_priced_work(candidates: Sequence[Candidate], criterion: Criterion) -> bool:
    """Return whether the time or the energy of local work enters the scores, or has ended the runs."""
    if criterion.by in ("time", "mean", "speed") and criterion.cost in ("time", "joules"):
        return True
    return any(run.summary.get("stopped") in ("time_limit", "joules") for each in candidates for run in each.runs)


def keep_best(
    groups: Groups, keys: Sequence[str], criterion: Criterion, warn: Warn
) -> tuple[dict[str, Sequence[Run]], dict[str, Choice]]:
    """Return the best of all groups that differ only in ``keys``, by label, and each choice by the method's name.

    Args:
        groups: runs by label.
        keys: the tuned settings, such as ``local.lr`` or ``optimizer``.
        criterion: what the runs are judged by.
        warn: receives a line about each doubtful choice.

    Raises:
        ConfigError: if the runs do not differ in a key, or no group is complete.
    """
    differences = configuration_differences(groups)
    tuned = _tuned_settings(differences, keys)
    kept: dict[str, Sequence[Run]] = {}
    choices: dict[str, Choice] = {}
    for method in _labels_by_method(groups, differences, tuned):
        labels = [min(each, key=lambda label: not groups[label][0].finished) for each in method]
        if len(labels) == 1:
            kept |= {label: groups[label] for each in method for label in each}
            continue
        runs = [[run for label in each for run in groups[label]] for each in method]
        name = _method_name(labels, taken=choices)
        candidates = _candidates(name, runs, keys, warn)
        choice = choices[name] = choose(name, candidates, criterion, warn)
        for label, candidate in zip(labels, candidates, strict=True):
            if candidate is choice.best:
                kept[label] = groups[label]
    if not kept:
        raise ConfigError(f"best={','.join(keys)}: every value has an unfinished run; complete the sweep first")
    return kept, choices


def _tuned_settings(differences: Collection[str], keys: Sequence[str]) -> set[str]:
    """Return the settings among ``differences`` that belong to one of ``keys``."""
    tuned: set[str] = set()
    for key in keys:
        found = {name for name in differences if is_within(name, [key, command_line_key(key)])}
        if not found:
            hint = suggest(key, [name.removesuffix("._target_") for name in differences])
            raise ConfigError(f"best={key}: the groups do not differ in this setting, {hint}")
        tuned |= found
    return tuned


def _labels_by_method(
    groups: Groups, differences: Mapping[str, Sequence[str]], tuned: Collection[str]
) -> list[list[list[str]]]:
    """Return the labels of each candidate of each method. An unfinished run has a label of its own.

    The groups of a method differ only in ``tuned`` settings, and those of a candidate in none.
    """
    methods: dict[tuple[str, ...], dict[tuple[str, ...], list[str]]] = {}
    for index, label in enumerate(groups):
        others = tuple(texts[index] for name, texts in differences.items() if name not in tuned)
        own = tuple(texts[index] for name, texts in differences.items() if name in tuned)
        methods.setdefault(others, {}).setdefault(own, []).append(label)
    return [list(candidates.values()) for candidates in methods.values()]


def _method_name(labels: Sequence[str], taken: Collection[str]) -> str:
    """Return what the labels of all candidates have in common, or the first label if that name is taken."""
    name = ", ".join(part for part in labels[0].split(", ") if all(part in each.split(", ") for each in labels))
    if name in taken:
        return labels[0]
    return name or "runs"


def _value(run: Run, key: str) -> Any:
    """Return the value of a setting, or the name of the choice in a group."""
    value = run.setting(key)
    if isinstance(value, Mapping) and "_target_" in value:
        return (run.manifest.get("choices") or {}).get(key, value["_target_"])
    return value


def _candidates(name: str, runs: Sequence[Sequence[Run]], keys: Sequence[str], warn: Warn) -> list[Candidate]:
    """Return a candidate for each list of runs, with the seeds that all have, because some seeds are easier."""
    seeds = [{run.seed for run in each} for each in runs]
    common = set.intersection(*seeds)
    if any(each != common for each in seeds):
        how = f"only seeds {', '.join(sorted(map(str, common)))} count" if common else "the choice may be chance"
        warn(f"{name}: the tried settings have different seeds, so {how}; run all with the same seeds")
    varied = [key for key in keys if len({repr(_value(each[0], key)) for each in runs}) > 1] or keys
    counted = [[run for run in each if run.seed in common or not common] for each in runs]
    return [
        Candidate(
            {key: _value(each[0], key) for key in varied},
            [run for run in each if run.finished],
            failed=sum(not run.finished for run in each),
        )
        for each in counted
    ]
