"""The stored runs of a study as a cache: a planned run gets the stored one that is made of the same content.

:mod:`fedsim.sweeps.inputs` compares one planned run with one stored run. This module chooses the folders, and moves
runs between the stages and ``.outdated``.
"""

from __future__ import annotations

import hashlib
import os
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from itertools import count
from pathlib import Path
from typing import Any

from fedsim.runs import Run
from fedsim.runs.provenance.code.given_code import is_given
from fedsim.runs.provenance.identity import config_sha256
from fedsim.runs.provenance.loaded_data import loaded_sha256
from fedsim.runs.provenance.places import DATA_PATHS, GIVEN_DATA, known_content, places_of, without_places
from fedsim.runs.provenance.stored_files import CodeVersion, code_versions, file_hashes, stored_files
from fedsim.runs.storage.recompute import home
from fedsim.studies.plan import Plan, PlannedRun
from fedsim.studies.result import FINAL, TUNING
from fedsim.sweeps.index import Index
from fedsim.sweeps.inputs import Inputs, data_names, edited_files, present_version
from fedsim.sweeps.members import DATA_KEYS
from fedsim.sweeps.naming import existing_names, member_key
from fedsim.sweeps.outdated import announce, bring_back, earlier_runs, is_written, readable_runs, set_aside

__all__: list[str] = []


def _settings_key(config: Mapping[str, Any], choices: Mapping[str, Any]) -> str:
    """Return a key that is equal for runs whose settings differ at most in the places of their inputs."""
    return f"{config_sha256(without_places(config))} {choices.get('strategy')}"


def _content_key(config: Mapping[str, Any], choices: Mapping[str, Any], identity: Mapping[str, Any]) -> str:
    """Return a key of a run's settings, data and named files, but not of its code."""
    content, data = places_of(config), loaded_sha256(identity)
    for key in known_content(identity, config, identity):
        version = code_versions(identity).get(content[key]) if key == GIVEN_DATA else None
        content[key] = version.statements if version else ""
    if data is not None:
        content = {key: each for key, each in content.items() if key not in DATA_PATHS}
    return repr([_settings_key(config, choices), content, data, sorted(file_hashes(identity).items())])


def _stored_key(run: Run) -> str:
    return _content_key(run.config, run.manifest["choices"], run.manifest)


def _data_settings(config: Mapping[str, Any]) -> str:
    blank = without_places(config)
    return config_sha256({key: blank.get(key) for key in DATA_KEYS})


class _PresentInputs:
    """All inputs of a study's runs, by which it also judges the stored runs that it does not plan.

    It never builds the parts of a stored run, whose settings may name any code.
    """

    def __init__(self, inputs: Inputs, runs: Iterable[PlannedRun]) -> None:
        self._inputs = inputs
        self._code: dict[str, CodeVersion] = {}
        self._hashes: set[Any] = set()
        """Those of data and named files."""
        self._paths: dict[str, set[str]] = {}
        """The paths of named files, by the key of their hash."""
        self._readers: dict[str, dict[Any, PlannedRun]] = {}
        """A run for each path of data, by :func:`_data_settings`."""
        for run in runs:
            identity = inputs.of(run.config, run.choices)
            self._code |= code_versions(identity)
            self._hashes |= {loaded_sha256(identity), *file_hashes(identity).values()}
            for key, path in identity["files"].items():
                self._paths.setdefault(key, set()).add(path)
            self._readers.setdefault(_data_settings(run.config), {})[identity["data_path"]] = run

    def are_all_in(self, run: Run) -> bool:
        """Return whether every input of a stored run is known to be a present one."""
        hashes = {loaded_sha256(run.manifest), *file_hashes(run.manifest).values()} - {None}
        used = code_versions(run.manifest)
        # A library may import a file that it has generated, which cannot be found again.
        needed = [
            name for name in used if name in run.manifest.get("own_code", ()) or present_version(name, self._code)
        ]
        return hashes <= self._hashes and all(self._has_code(name, used[name]) for name in needed)

    def edited_since(self, run: Run) -> list[str]:
        """Return the inputs of a stored run that have been replaced. Those that the study does not know are none."""
        used = code_versions(run.manifest)
        names = [name for name in edited_files(run.manifest, self._code) if not self._has_code(name, used[name])]
        for key, sha256, path in stored_files(run):
            if sha256 not in self._hashes and _successors(path, self._paths.get(key, ())):
                names.append(path)
        if loaded_sha256(run.manifest) not in self._hashes:
            readers = self._readers.get(_data_settings(run.config), {})
            for path in _successors(run.manifest.get("data_path"), readers)[:1]:
                if self._inputs.has_other_data(readers[path].config, readers[path].choices, run):
                    names += data_names(readers[path].config, names)
        return sorted(set(names))

    def _has_code(self, name: str, used: CodeVersion) -> bool:
        if is_given(name):  # a data set may have another name now
            return any(map(used.matches, self._code.values()))
        present = present_version(name, self._code)
        return present is not None and used.matches(present)


def _successors(path: Any, present: Iterable[Any]) -> list[Any]:
    """Return the present paths that take the place of a stored one: the same path, or all if its file is gone."""
    if isinstance(path, str) and path not in present and not os.path.exists(os.path.expanduser(path)):
        return list(present)
    return [each for each in present if each == path]


def _sample_of(plan: Plan) -> Iterable[PlannedRun]:
    """Yield runs that together have all inputs of a study. A path may depend on the seed."""
    for method in plan.methods:
        points, seeds = plan.points(method), list(plan.study.seeds)
        if len(points) > 1:
            seeds += plan.study.tuning_seeds
        for fold in plan.folds[method.name]:
            yield from plan.runs(method, points[0], seeds, fold)
            for point in points[1:]:
                yield from plan.runs(method, point, seeds[:1], fold)


