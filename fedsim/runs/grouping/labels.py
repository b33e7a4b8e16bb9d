"""The labels of groups: the strategy and the settings in which a group differs from others, or the user's text."""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError, one_line
from fedsim.runs.choice_names import included_strategies
from fedsim.runs.grouping.compared_settings import settings_of
from fedsim.runs.grouping.own_partitions import BY_SEED
from fedsim.runs.grouping.run_values import DATA_HASH, UNSET, ComparedSettings, short_name
from fedsim.runs.pause_marks import pause_status
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Run
from fedsim.runs.settings import is_command, record_of
from fedsim.runs.settings import is_within as is_within


def strategy_name(run: Run) -> str:
    """Return the short name of a run's strategy; empty if the configuration has no strategy."""
    return short_name("strategy", settings_of(run), run) if run.setting("strategy") is not None else ""


def own_mark(run: Run) -> str:
    """Return a text such as `` (own: ablation)`` if a user's strategy has the name of an included one; else nothing."""
    module = str(run.setting("strategy._target_") or "").rpartition(".")[0]
    if not module or module.startswith("fedsim.") or strategy_name(run) not in included_strategies():
        return ""
    return " (own)" if module == "__main__" else f" (own: {module})"


def group_name(run: Run) -> str:
    """Return the name that the user has given to a run's group; empty if there is none."""
    return str(record_of(run.manifest).settings.get("group", ""))


def automatic_labels(groups: Sequence[Sequence[Run]], settings: Sequence[ComparedSettings]) -> list[str]:
    """Return a unique label for each group, with the strategy and the settings in which the groups differ.

    Labels also name settings that differ from the preset. The label ``average_all`` would be wrong for
    ``strategy=average_all strategy.cutoff=50``, which is FedAU.

    Args:
        groups: the runs of each group.
        settings: the settings of each group.
    """
    labels, counts = [], Counter[str]()
    of_name = Counter(group_name(runs[0]) for runs in groups if runs[0].finished)
    by_seed = {text for each in settings if (text := each.as_text(DATA_HASH)).startswith(BY_SEED)}
    for (run, *_), own, distinguishing in zip(groups, settings, distinguishing_settings(groups, settings), strict=True):
        if by_seed == {distinguishing.get(DATA_HASH)}:  # the labels of the runs with other data tell them apart
            del distinguishing[DATA_HASH]
        name = distinguishing.pop("strategy", "")
        if not name and set(distinguishing.values()) <= {UNSET}:  # as for a single group
            name = strategy_name(run)
        if name:
            name += own_mark(run)
        named = own.changed_from_preset() | distinguishing
        texts = [f"{key.removeprefix('strategy.')}={text}" for key, text in named.items() if text != UNSET]
        if given := group_name(run):
            name, texts = given, [*filter(None, [name]), *texts] if of_name[given] > 1 else []
        label = one_line(", ".join([name, *texts] if name else texts) or "all runs")
        if not run.finished:
            label += f", seed {run.seed} ({pause_status(run.path) or 'unfinished'})"
        counts[label] += 1  # for example if two classes have the same name
        while counts[label] > 1:
            label = f"{label} #{counts[label]}"
            counts[label] += 1
        labels.append(label)
    return labels


def distinguishing_settings(
    groups: Sequence[Sequence[Run]], settings: Sequence[ComparedSettings]
) -> list[dict[str, str]]:
    """Return for each group the settings that distinguish it from the others and have an effect, as texts by key.

    The settings of a part, such as the strategy, are only compared between runs in which the part is of the same kind.
    For example, FedBuff's buffer size distinguishes two runs of FedBuff. It does not distinguish a run of FedBuff from
    a run of FedAvg, which has no buffer.
    """
    keys = dict.fromkeys(key for each in settings for key in each.values)  # in their order, which a set would lose
    parts = {key.removesuffix("._target_") for key in keys if key.endswith("._target_")}
    # Class and name of a part are compared together: the key `strategy` replaces `strategy._target_`, `strategy.name`.
    replaced = {f"{part}.{last}": part for part in parts for last in ("_target_", "name")}
    firsts, unused = [runs[0] for runs in groups], [unused_keys(runs) for runs in groups]
    texts: list[dict[str, str]] = [{} for _ in groups]
    for key in dict.fromkeys(replaced.get(key, key) for key in keys):
        for index, text in _distinguishing_texts(key, firsts, settings, unused, parts).items():
            texts[index][key] = text
    return texts


def _distinguishing_texts(
    key: str, runs: Sequence[Run], settings: Sequence[ComparedSettings], unused: Sequence[set[str]], parts: set[str]
) -> dict[int, str]:
    """Return the text of one setting or part for each group that it distinguishes, by the position of the group.

    ``runs``, ``settings`` and ``unused`` have one item for each group. ``parts`` is as in :func:`_circles`.
    """
    values = [repr(each.kind(key)) if key in parts else each.as_json(key) for each in settings]
    if len(set(values)) == 1:
        return {}
    circles = [_circles(key, run, own, parts) for run, own in zip(runs, settings, strict=True)]
    mixed = _mixed_circles(values, circles)
    # A part from Python is named as the command line names its class.
    chosen = {value: run for value, run in zip(values, runs, strict=True) if is_command(run.config)}
    texts = {}
    for index, (run, own) in enumerate(zip(runs, settings, strict=True)):
        if not mixed.isdisjoint(circles[index]) and not is_within(key, unused[index]):
            named = chosen.get(values[index], run) if not is_command(run.config) and key != "strategy" else run
            texts[index] = short_name(key, own, named) if key in parts else own.as_text(key)
    return texts


