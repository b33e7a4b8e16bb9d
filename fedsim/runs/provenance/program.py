"""Decides whether two runs come from one *program*, for studies, sweeps, resumes and reports.

A program is the user's code, the values in her modules, in her script and in the objects that she passes, and fedsim's
release. These values do not count: names that begin with ``_``, the ``FLAGS``, other flags that only steer fedsim, and
those that follow from the clock or differ between two imports. Comments and the paths of files do not count either.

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
from fedsim.core.settings.clock_readings import may_be_stamp
from fedsim.core.settings.text_hashes import is_text_hash
from fedsim.runs.provenance.stored_files import STEERING, TEXT_HASHES, VALUES, code_versions, entry_of, strategy_hashes
from fedsim.runs.results import Run, read_mapping

Identity = Mapping[str, Any]

FLAGS = ("resume", "allow_changes", "overwrite", "redo")
"""The arguments of fedsim that differ between two starts of one program. Scripts keep them among their flags."""

UNCOUNTED = "~"
"""Stands in a run's identity for a value that does not count."""

UNSET = "unset"

ALLOWED_FILE = ".fedsim-allowed.json"

_MOST_NAMED = 8

_SCRIPT = "__main__."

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
    def is_allowed_by_name(self) -> bool:
        """Whether the value may be new at each start. A script cannot be imported again to find this out."""
        return self.kind == STRING or (self.kind == NUMBER and self.name.startswith(_SCRIPT) and may_be_stamp(self.now))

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
    """Return the values that differ in the user's modules and definitions that both runs have used."""
    old, new = shared_values([stored, present])
    pairs = {name: (old.get(name, UNSET), new.get(name, UNSET)) for name in old | new}
    return [value_change(name, before, now) for name, (before, now) in pairs.items() if before != now]


def shared_values(identities: Sequence[Identity]) -> list[dict[str, str]]:
    """Return for each run the values, by name, of the modules and definitions that all these runs have recorded."""
    found: list[dict[str, str]] = [{} for _ in identities]
    for key in (VALUES, TEXT_HASHES):
        files = [entry_of(each, key) for each in identities]
        for file in sorted(name for name in files[0] if all(name in each for each in files)):
            for own, values in zip(found, files, strict=True):
                _add_values(own, entry_of(values, file))
    uncounted = {name for own in found for name, value in own.items() if value == UNCOUNTED or not counts(name)}
    flags = [_flags_of(each) for each in identities]
    counted = {name for own, steering in zip(found, flags, strict=True) for name in own.keys() - steering}
    uncounted |= set().union(*flags) - counted
    return [{name: value for name, value in own.items() if name not in uncounted} for own in found]


def values_of(identity: Identity, definition: str) -> dict[str, str]:
    """Return the values that count among those of one definition of a script."""
    own = {key: {definition: entry_of(entry_of(identity, key), definition)} for key in (VALUES, TEXT_HASHES)}
    return shared_values([{**identity, **own}])[0]


def _add_values(values: dict[str, str], more: Mapping[str, str]) -> None:
    """Add the values of a file or definition. The closures of two definitions may have a name for different values."""
    for name, value in more.items():
        if values.setdefault(name, value) != value:
            values[name] += f", {value}"


def _flags_of(identity: Identity) -> set[str]:
    names = identity.get(STEERING)
    if not isinstance(names, list):
        return set()
    return set(map(str, names))


def shared_code(runs: Sequence[Run]) -> list[dict[str, str]]:
    """Return for each run the hashes of the code that any of them has used, by name.

    The starting script is left out: it makes one method after the other, and differs on purpose. So is a data set of
    that script, whose name depends on its position. A run that has not imported a file fits its first version.
    """
    found = []
    all_versions = [code_versions(run.manifest) | strategy_hashes(run.manifest, "defining") for run in runs]
    # Equal content is equal code, also for a run that has only the first hash.
    statements = dict(each for own in all_versions for each in own.values() if each.sha256 != each.statements)
    for run, versions in zip(runs, all_versions, strict=True):
        left_out = [*run.manifest.get(SCRIPTS, ()), run.setting("data._target_")]
        found.append(
            {
                name: statements.get(each.sha256, each.statements)
                for name, each in versions.items()
                if name not in left_out
            }
        )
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
            if name.startswith(f"{module_of(file)}.") or name in marked[VALUES][file] | marked[TEXT_HASHES][file]:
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

    A string is allowed by its name, so that a job id or a script's time stamp stops a folder only once. Code, numbers
    and releases are allowed for one pair of versions.

    Attributes:
        folder: None if it does not exist yet.
        strings: the names of the allowed strings.
        pairs: the name, the stored and the newer version of each other allowed change.
        uncounted: the names of the values that have differed between two imports by one command, for reports.
        of_nodes: the names of the values that may differ between a command and its runs.
        repeated: the folders in ``.outdated`` whose runs a study is repeating after an edit, the newest last.
    """

    def __init__(self, folder: Path | None) -> None:
        self.folder = folder
        self.strings: set[str] = set()
        self.uncounted: set[str] = set()
        self.of_nodes: set[str] = set()
        self.repeated: list[str] = []
        self.pairs: list[tuple[str, str, str]] = []
        with contextlib.suppress(FedsimError, LookupError, TypeError, ValueError):  # then nothing is allowed
            if folder is not None and (folder / ALLOWED_FILE).exists():
                stored = read_mapping(folder / ALLOWED_FILE)
                self.pairs = [(str(name), str(before), str(now)) for name, before, now in stored["pairs"]]
                self.strings, self.uncounted = set(map(str, stored["strings"])), set(map(str, stored["uncounted"]))
                self.of_nodes = set(map(str, stored.get("of_nodes", ())))
                self.repeated = list(map(str, stored.get("repeated", ())))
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
        """Return whether a change was allowed, in either direction."""
        if change.name in self.strings and change.is_allowed_by_name:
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
            if each.is_allowed_by_name:
                self.strings.add(each.name)
            elif not self.covers(each):
                self.pairs.append((each.name, self.newest(each.name, each.before), self.newest(each.name, each.now)))

    def save(self) -> None:
        """Write the file if something was added.

        Raises:
            ConfigError: if it cannot be written.
        """
        if self.folder is None or self._content() == self._stored:
            return
        try:
            self.folder.mkdir(parents=True, exist_ok=True)
            write(self.folder / ALLOWED_FILE, [json.dumps(self._content(), indent=2).encode()])
        except OSError as error:
            raise ConfigError(f"out={self.folder}: cannot be written: {error.strerror or error}") from None
        self._stored = self._content()

    def _content(self) -> dict[str, Any]:
        names = {"strings": self.strings, "uncounted": self.uncounted, "of_nodes": self.of_nodes}
        lists = {"pairs": list(self.pairs), "repeated": list(self.repeated)}
        return {key: sorted(each) for key, each in names.items()} | lists
