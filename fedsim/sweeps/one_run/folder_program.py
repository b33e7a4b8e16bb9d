"""Keeps the folder of a sweep or a study to the runs of one program, see :mod:`fedsim.runs.provenance.program`."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import override
from fedsim.core.settings.config_hash import hashed_settings
from fedsim.data.summary import counted
from fedsim.runs import Run
from fedsim.runs.limits import is_limit
from fedsim.runs.parts import named_code
from fedsim.runs.provenance.code.fixed_values import fixed_values
from fedsim.runs.provenance.code.given_code import given_definitions
from fedsim.runs.provenance.code.imported_files import files_of_module
from fedsim.runs.provenance.code.module_values import modules_of_script, state_of_runs
from fedsim.runs.provenance.code.second_import import Findings, import_again, modules_with
from fedsim.runs.provenance.ingredients import Difference, Ingredients
from fedsim.runs.provenance.places import GIVEN_DATA
from fedsim.runs.provenance.program import CODE, FILE, RELEASE, Allowed, Change, module_of, named
from fedsim.runs.provenance.stored_files import strategy_hashes
from fedsim.runs.settings import flat_settings
from fedsim.sweeps.one_run.stops import StoppedError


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
        """The modules that have been imported again."""

    def fix_values(self, present: Iterable[Ingredients]) -> None:
        """Find out which values of some runs count, before they are compared or made.

        Raises:
            ConfigError: if the script has assigned a value in a module, which the runs would not get.
        """
        fixed = fixed_values()
        fixed.of_nodes |= self._allowed.of_nodes
        fixed.varying |= state_of_runs()
        named_by_runs = {frozenset(dotted for _, dotted in named_code(each.config)) for each in present}
        used = {frozenset(_modules_of(names) & fixed.modules.keys()) for names in named_by_runs}
        modules = set[str]().union(*used)
        if modules <= self._examined:
            return
        sharing = [each for each in used if each != modules and any(each & other for other in used - {each})]
        changed = self._import_again(modules, sharing).changed
        of_script = modules_of_script()
        assigned = [each for each in changed if each.name not in fixed.varying and modules_with([each]) & of_script]
        if assigned:
            raise ConfigError(
                f"{assigned[0].name}: differs from a new import of its module ({named(assigned)}), but each run "
                "imports the module anew; give the value to your class as a setting, or write it into the file and "
                "reload the module; if it affects no result, begin its name with _"
            )

    def _import_again(self, modules: Collection[str], subsets: Iterable[Collection[str]] = ()) -> Findings:
        findings = import_again(modules, subsets)
        fixed_values().varying |= findings.varying
        self._examined.update(modules)
        return findings

    def launch(self, make_runs: Callable[[], None], folder: Path) -> None:
        """Make runs in the ``folder`` of this object, and once more if they stop for values that may differ.

        Raises:
            ConfigError: if runs have found other values, and these count.
        """
        while True:
            try:
                return make_runs()
            except StoppedError as error:
                found = sorted({each for stop in error.stops.values() for each in stop.values})
                if not found or not all(each.values or each.needs_processor for each in error.stops.values()):
                    raise
            self._accept(found, folder)

    def _accept(self, found: Sequence[Change], folder: Path) -> None:
        """Let the runs have other values than the command, or raise a :class:`ConfigError`."""
        findings = self._import_again(modules_with(found))
        found = [each for each in found if each.name not in findings.varying]
        if not found:
            return
        stopped = f"out={folder}: runs have stopped, because they found other values than the command ({named(found)})"
        if findings.has_failed or {each.name for each in found} & {each.name for each in findings.changed}:
            raise ConfigError(
                f"{stopped}; a file that your module reads has changed since the start: undo this and repeat the "
                "command, or add --redo to train all runs with the new values"
            )
        if not self.allow_changes:
            raise ConfigError(
                f"{stopped}; give the nodes the same environment variables and files, or add --allow-changes if these "
                "values affect no result"
            )
        self._allowed.folder = folder  # a new one has been made by now
        self._allowed.of_nodes.update(each.name for each in found)
        fixed_values().of_nodes |= self._allowed.of_nodes
        self.allow(each for each in found if each.is_allowed_by_name)  # the next command may be on such a node

    def objections(self, changes: Iterable[Change]) -> list[Change]:
        """Return the changes that count, and that the folder has not allowed.

        With ``redo``, only names stay allowed, so that a job id repeats no run.
        """
        allowed = self._allowed
        found = [each for each in changes if not allowed.covers(each) or (self.redo and not each.is_allowed_by_name)]
        values = [each for each in found if each.is_value]
        if not values:
            return found
        self._import_again(modules_with(values) - self._examined)
        names, varying = {each.name for each in values}, fixed_values().varying
        allowed.uncounted = (allowed.uncounted - names) | (names & varying)
        return [each for each in found if each.name not in varying]

    @property
    def repeated(self) -> Sequence[str]:
        """The folders in ``.outdated`` whose runs ``allow_changes`` takes back, the newest last."""
        return self._allowed.repeated

    def note_repeated(self, folders: Iterable[str]) -> None:
        """Replace :attr:`repeated`."""
        self._allowed.repeated = list(folders)
        self.allow([])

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
            self._allowed.pairs.clear()  # the user now says that these changes matter, also if they come again
            self.allow([])  # saves this, and the names of the values that do not count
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


def _modules_of(names: Collection[str]) -> set[str]:
    """Return the user's modules that the code with some dotted names imports. The script may have loaded others."""
    modules = {name.rpartition(".")[0] for name in names}
    modules.update(module for each in given_definitions(names).values() for module in each.modules)
    return {module_of(file) for module in modules for file in files_of_module(module)}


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
