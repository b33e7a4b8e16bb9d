"""Decides whether two runs come from one *program*, for studies, sweeps, resumes and reports.

A program is the user's code, the visible values in her modules and in the objects that she passes, and fedsim's
release. These values do not count: names that begin with ``_``, the ``FLAGS``, and those that differ between two
imports by one command, such as a timestamp. Comments and the paths of files do not count either.

A folder remembers the changes that the user has allowed (:class:`Allowed`). Nothing here imports torch.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.core.disk.files import write
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.messages.name_lists import shortened
from fedsim.core.records.release_keys import BEGUN_BY, SCRIPTS
from fedsim.core.settings.text_hashes import is_text_hash
from fedsim.runs.provenance.stored_files import TEXT_HASHES, VALUES, code_versions, entry_of, strategy_hashes
from fedsim.runs.results import Run, read_mapping

Identity = Mapping[str, Any]

FLAGS = ("resume", "allow_changes", "overwrite", "redo")
"""The arguments of fedsim that differ between two starts of one program. Scripts keep them among their flags."""

UNCOUNTED = "~"
"""Stands in a run's identity for a value that does not count."""

UNSET = "unset"

ALLOWED_FILE = ".fedsim-allowed.json"

_MOST_NAMED = 8

RELEASE, CODE, FILE, NUMBER, STRING = "release", "code", "file", "number", "string"


class Change(NamedTuple):
    """A difference between the program of a stored run and the present one."""

    kind: str
    """``RELEASE``, ``CODE``, ``NUMBER``, ``STRING``, or ``FILE`` for one that a setting names."""
    name: str
    """``fedsim``, a file or a definition of a script, or a variable such as ``ours.CONFIG.mode``."""
    before: str
    now: str

    @property
    def is_value(self) -> bool:
        """Whether this is a number or a string."""
        return self.kind in (NUMBER, STRING)

    @property
    def text(self) -> str:
        """The change as a message names it. Hashes would say nothing."""
        if self.kind == RELEASE:
            return f"fedsim {self.before} -> {self.now}"
        if self.kind == CODE:
            return f"the code of {self.name}"
        if self.kind == FILE:
            return f"the content of {self.name}"
        if self.kind == STRING:
            return f"the string {self.name}"
        return f"{self.name} {self.before} -> {self.now}"


def named(changes: Iterable[Change]) -> str:
    """Return one text for some changes."""
    return shortened(list(dict.fromkeys(each.text for each in changes)), _MOST_NAMED, "; ")


def release_of(identity: Identity) -> str:
    """Return the release that began a run."""
    return str(identity.get(BEGUN_BY, identity.get("fedsim")))


def counts(name: str) -> bool:
    """Return whether the value with a dotted name, whose first part is its module or part, belongs to a program."""
    return name.rpartition(".")[2] not in FLAGS


def value_change(name: str, before: Any, now: Any) -> Change:
    """Return the change of a number, or of the hash of a string."""
    is_string = all(is_text_hash(each) or each == UNSET for each in (before, now))
    return Change(STRING if is_string else NUMBER, name, str(before), str(now))


def changed_values(stored: Identity, present: Identity) -> list[Change]:
    """Return the values that differ in the user's modules that both runs have used."""
    old, new = shared_values([stored, present])
    pairs = {name: (old.get(name, UNSET), new.get(name, UNSET)) for name in old | new}
    return [value_change(name, before, now) for name, (before, now) in pairs.items() if before != now]


def shared_values(identities: Sequence[Identity]) -> list[dict[str, str]]:
    """Return for each run the values, by name, of the user's modules that all these runs have recorded."""
    found: list[dict[str, str]] = [{} for _ in identities]
    for key in (VALUES, TEXT_HASHES):
        files = [entry_of(each, key) for each in identities]
        for file in [name for name in files[0] if all(name in each for each in files)]:
            for own, values in zip(found, files, strict=True):
                own.update(entry_of(values, file))
    uncounted = {name for own in found for name, value in own.items() if value == UNCOUNTED or not counts(name)}
    return [{name: value for name, value in own.items() if name not in uncounted} for own in found]


def shared_code(runs: Sequence[Run]) -> list[dict[str, str]]:
    """Return for each run the hashes of the code that any of them has used, by name.

    The starting script is left out: it makes one method after the other, and differs on purpose. So is a data set of
    that script, whose name depends on its position. A run that has not imported a file fits its first version.
    """
    found = []
    for run in runs:
        versions = code_versions(run.manifest) | strategy_hashes(run.manifest, "defining")
        left_out = [*run.manifest.get(SCRIPTS, ()), run.setting("data._target_")]
        found.append({name: each.statements for name, each in versions.items() if name not in left_out})
    if len({release_of(run.manifest) for run in runs}) > 1:  # an upgrade is no edit
        found = [{name: each for name, each in own.items() if not name.startswith("fedsim/")} for own in found]
    first = {name: version for own in reversed(found) for name, version in own.items()}
    return [first | own for own in found]