def _mixed_circles(values: Sequence[str], circles: Sequence[list[tuple[Any, ...]]]) -> set[tuple[Any, ...]]:
    """Return the circles whose groups differ in a setting, given its value and the :func:`_circles` of each group."""
    values_in = defaultdict(set)
    for value, own_circles in zip(values, circles, strict=True):
        for circle in own_circles:
            values_in[circle].add(value)
    return {circle for circle, found in values_in.items() if len(found) > 1}


def _circles(key: str, run: Run, settings: ComparedSettings, parts: Collection[str]) -> list[tuple[Any, ...]]:
    """Return values of which two runs have one in common if a setting may distinguish these runs.

    It may not if the setting belongs to parts of different kinds, or if different presets set it. In these cases, the
    parts or the presets distinguish the runs. A reference has a budget and rates of its own, so it is only compared
    with runs of its strategy.

    Args:
        key: dotted key of the setting, or of a part.
        run: one of the runs.
        settings: its settings.
        parts: dotted keys of all parts that have a class.
    """
    names = key.split(".")
    if not is_command(run.config) and names[0] in parts and f"{names[0]}._target_" not in settings.values:
        return []  # a run from Python lacks the parts that it has no use for
    owners = [".".join(names[:depth]) for depth in range(1, len(names))]  # "a" and "a.b" for the key "a.b.c"
    if key == DATA_HASH:  # it replaces a path, which is a setting of one of these parts
        owners = ["problem", "data"]
    if key != "strategy" and is_reference(run):
        owners.append("strategy")
    kinds = repr([settings.kind(owner) for owner in owners if owner in parts])
    with_same_preset = (kinds, settings.as_json("strategy.name"))
    return [with_same_preset] if is_within(key, settings.preset) else [with_same_preset, (kinds,)]


def unused_keys(runs: Sequence[Run]) -> set[str]:
    """Return the keys of the settings and parts that have no effect in a group."""
    recorded = runs[0].manifest.get("unused")
    return set(map(str, recorded)) if isinstance(recorded, list) else set()


def new_labels(groups: Mapping[str, Sequence[Run]], labels: Mapping[str, str]) -> dict[str, str]:
    """Return the label that each group gets, by its present label.

    Args:
        groups: runs by label.
        labels: the user's text for a group's label, or for the name of a strategy. If several groups have this
            strategy, each keeps the settings in its label.

    Raises:
        ConfigError: if no group has such a label or strategy, a text is empty, or two groups would get the same label.
    """
    strategies = {label: strategy_name(runs[0]) for label, runs in groups.items()}
    renamed = {label: label for label in groups}
    for name, text in sorted(labels.items(), key=lambda each: each[0] in groups or "=" in each[0]):  # whole labels win
        if not isinstance(text, str) or not text.strip():
            raise ConfigError(f"label {name}={text}: needs a text after =")
        members = [name] if name in groups else [label for label in groups if strategies[label] == name]
        if not members:
            known = dict.fromkeys([*groups, *strategies.values()])
            raise ConfigError(f"label {name}={text}: no such group or strategy, {suggest(name, known)}")
        for label in members:
            renamed[label] = text if len(members) == 1 else f"{text}, {label.removeprefix(f'{name}, ')}"
    text, count = Counter(renamed.values()).most_common(1)[0]
    if count > 1:
        raise ConfigError(f"label {text}: {count} groups would have it; give each its own label")
    return renamed


def parse_labels(words: Sequence[str], groups: Mapping[str, Sequence[Run]]) -> dict[str, str]:
    """Convert the values of ``--label``, such as ``fedavg=Baseline``, to the argument of :func:`new_labels`.

    Both sides may contain ``=``. The left side is the longest label or strategy with which the word begins.

    Raises:
        ConfigError: if a word has no ``=``, or names a group again.
    """
    known = {*groups, *(strategy_name(runs[0]) for runs in groups.values())}
    labels: dict[str, str] = {}
    for word in words:
        sides = [word[:index] for index, letter in enumerate(word) if letter == "="]
        name = max((each for each in sides if each in known), key=len, default="".join(sides[-1:]))
        if "=" not in word and len(groups) == 1:
            name = next(iter(groups))
        elif "=" not in word:
            raise ConfigError(f"label={word}: must be GROUP=TEXT, such as {next(iter(groups))}={word}")
        if name in labels:
            raise ConfigError(f"label {word}: {name} already has the label {labels[name]}; leave one out")
        labels[name] = word.removeprefix(f"{name}=")
    return labels


def sort_key(label: str) -> list[tuple[int, float, str]]:
    """Return a key that sorts numbers in labels by value: 2 before 10, and 0.05 before 0.5."""
    pieces = re.split(r"(\d+(?:\.\d+)?(?:e[+-]?\d+)?)", label)  # text, number, text, number, ..., text
    return [(0, float(piece), "") if index % 2 else (1, 0.0, piece) for index, piece in enumerate(pieces)]
