"""Gives the cases of a stored study their runs, and the user's labels."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from fedsim.runs.grouping.cases import Case, Claim, check_setting_label, check_value_names, label_in
from fedsim.runs.grouping.group_list import ListedRun
from fedsim.runs.grouping.groups import Groups, Labels, as_groups, relabelled
from fedsim.runs.grouping.stored_study import only_study
from fedsim.runs.loading import Warn, print_warning


def listed_cases(
    directories: Sequence[str | Path], labels: Labels | None = None, warn: Warn = print_warning
) -> list[Case]:
    """Return the cases that have runs, if ``directories`` has only one study; otherwise an empty list.

    ``labels`` are new labels of methods.

    Raises:
        FedsimError: if the list is damaged.
    """
    study = only_study(directories)
    if study is None or not study.cases:
        return []
    groups, cases = as_groups(directories, warn), []
    for entry in study.cases:
        case = Case(**{**entry, "groups": {}, "claims": [Claim(**each) for each in entry.get("claims", ())]})
        own = _groups_in(case.label, entry["groups"], groups)
        cases += [replace(case, groups=own)] if own else []
    return relabelled_cases(cases, labels)[0]


def cases_of_runs(runs: Sequence[object], warn: Warn = print_warning) -> list[Case]:
    """Return the cases with only these runs, if all were loaded from one study; otherwise an empty list."""
    of_study = [run for run in runs if isinstance(run, ListedRun)]
    if len(of_study) < len(runs) or len({run.study for run in of_study}) != 1:
        return []
    groups, whole = as_groups(of_study, warn), listed_cases([of_study[0].study], warn=lambda line: None)
    cases = [replace(case, groups=_groups_in(case.label, case.groups, groups)) for case in whole]
    if sum(map(len, groups.values())) < sum(len(each) for case in whole for each in case.groups.values()):
        cases = [replace(case, claims=()) for case in cases]  # they were planned for all runs
    return [case for case in cases if case.groups]


def _groups_in(case: str, methods: Iterable[str], groups: Groups) -> Groups:
    return {name: groups[label] for name in methods if (label := label_in(name, case)) in groups}


def has_scenarios(directories: Sequence[str | Path]) -> bool:
    """Return whether ``directories`` has only a study, with scenarios or a varied setting."""
    study = only_study(directories)
    return study is not None and any(each["scenario"] or each["setting"] for each in study.cases)


def relabelled_cases(
    cases: Sequence[Case], labels: Labels | None, baseline: str | None = None
) -> tuple[list[Case], str | None]:
    """Return the cases with new labels of methods and of the varied setting, and the new label of ``baseline``."""
    methods = {name: runs for case in cases for name, runs in case.groups.items()}
    if labels and cases and cases[0].setting:
        cases, labels = _with_varied_labels(cases, labels, methods)
    names = dict(zip(methods, relabelled(methods, labels), strict=True)) if methods else {}
    renamed = [
        replace(
            each,
            groups={names[name]: runs for name, runs in each.groups.items()},
            baseline=names.get(each.baseline or ""),
            claims=[_relabelled_claim(claim, names) for claim in each.claims],
        )
        for each in cases
    ]
    return renamed, baseline if baseline in names.values() else names.get(baseline or "", baseline)


def _with_varied_labels(cases: Sequence[Case], labels: Labels, methods: Groups) -> tuple[Sequence[Case], Labels]:
    """Return the cases with the labels of the varied setting and of its values, and the remaining labels."""
    text, labels = _split_labels(labels, cases[0].setting)
    if text is not None:
        cases = [replace(each, setting_label=check_setting_label(each.setting, text)) for each in cases]
    for value in dict.fromkeys(case.value for case in cases if case.value not in methods):
        text, labels = _split_labels(labels, value)
        if text is not None:
            cases = [replace(each, labels={**each.labels, value: check_setting_label(value, text)}) for each in cases]
    check_value_names(cases)
    return cases, labels


def _split_labels(labels: Labels, key: str) -> tuple[str | None, Labels]:
    """Return the user's label for a setting or a value, if there is one, and the labels of the methods."""
    if isinstance(labels, Mapping):
        return labels.get(key), {name: each for name, each in labels.items() if name != key}
    words = [labels] if isinstance(labels, str) else labels
    of_methods = [word for word in words if not word.startswith(f"{key}=")]
    return next((word.partition("=")[2] for word in reversed(words) if word not in of_methods), None), of_methods


def _relabelled_claim(claim: Claim, names: Mapping[str, str]) -> Claim:
    method, *against = (names.get(label, label) for label in (claim.method, *claim.against))
    return replace(claim, method=method, against=against)