def with_values(identity: Identity, changed: Mapping[str, str]) -> dict[str, Any]:
    """Return an identity in which some values of the user's modules are replaced, as by ``UNCOUNTED``."""
    marked = dict(identity)
    for key in (VALUES, TEXT_HASHES):
        if key in identity:
            marked[key] = {file: dict(values) for file, values in identity[key].items()}
    for name, value in sorted(changed.items()):
        for file in entry_of(marked, VALUES):
            if name.startswith(f"{module_of(file)}."):
                marked[VALUES][file].pop(name, None)
                marked[TEXT_HASHES][file].pop(name, None)
                marked[TEXT_HASHES if is_text_hash(value) else VALUES][file][name] = value
    return marked


def module_of(file: str) -> str:
    """Return the name of the module in a file such as ``package/module.py``."""
    return file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def uncounted_in(identity: Identity) -> set[str]:
    """Return the names of the values that do not count for a run."""
    files = [entry_of(identity[key], file) for key in (VALUES, TEXT_HASHES) for file in entry_of(identity, key)]
    return {name for values in files for name, value in values.items() if value == UNCOUNTED}


class Allowed:
    """The changes that the folder of a sweep or study tolerates.

    A string is allowed by its name, so that a job id stops a folder only once. Code, numbers and releases are allowed
    for one pair of versions.

    Attributes:
        strings: the names of the allowed strings.
        pairs: the name, the stored and the newer version of each other allowed change.
        uncounted: the names of the values that have differed between two imports by one command.
    """

    def __init__(self, folder: Path | None) -> None:
        self._folder = folder
        self.strings: set[str] = set()
        self.uncounted: set[str] = set()
        self.pairs: list[tuple[str, str, str]] = []
        with contextlib.suppress(FedsimError, LookupError, TypeError, ValueError):  # then nothing is allowed
            if folder is not None and (folder / ALLOWED_FILE).exists():
                stored = read_mapping(folder / ALLOWED_FILE)
                self.pairs = [(str(name), str(before), str(now)) for name, before, now in stored["pairs"]]
                self.strings, self.uncounted = set(map(str, stored["strings"])), set(map(str, stored["uncounted"]))
        self._stored = self._content()

    @classmethod
    def of(cls, run: Run, known: dict[Path | None, Allowed]) -> Allowed:
        """Return what the sweep or study of a run has allowed. ``known`` keeps the results, by folder."""
        above = () if run.path is None else run.path.absolute().parents[:2]  # a study has a folder for each stage
        folder = next((each for each in above if each in known or (each / ALLOWED_FILE).exists()), None)
        if folder not in known:
            known[folder] = cls(folder)
        return known[folder]

    def covers(self, change: Change) -> bool:
        """Return whether a change was allowed, in either direction, or does not count."""
        if change.name in self.uncounted or (change.kind == STRING and change.name in self.strings):
            return True
        return self.newest(change.name, change.before) == self.newest(change.name, change.now)

    def newest(self, name: str, version: str) -> str:
        """Return the version that stands for all that are allowed together with one."""
        for changed, before, now in self.pairs:
            if changed == name and before == version:
                version = now
        return version

    def names(self) -> list[str]:
        """Return the names of all that is allowed."""
        return [*sorted(self.strings), *(name for name, _, _ in self.pairs)]

    def add(self, changes: Iterable[Change]) -> None:
        """Allow some changes."""
        for each in changes:
            if each.kind == STRING:
                self.strings.add(each.name)
            elif not self.covers(each):
                self.pairs.append((each.name, self.newest(each.name, each.before), self.newest(each.name, each.now)))

    def save(self) -> None:
        """Write the file if something was added.

        Raises:
            ConfigError: if it cannot be written.
        """
        if self._folder is None or self._content() == self._stored:
            return
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            write(self._folder / ALLOWED_FILE, [json.dumps(self._content(), indent=2).encode()])
        except OSError as error:
            raise ConfigError(f"out={self._folder}: cannot be written: {error.strerror or error}") from None
        self._stored = self._content()

    def _content(self) -> dict[str, Any]:
        return {"strings": sorted(self.strings), "uncounted": sorted(self.uncounted), "pairs": list(self.pairs)}
