"""Keeps the folder of a sweep or a study to the runs of one program, see :mod:`fedsim.runs.provenance.program`."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import override
from fedsim.core.settings.config_hash import hashed_settings
from fedsim.data.summary import counted
from fedsim.runs import Run
from fedsim.runs.limits import is_limit
from fedsim.runs.provenance.code.second_import import varying_names
from fedsim.runs.provenance.ingredients import Difference, Ingredients
from fedsim.runs.provenance.places import GIVEN_DATA
from fedsim.runs.provenance.program import CODE, FILE, RELEASE, STRING, Allowed, Change, named
from fedsim.runs.provenance.stored_files import strategy_hashes
from fedsim.runs.settings import flat_settings


class Wanted(NamedTuple):
    """A run that a command asks for."""

    config: Mapping[str, Any]
    choices: Mapping[str, str]
    overrides: Sequence[str]


class FolderProgram:
    """What a command does about the stored runs of another program.

    Args:
        folder: that of the sweep or study; None for a new one.
        allow_changes: keep such runs, and let the folder remember it.
        redo: set them aside. This takes precedence.
        is_dry: whether nothing may be written.
    """

    def __init__(self, folder: Path | None, allow_changes: bool, redo: bool, is_dry: bool = False) -> None:
        self.folder, self.allow_changes, self.redo = folder, allow_changes and not redo, redo
        self._allowed, self._is_dry = Allowed(folder), is_dry
        self._examined: set[str] = set()
        """The names of the values that a second import has shown to count, or not to count."""

    def objections(self, changes: Iterable[Change]) -> list[Change]:
        """Return the changes that count, and that the folder has not allowed.

        With ``redo``, only strings stay allowed, so that a job id repeats no run.
        """
        allowed = self._allowed
        found = [each for each in changes if not allowed.covers(each) or (self.redo and each.kind != STRING)]
        if new := [each for each in found if each.is_value and each.name not in self._examined]:
            self._examined.update(each.name for each in new)
            allowed.uncounted |= varying_names(new)
        return [each for each in found if each.name not in allowed.uncounted]

    def allow(self, changes: Iterable[Change]) -> None:
        """Let the folder remember some changes."""
        self._allowed.add(changes)
        if not self._is_dry:
            self._allowed.save()

    def settle(
        self, changes: Mapping[Run, Sequence[Change]], wanted: Iterable[Wanted], trains: bool, can_redo: bool = True
    ) -> dict[Run, list[str]]:
        """Return the stored runs that must be set aside, with the names of what differs.

        Args:
            changes: how the program of each stored run differs from the present one.
            wanted: the runs of the command. They are only read for the message.
            trains: whether the command will train. Otherwise runs of another release are no obstacle.
            can_redo: whether the command takes the flag ``--redo``.

        Raises:
            ConfigError: if there are such runs, and neither flag is given.
        """
        found = self._obstacles(changes, trains)
        if self.redo:
            self.allow([])  # saves the names of the values that do not count
            return {run: [each.name for each in own] for run, own in found.items()}
        everything = [each for own in found.values() for each in own]
        if found and not self.allow_changes:
            older = [run for run, own in found.items() if own[0].kind == RELEASE]
            raise ConfigError(self._refusal(len(found), everything, _old_defaults(older, wanted), can_redo))
        self.allow(everything)
        return {}

    def _obstacles(self, changes: Mapping[Run, Sequence[Change]], trains: bool) -> dict[Run, list[Change]]:
        """Return the runs that need one of the two flags, with their :meth:`objections`."""
        found = {run: objections for run, own in changes.items() if (objections := self.objections(own))}
        if self.redo:
            return found
        found = {run: own for run, own in found.items() if _has_results(run)}
        is_only_upgrade = all(each.kind == RELEASE for own in found.values() for each in own)
        if is_only_upgrade and not trains:
            return {}
        return found

    def _refusal(self, count: int, changes: Sequence[Change], defaults: Sequence[str], can_redo: bool) -> str:
        again = "add --redo to move them aside and train again" if can_redo else "give another folder"
        keep = " ".join(["--allow-changes", *defaults]) + " to keep them"
        if defaults:
            keep += " with the defaults of their release"
        return (
            f"out={self.folder}: has {counted(count, 'run')} of another program ({named(changes)}); {again}, or {keep}"
        )


def _has_results(run: Run) -> bool:
    """Return whether anything of a run would be kept. Without a checkpoint, it starts from the beginning."""
    return run.finished or (run.path is not None and any(run.path.glob("checkpoint/checkpoint-*")))


def shared_changes(stored: Run, present: Iterable[Ingredients]) -> list[Change]:
    """Return how a stored run differs from some present ones, in the release and in the code that both use.

    The parts of the stored run are not built, because its settings may name any code.
    """
    found: dict[Change, None] = {}
    for each in present:
        used = {*each.code, *strategy_hashes(each.identity, "defining")} - {stored.setting(GIVEN_DATA)}
        for change in Difference(stored, Ingredients(stored.config, each.identity)).program:
            if change.kind != FILE and (change.kind != CODE or change.name in used):
                found[change] = None
    return list(found)


def _old_defaults(older: Sequence[Run], wanted: Iterable[Wanted]) -> list[str]:
    """Return overrides that set each changed default back to its value in the stored runs."""
    if not older:
        return []
    alike = defaultdict(list)
    for each in wanted:
        stated = {word.partition("=")[0].lstrip("+") for word in each.overrides}
        alike[each.choices.get("strategy"), each.config["seed"]].append((_flat(each.config), stated))
    overrides: dict[str, Any] = {}
    for run in older:
        stored, candidates = _flat(run.config), []
        for settings, stated in alike[run.manifest["choices"].get("strategy"), run.seed]:
            keys = [key for key in stored if settings.get(key, stored[key]) != stored[key]]
            keys = [key for key in keys if not (is_limit(key) and key in stated)]  # the command may raise a budget
            if stated.isdisjoint(keys) and not any(key.endswith("._target_") for key in keys):
                candidates.append(keys)
        overrides |= {key: stored[key] for key in min(candidates, key=len, default=())}
    return [
        override(key, value) if isinstance(value, str) else f"{key}={json.dumps(value, separators=(',', ':'))}"
        for key, value in overrides.items()
    ]


def _flat(config: Mapping[str, Any]) -> dict[str, Any]:
    return flat_settings(hashed_settings(config))
