"""Makes the data frames of a list of runs, and keeps them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import pandas as pd

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.runs import Run, print_warning, readable
from fedsim.runs.grouping.groups import Groups, as_groups, prefer_finished
from fedsim.runs.reference import is_reference
from fedsim.runs.settings import flat_settings
from fedsim.tables.columns import (
    PREFIX,
    Columns,
    describing_columns,
    ranked_results,
    results,
    setting,
    text,
    with_one_type,
)
from fedsim.tables.curves import curves

MAXIMUM_WARNINGS = 3
"""Number of lines about runs that are left out or not comparable, so that a large folder does not fill the cell."""


def _warn(lines: Sequence[str]) -> None:
    for line in lines[:MAXIMUM_WARNINGS]:
        print_warning(line)
    if len(lines) > MAXIMUM_WARNINGS:
        print_warning(f"and {len(lines) - MAXIMUM_WARNINGS} more such warnings")


class Frames:
    """The tables of some runs; each is made when it is first used.

    Args:
        runs: the runs.
        kept: columns to include even if they do not vary.
        labels: those of a longer list, from which the runs are taken. They apply only if all runs have one.
    """

    def __init__(self, runs: Sequence[Run], kept: Collection[str], labels: Mapping[Run, str | None]) -> None:
        self.runs, self._kept, self._labels = tuple(runs), kept, labels
        self._joined: dict[str, pd.DataFrame] = {}

    @cached_property
    def groups(self) -> Groups:
        """The groups of a report of the runs."""
        lines: list[str] = []
        runs = readable(dict.fromkeys(self.runs), lines.append)
        groups = as_groups(runs, lines.append) if runs else {}
        _warn(lines)
        return groups

    @cached_property
    def columns(self) -> Columns:
        """The values that describe each run."""
        labels = self._labels
        if not all(run in labels for run in self.runs):
            labels = {run: label for label, members in self.groups.items() for run in members}
        return describing_columns(self.runs, labels, self._kept)

    @cached_property
    def _described(self) -> pd.DataFrame:
        return pd.DataFrame({name: with_one_type(values) for name, values in self.columns.items()})

    @cached_property
    def table(self) -> pd.DataFrame:
        """The copy of :attr:`own_table` that the user gets, and may sort or change."""
        return self.own_table.copy()

    @cached_property
    def own_table(self) -> pd.DataFrame:
        """One row per run."""
        numbers = [results(run) for run in self.runs], ranked_results(self.runs)
        table = pd.concat([self._described, *map(pd.DataFrame, numbers)], axis=1)
        table["run"] = table.pop("run")  # the longest column comes last
        return table

    def joined(self, name: str) -> pd.DataFrame:
        """Return one table of all runs, such as ``events``."""
        if name not in self._joined:
            tables, lines = [], []
            for run in self.runs:
                try:
                    tables.append((run, getattr(run, name)))
                except FedsimError as error:
                    reason = error if run.finished else f"{run.path}: is unfinished"
                    lines.append(f"run left out of the {name}: {reason}")
            _warn(lines)
            self._joined[name] = self._join(tables, name)
        return self._joined[name]

    def curves(self, x: str, metric: str | None, points: int | Sequence[float] | None) -> pd.DataFrame:
        """Return the curves of the complete runs, or of all if none is complete."""
        groups = prefer_finished(self.groups)
        others = [run for label, runs in self.groups.items() if label not in groups for run in runs]
        _warn([f"run left out of the curves: {run.path}: its group is unfinished" for run in others])
        tables = curves(groups, x, metric, points) if groups else ()
        return self._join([(run, each.assign(reference=is_reference(run))) for run, each in tables], "metrics")

    def _join(self, tables: Iterable[tuple[Run, pd.DataFrame]], name: str) -> pd.DataFrame:
        places = {run: at for at, run in enumerate(self.runs)}
        filled = [(places[run], table) for run, table in tables if len(table)]
        if not filled:
            return self._described.iloc[:0].copy()
        rows = np.repeat([at for at, _ in filled], [len(table) for _, table in filled])
        body = pd.concat([table for _, table in filled], ignore_index=True)
        # The user's own metric may have any name.
        body = body.rename(columns={each: f"{name}.{each}" for each in self.columns})
        return pd.concat([self._described.iloc[rows].reset_index(drop=True), body], axis=1)

    def matching(self, wanted: Mapping[str, Any]) -> list[Run]:
        """Return the runs that have one of the wanted values for each key."""
        if not self.runs:
            return []
        kept = np.ones(len(self.runs), dtype=bool)
        for key, value in wanted.items():
            present = [text(each) for each in self._values(key)]
            known = set(present)
            is_single = isinstance(value, str) or not isinstance(value, Iterable) or text(value) in known
            texts = {text(each) for each in ([value] if is_single else value)}
            if missing := sorted(texts - known):
                raise ConfigError(f"{key}={missing[0]}: no run has this value, {suggest(missing[0], known)}")
            kept &= [each in texts for each in present]
        if not kept.any():
            print_warning(f"no run has all of {', '.join(f'{key}={value}' for key, value in wanted.items())}")
        return [run for run, is_kept in zip(self.runs, kept, strict=True) if is_kept]

    def _values(self, key: str) -> list[Any]:
        for name in (key, PREFIX + key):
            if name in self.columns:
                return self.columns[name]
        values = [setting(run, key.removeprefix(PREFIX)) for run in self.runs]
        if any(each is not None for each in values):
            return values
        if key in self.own_table:
            return self.own_table[key].tolist()
        known = {name for run in self.runs for name in (*run.settings, *flat_settings(run.config))}
        if key not in known:
            names = {name for name in known if name.endswith(f".{key}")} or {*known, *self.own_table}
            raise ConfigError(f"{key}: is no setting or column of these runs, {suggest(key, names)}")
        return values
