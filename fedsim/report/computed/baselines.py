"""Finds the baseline of each group of runs: the group from which its differences are computed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.core.messages.warning_kinds import about, with_plain_texts
from fedsim.runs import print_warning
from fedsim.runs.grouping.groups import Groups, distinctions
from fedsim.runs.grouping.labels import own_mark
from fedsim.runs.grouping.origins import named_groups
from fedsim.runs.loading import Warn
from fedsim.runs.parts import METHOD_PARTS
from fedsim.runs.reference import is_reference

METHOD_SETTINGS = (*METHOD_PARTS, "cohort")
"""Settings and parts that are chosen for each method. All others are conditions, such as the partition."""


def find_baselines(groups: Groups, name: str, warn: Warn = print_warning) -> dict[str, str]:
    """Return the label of the baseline for each group that has one.

    Args:
        groups: runs by label.
        name: the label of a group, which becomes the baseline of all other groups; or the name of a strategy. In this
            case, the baseline of a group is the group with this strategy and otherwise the same settings. Without such
            a group, settings that are tuned for each method may differ. If the strategy has only one group, that is
            the baseline of all.
        warn: receives one line for each group that cannot be compared.

    Raises:
        ConfigError: if no group has this name, or a group would have several baselines.
    """
    warn = with_plain_texts(warn)
    matches = _matching_baselines(groups, name, warn)
    others = [label for label in groups if matches.get(label) != label]  # groups that are no baseline
    baseline_of = {label: matches[label] for label in others if label in matches}
    for label in others:
        if label not in baseline_of:
            warn(about(f"group {label}", f"no group of {name} has the same other settings, so it has no baseline"))
    for label, baseline in baseline_of.items():
        if not {run.seed for run in groups[label]} & {run.seed for run in groups[baseline]}:
            warn(about(f"group {label}", f"has no seed in common with {baseline}, so there are no differences"))
    if not others:
        warn(f"baseline={name}: there is no other group to compare with it")
    return baseline_of


def _matching_baselines(groups: Groups, name: str, warn: Warn) -> dict[str, str]:
    """Return the label of the baseline for each group that has one. A group that is a baseline has its own label.

    Arguments and errors are those of :func:`find_baselines`.
    """
    if name in groups:
        return dict.fromkeys(groups, name)
    settings = distinctions(groups)  # for each group the settings in which the groups differ
    baselines = _groups_of_strategy(groups, settings, name)
    # A reference has its own budget, which is no other condition.
    matches = {label: baselines[0] for label in groups if len(baselines) == 1 and is_reference(groups[label][0])}
    for ignored in (("strategy",), METHOD_SETTINGS):
        for label, fitting in _fitting_baselines(settings, baselines, ignored).items():
            if len(fitting) > 1 and ignored == ("strategy",):
                raise ConfigError(f"baseline={name}: fits several groups ({'; '.join(fitting)}), give the label of one")
            if len(fitting) == 1:
                matches.setdefault(label, fitting[0])
    if len(baselines) == 1 and (unlike := [label for label in groups if label not in matches]):
        warn(f"{named_groups(unlike)}: paired with {baselines[0]}, although more than the method differs")
        return dict.fromkeys(groups, baselines[0])
    return matches


def _groups_of_strategy(groups: Groups, settings: Mapping[str, Mapping[str, str]], name: str) -> list[str]:
    """Return the groups with this strategy. Variants with the user's own parts count only if there are no others."""
    labels = [label for label in groups if settings[label].get("strategy") == name.lower()]
    if not labels:
        strategies = [values["strategy"] for values in settings.values() if "strategy" in values]
        known = dict.fromkeys([*groups, *strategies])
        raise ConfigError(f"baseline={name}: no such group, {suggest(name, known)}")
    return [label for label in labels if not own_mark(groups[label][0])] or labels


def _fitting_baselines(
    settings: Mapping[str, Mapping[str, str]], baselines: Sequence[str], ignored: Collection[str]
) -> dict[str, list[str]]:
    """Return for each group the baselines that have its settings, apart from those of the ``ignored`` parts."""
    conditions = {
        label: frozenset(item for item in values.items() if item[0].partition(".")[0] not in ignored)
        for label, values in settings.items()
    }
    baselines_with = defaultdict(list)
    for baseline in baselines:
        baselines_with[conditions[baseline]].append(baseline)
    return {label: baselines_with[own] for label, own in conditions.items()}
