"""Arranges the groups of a sweep with methods in rows, and the values of some settings in columns."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError
from fedsim.runs import Run
from fedsim.runs.grouping.group_list import ListedRun
from fedsim.runs.grouping.groups import Groups, distinctions, settings_of_groups
from fedsim.runs.grouping.labels import is_within, sort_key, strategy_name
from fedsim.runs.grouping.run_values import DATA_HASH, UNSET, short_name


class Heading(NamedTuple):
    """The heading of a column in two levels. The lower one is a value of the ``setting``, if there is one."""

    upper: str
    lower: str
    setting: str = ""


class Pivot(NamedTuple):
    """The label of the group in each column and row, the columns' setting, and settings that vary but are not shown."""

    labels: Mapping[str, Mapping[str, str]]
    setting: str
    hidden: Sequence[str]
    headings: Mapping[str, Heading]


def pivot(groups: Groups, columns: Sequence[str] | None) -> Pivot:
    """Arrange groups by the settings or parts in ``columns``; default: by their data and partition.

    Raises:
        ConfigError: if the groups do not differ in one of ``columns``.
    """
    own = distinctions(groups)
    differing = list(dict.fromkeys(key for each in own.values() for key in each))
    keys = _column_keys(differing, columns)
    titles, setting, headings = _titles(groups, keys)
    methods = {label: _without(label, own[label], keys, runs[0]) for label, runs in groups.items()}
    # A learning rate that was tuned for each column must not split a row, unless one column has several.
    seen = defaultdict(set)
    for label in groups:
        for key in differing:
            seen[methods[label], titles[label], key].add(own[label].get(key))
    needed = {(method, key) for (method, _, key), texts in seen.items() if len(texts) > 1}
    labels: dict[str, dict[str, str]] = {title: {} for title in sorted(set(titles.values()), key=sort_key)}
    hidden: dict[str, None] = {}
    for label, method in methods.items():
        rest = {key: text for key, text in own[label].items() if key not in (*keys, "strategy") and text != UNSET}
        row = ", ".join([method, *(_piece(key, text) for key, text in rest.items() if (method, key) in needed)])
        labels[titles[label]][label if row in labels[titles[label]] else row] = label
        for key, text in rest.items():
            if _piece(key, text) in label and _piece(key, text) not in row:
                hidden[key] = None
    return Pivot(labels, setting, list(hidden), headings)


def _column_keys(differing: Sequence[str], columns: Sequence[str] | None) -> list[str]:
    keys = []
    for name in ("data", "partition") if columns is None else columns:
        names = [name, DATA_HASH] if name in ("data", "data.path") else [name]
        # With partition.alpha, runs with partition=iid need a column, too.
        owners = [key for key in differing if key != "strategy" and name.startswith(f"{key}.")]
        found = [key for key in differing if is_within(key, names)]
        if not found and columns is not None:
            hint = suggest(name, differing) if differing else "leave it out"
            raise ConfigError(f"columns={name}: the groups do not differ in this setting, {hint}")
        keys += [*owners, *sorted(found, key=lambda key: (key == DATA_HASH, key.count(".")))]
    return list(dict.fromkeys(keys))


def _titles(groups: Groups, keys: Sequence[str]) -> tuple[dict[str, str], str, dict[str, Heading]]:
    """Return the title of each group's column, the key if these are the values of one setting, and their headings."""
    settings = dict(zip(groups, settings_of_groups(groups), strict=True))
    values: dict[str, tuple[str, ...]] = dict.fromkeys(groups, ())
    prefixes = {}
    for key in keys:
        is_part = any(f"{key}._target_" in each.values for each in settings.values())
        longer = {
            label: (*values[label], short_name(key, each, groups[label][0]) if is_part else each.as_text(key))
            for label, each in settings.items()
        }
        if len(set(longer.values())) > len(set(values.values())):  # the hash of data that have a name adds nothing
            values, prefixes[key] = longer, "" if is_part else f"{key}="
    last, titles, headings = next(reversed(prefixes), ""), {}, {}
    for label, texts in values.items():
        if len(texts) < 2:
            title = "".join(texts)
            heading = Heading("", title, last)
        else:
            title, heading = _two_levels(prefixes, texts)
        titles[label], headings[title] = title, heading
    return titles, last if len(prefixes) == 1 else "", headings


def _two_levels(prefixes: Mapping[str, str], texts: Sequence[str]) -> tuple[str, Heading]:
    """Return the title and the heading of a column, given the texts of several settings. The last one stands below."""
    named = ["" if text == UNSET else prefix + text for prefix, text in zip(prefixes.values(), texts, strict=True)]
    prefix = list(prefixes.values())[-1]
    heading = Heading(", ".join(filter(None, named[:-1])), named[-1].removeprefix(prefix), prefix.removesuffix("="))
    return ", ".join(filter(None, named)), heading


def _piece(key: str, text: str) -> str:
    return f"{key.removeprefix('strategy.')}={text}"


def _without(label: str, settings: Mapping[str, str], in_columns: Sequence[str], run: Run) -> str:
    """Return a label without what grouping has added to the method: settings, and the folder of a study.

    A number such as ``#2`` stays, because it tells methods apart, whether grouping or the user has written it. So does
    a setting that a study has in its label, unless the columns show it.
    """
    start, _, end = label.rpartition(", ")
    label = start if start and run.path and Path(end) == run.path.parent.parent else label
    unnumbered = re.sub(r"( #[0-9]+)+$", "", label)
    written = f", {run.method}, " if isinstance(run, ListedRun) else ""
    rest = f", {unnumbered}, "
    for key, text in settings.items():
        piece = f", {_piece(key, text)}, "
        if key in in_columns or piece not in written:
            rest = rest.replace(piece, ", ")
    return (rest[2:-2] or strategy_name(run)) + label.removeprefix(unnumbered)
