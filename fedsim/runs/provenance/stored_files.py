"""Reads the stored hashes of the user's files, without torch, which reports do not import."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from fedsim.runs.results import Run

_GROUPS_OF_0_6 = "partition", "topology", "compute", "network", "availability"
"""The groups whose files earlier releases have hashed under the name of the class."""

STATEMENTS = "own_statements"
"""Key of an identity with the hashes of ``own_code`` without comments. Releases before 0.9.0 lack it."""

IMPORTED = "imported_code"
"""Key of an identity with the user's files that the run has imported although no statement names them, as with
``importlib``. Another run in the same process need not import them again, so ``code_sha256`` does not cover them."""

PATHS = "own_paths"
"""Key of an identity with the path of each of the user's files, relative to the working folder. Since 0.10.0."""

VALUES = "own_values"
"""Key of a command's identity with the numbers in each of the user's modules after its import. Since 0.10.0."""

TEXT_HASHES = "own_texts"
"""As ``VALUES``, with one hash for the strings of each module; ``mixed`` after a resume with others. Since 0.13.0."""

EARLIER = "earlier_hashes"
"""Key of an identity with the hashes that releases up to 0.9.0 give each definition of a script."""

STRATEGIES = "strategies"
"""Key of an identity, since 0.10.0. ``defining`` and ``imported`` have hashes of files in ``strategies/``, by name.
``sha256`` covers that whole folder, and ``others_sha256`` all other code. ``code_sha256`` is the hash of these two."""


class CodeVersion(NamedTuple):
    """The hashes of one of the user's files or of a notebook's definition: of all bytes, and of the statements."""

    sha256: str
    statements: str
    earlier: tuple[str, ...] = ()
    """See ``EARLIER``. They miss some edits, so they are only compared with the runs of those releases."""

    def matches(self, other: CodeVersion) -> bool:
        """Return whether two versions compute the same."""
        if self.statements in other.earlier or other.statements in self.earlier:
            return True
        return self.sha256 == other.sha256 or self.statements == other.statements


def code_versions(identity: Mapping[str, Any], with_imported: bool = True) -> dict[str, CodeVersion]:
    """Return the versions of the user's code in an identity, by names such as ``ours.py`` and ``__main__.Ours``."""
    own, statements = entry_of(identity, "own_code"), entry_of(identity, STATEMENTS)
    if with_imported:
        own = {**entry_of(identity, IMPORTED), **own}
    earlier = {name: tuple(str(each).split()) for name, each in entry_of(identity, EARLIER).items()}
    return {
        str(name): CodeVersion(str(each), str(statements.get(name, each)), earlier.get(name, ()))
        for name, each in own.items()
    }


def strategy_hashes(identity: Mapping[str, Any], role: str) -> dict[str, CodeVersion]:
    """Return the hashes of a run's files in ``strategies/`` that are ``defining`` or ``imported``, by name."""
    texts = entry_of(entry_of(identity, STRATEGIES), role)
    return {name: CodeVersion(*str(each).partition(" ")[::2]) for name, each in texts.items()}


def stored_files(run: Run) -> list[tuple[str, str, str]]:
    """Return the key, the hash and the path of each file that a stored run has read."""
    hashes, paths = file_hashes(run.manifest), entry_of(run.manifest, "files")
    if hashes and "files" not in run.manifest:  # before 0.7.0
        paths = {
            str(run.setting(f"{group}._target_")).rpartition(".")[2]: run.setting(f"{group}.path")
            for group in _GROUPS_OF_0_6
        } | {key: run.setting(key) for key in ("initial", "problem.server_examples")}
    return [(key, str(sha256), str(paths[key])) for key, sha256 in hashes.items() if paths.get(key)]


def file_hashes(identity: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hashes of the files that settings name, by the keys of the identity's entry ``files``."""
    initial = identity.get("initial_sha256")
    return {**entry_of(identity, "traces"), **({"initial": initial} if initial else {})}


def entry_of(identity: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a mapping within an identity; an empty one if it is missing or damaged."""
    return entry if isinstance(entry := identity.get(key), Mapping) else {}