class RunCache:
    """The runs in the folder of a study.

    The constructor reads all inputs of the plan, and moves nothing.

    Args:
        plan: the study's plan.
        folder: its folder.
        allow_changes: keep and use runs whose inputs have changed.
    """

    def __init__(self, plan: Plan, folder: Path, allow_changes: bool) -> None:
        self.inputs = Inputs()
        self._present = _PresentInputs(self.inputs, _sample_of(plan))
        self.inputs.forget_data()
        self._folder, self._allow_changes, self._rerun = folder, allow_changes, plan.rerun
        self._stored = readable_runs(path for stage in (TUNING, FINAL) for path in sorted(folder.glob(f"{stage}/*")))
        self.kept: set[Path] = set()
        """The runs with changed inputs that ``allow_changes`` has let the study use."""

    def update(self) -> None:
        """Set aside the runs of replaced inputs, bring back those of the present inputs, and say so in one line."""
        if not self._allow_changes:
            edited = {path: self._present.edited_since(run) for path, run in self._stored.items()}
            self._exchange({path: names for path, names in edited.items() if names})

    def _exchange(self, outdated: Mapping[Path, Sequence[str]]) -> None:
        outdated = {path: names for path, names in outdated.items() if not is_written(path)}
        lost = Counter(map(self._settings_in, outdated))
        set_aside(outdated, self._folder)
        self._stored = {path: run for path, run in self._stored.items() if path not in outdated}
        returned = [] if self._rerun else [path for stage in (TUNING, FINAL) for path in self._bring_back(stage)]
        for folder in {path.parent for path in (*outdated, *returned)}:
            Index(folder, []).write()
        repeated = lost - Counter(map(self._settings_in, returned))
        announce(self._folder, outdated, len(returned), repeated.total())

    def _settings_in(self, path: Path) -> tuple[Path, str]:
        """Return the stage of a stored run, and its :func:`_settings_key`."""
        return path.parent, _settings_key(self._stored[path].config, self._stored[path].manifest["choices"])

    def _bring_back(self, stage: str) -> list[Path]:
        folder, returned = self._folder / stage, []
        if not (earlier := earlier_runs(self._folder, stage)):
            return []
        keys = {_stored_key(run) for path, run in self._stored.items() if path.parent == folder}
        for run in filter(self._present.are_all_in, earlier):
            assert run.path is not None
            path = folder / run.path.name
            if _stored_key(run) not in keys and not path.exists():
                keys.add(_stored_key(run))
                bring_back(run.path, path)
                self._stored |= readable_runs([path])
                returned.append(path)
        return [path for path in returned if path in self._stored]

    def folders_for(self, runs: Sequence[PlannedRun], folder: Path) -> list[Path]:
        """Return for each run the folder of a stored run with the same content, or else a new one, within a stage."""
        by_settings: dict[tuple[Path, str], list[Path]] = {}
        for path in self._stored:
            if path.parent == folder:
                by_settings.setdefault(self._settings_in(path), []).append(path)
        # The settings of earlier releases lack later keys.
        older = existing_names(folder, [each.config for each in runs]) if by_settings else {}
        paths, outdated = [], dict[Path, list[str]]()
        for run in runs:
            alike = by_settings.get((folder, _settings_key(run.config, run.choices)), [])
            if name := older.get(member_key(run.config, run.choices)):
                alike = [folder / name, *alike]
            changes = {path: self._changes(run, path) for path in alike if self._has_places_of(run, path)}
            if same := [path for path, names in changes.items() if not names]:
                paths.append(home(same[0]))
                continue
            # A run whose inputs are all present ones belongs to another scenario.
            old = {path: names for path, names in changes.items() if not self._present.are_all_in(self._stored[path])}
            if old and self._allow_changes:
                paths.append(home(next(iter(old))))
                self.kept.add(paths[-1])
            else:
                paths.append(self._new_folder(run, folder, taken=alike))
                outdated |= old
        self.inputs.forget_data()
        if outdated:
            self._exchange(outdated)
        return paths

    def _changes(self, run: PlannedRun, path: Path) -> list[str]:
        stored = self._stored.get(path)
        return [] if stored is None else self.inputs.changed(run.config, run.choices, stored)

    def _has_places_of(self, run: PlannedRun, path: Path) -> bool:
        """Return whether a stored run has read each input of a planned one at the same place, or the same content."""
        if (stored := self._stored.get(path)) is None:
            return True
        identity = self.inputs.of(run.config, run.choices)
        known = known_content(stored.manifest, run.config, identity)
        if loaded_sha256(identity) is not None and loaded_sha256(identity) == loaded_sha256(stored.manifest):
            known.update(DATA_PATHS)
        before = places_of(stored.config)
        return all(key in known or before.get(key) == place for key, place in places_of(run.config).items())

    def _new_folder(self, run: PlannedRun, folder: Path, taken: Sequence[Path]) -> Path:
        """Return a name that does not depend on places, so that jobs with different paths share their work."""
        name = run.name
        if places_of(run.config):
            key = _content_key(run.config, run.choices, self.inputs.of(run.config, run.choices))
            name = f"{name.rpartition('_')[0]}_{hashlib.sha256(key.encode()).hexdigest()[:10]}"
        paths = (folder / (f"{name}~{number}" if number > 1 else name) for number in count(1))
        return next(each for each in paths if each not in taken)
