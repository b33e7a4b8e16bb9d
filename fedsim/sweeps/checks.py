"""Makes the checks of single runs for all members of a sweep or a study, before the first one starts."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fedsim.configuration.assemble import Assembly
from fedsim.core.concurrency import Allowance
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.problems import Problem
from fedsim.runs import is_complete, load, print_warning
from fedsim.runs.parts import objects_of
from fedsim.runs.preparation.memory import check_memory
from fedsim.runs.preparation.prepare import prepare
from fedsim.runs.provenance.identity import data_identity, identify
from fedsim.runs.provenance.stored_files import rewritten_files
from fedsim.runs.reference import prepare_training
from fedsim.runs.simulate import check_final_state, check_own_models
from fedsim.runs.storage.directory import in_use
from fedsim.runs.storage.summary import allowance_of
from fedsim.simulation.program import ServerProgram
from fedsim.sweeps.members import Action, MemberRunner, data_key, initial_entry, next_action
from fedsim.sweeps.shared_data import with_shared_data


class MemberChecks:
    """Checks members one after the other. Those that differ only in their seeds are prepared once.

    Args:
        runs_here: whether the members will run on this machine, whose memory is then checked.
    """

    def __init__(self, runs_here: bool = False) -> None:
        self.runs_here = runs_here
        self._data: dict[str, dict[str, Any]] = {}
        """Results of :func:`~fedsim.runs.provenance.identity.data_identity`, by :func:`data_key`."""
        self._latest: dict[tuple[str, int], Problem] = {}
        """The latest problem, by :func:`data_key` and seed. Others are not kept, because data may be large."""
        self._kinds: dict[str, Allowance | None] = {}

    def problem_of(self, assembly: Assembly) -> Problem:
        """Return a problem with the data of a member, which other members share."""
        key = data_key(assembly), assembly.seed
        if key not in self._latest:
            self.forget_data()
            with with_shared_data(assembly):
                assembly.prepare()
            self._latest[key] = assembly.problem
        return self._latest[key]

    def forget_data(self) -> None:
        """Free the memory of the latest data."""
        self._latest.clear()

    def data_of(self, assembly: Assembly) -> dict[str, Any]:
        """Check that the data of a member can be loaded, and return their identity."""
        key = data_key(assembly)
        if key not in self._data:
            self._data[key] = data_identity(self.problem_of(assembly))
        return self._data[key]

    def check(self, assembly: Assembly, resumed: Path | None = None) -> Allowance | None:
        """Prepare a member as its run will. Its parts cannot be used for a run afterwards.

        Args:
            assembly: the parts of the member.
            resumed: its folder if it is resumed, otherwise None.

        Returns:
            How many clients it may train at once; None if unknown.

        Raises:
            ConfigError: if a single run with these settings would be rejected.
        """
        kind = repr([data_key(assembly), resumed is None, {**assembly.config, "seed": None}])
        if kind in self._kinds:
            return self._kinds[kind]
        strategy, allowed = assembly.strategy, None
        check_final_state(strategy, assembly.checkpoint, out=Path())  # every member gets a folder
        if not isinstance(strategy, ServerProgram):  # it would import its app, whose modules other apps may share
            problem = copy.copy(self.problem_of(assembly))  # an attack replaces the examples
            sim = prepare(assembly.setup(problem=problem, is_loaded=True, resumed=resumed))
            check_own_models(strategy, problem, assembly.checkpoint, out=Path())
            if self.runs_here:
                gigabytes = assembly.checkpoint.client_gigabytes
                check_memory(sim, None if gigabytes is None else 1e9 * gigabytes)
            prepare_training(sim)
            allowed = allowance_of(sim)
        self._kinds[kind] = allowed
        return allowed

    def action_for(
        self,
        assembly: Assembly,
        path: Path | None,
        runner: MemberRunner,
        warn: Callable[[str], None],
        whole: bool = True,
    ) -> Action:
        """Check a member of a sweep and its folder, and return what :func:`next_action` returns.

        Args:
            assembly: the parts of the member.
            path: its folder; None if it is not known yet.
            runner: the object that will run it.
            warn: is called with each warning, of the form ``path: text``.
            whole: False to check only the data and the folder.
        """
        if path and runner.redo and (files := edited_since(assembly.config, assembly.choices, path)):
            runner.outdated[path], path = files, None
        if release := runner.readings.choose(assembly, path):
            warn(
                f"{path or 'a new run'}: reads its data as fedsim {release} did, like the stored runs of this sweep; "
                'for the corrected reading give another directory or the override "overwrite=true"'
            )
        data = self.data_of(assembly)
        action = Action.START
        if path is not None:
            action = next_action(assembly, path, runner.allow_changes, data, warn, runner.offers_redo)
        if whole and action not in (Action.SKIP, Action.WAIT):
            try:
                self.check(assembly, path if action is Action.RESUME else None)
            except (ConfigError, MemoryError):
                raise
            except Exception:  # an error in the user's code: the member fails with its traceback, and the others run
                return action
        return action


def changed_files(config: Mapping[str, Any], choices: Mapping[str, str], manifest: Mapping[str, Any]) -> list[str]:
    """Return the names of the user's files that have another content now than in the manifest of a run."""
    code = stored if isinstance(stored := manifest.get("own_code"), Mapping) else {}
    if not (code or manifest.get("traces") or "initial_sha256" in manifest):
        return []
    assembly = Assembly({**config, "out": None}, choices)
    present = identify(assembly.config, assembly.choices, objects_of(assembly))
    with contextlib.suppress(ConfigError):  # the check of the member reports an unusable model
        present |= initial_entry(assembly)
    # If a file is no longer imported, the file that imported it has changed.
    edited = [name for name, sha256 in code.items() if present["own_code"].get(name, sha256) != sha256]
    return sorted(edited + rewritten_files(manifest, present))


def edited_since(config: Mapping[str, Any], choices: Mapping[str, str], path: Path) -> list[str]:
    """Return :func:`changed_files` for the run in a folder; none if there is no run, or a process is writing it."""
    try:
        manifest = load(path).manifest
    except FedsimError:  # there is no run yet, or the launcher reports its damage
        return []
    files = changed_files(config, choices, manifest)
    return files if files and (is_complete(path) or not in_use(path)) else []


def print_alike_once(lines: Sequence[str]) -> None:
    """Print warnings of the form ``path: text``, with one line for all that have the same text."""
    by_text: dict[str, list[str]] = {}
    for each in lines:
        by_text.setdefault(each.partition(": ")[2], []).append(each)
    for first, *others in by_text.values():
        print_warning(f"{first}; {len(others)} more like this" if others else first)
