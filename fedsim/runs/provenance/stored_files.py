"""Reads the stored hashes of the user's files, without torch, which reports do not import."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from fedsim.runs.results import Run

STATEMENTS = "own_statements"
"""Key of an identity with the hashes of ``own_code`` without comments."""

IMPORTED = "imported_code"
"""Key of an identity with the user's files that the run has imported although no statement names them, as with
``importlib``. Another run in the same process need not import them again, so ``code_sha256`` does not cover them."""

PATHS = "own_paths"
"""Key of an identity with the path of each of the user's files, relative to the working folder."""

VALUES = "own_values"
"""Key of an identity with the numbers in each of the user's modules and given definitions, by dotted name."""

TEXT_HASHES = "own_texts"
"""As ``VALUES``, with a short hash of each string."""

STEERING = "own_flags"
"""Key of an identity with the names of the values that were arguments of the call of fedsim, such as ``args.jobs``."""

STRATEGIES = "strategies"
"""Key of an identity. ``defining`` and ``imported`` have hashes of files in ``strategies/``, by name.
``sha256`` covers that whole folder, and ``others_sha256`` all other code. ``code_sha256`` is the hash of these two."""


class CodeVersion(NamedTuple):
    """The hashes of one of the user's files or of a notebook's definition.

    ``sha256`` covers all bytes, or the definition with its values. ``statements`` covers only the code.
    """

    sha256: str
    statements: str

    def matches(self, other: CodeVersion) -> bool:
        """Return whether two versions compute the same."""
        return self.sha256 == other.sha256 or self.statements == other.statements


def code_versions(identity: Mapping[str, Any], with_imported: bool = True) -> dict[str, CodeVersion]:
    """Return the versions of the user's code in an identity, by names such as ``ours.py`` and ``__main__.Ours``."""
    own, statements = entry_of(identity, "own_code"), entry_of(identity, STATEMENTS)
    if with_imported:
        own = {**entry_of(identity, IMPORTED), **own}
    return {str(name): CodeVersion(str(each), str(statements.get(name, each))) for name, each in own.items()}


def strategy_hashes(identity: Mapping[str, Any], role: str) -> dict[str, CodeVersion]:
    """Return the hashes of a run's files in ``strategies/`` that are ``defining`` or ``imported``, by name."""
    texts = entry_of(entry_of(identity, STRATEGIES), role)
    return {name: CodeVersion(*str(each).partition(" ")[::2]) for name, each in texts.items()}


def stored_files(run: Run) -> list[tuple[str, str, str]]:
    """Return the key, the hash and the path of each file that a stored run has read."""
    hashes, paths = file_hashes(run.manifest), entry_of(run.manifest, "files")
    return [(key, str(sha256), str(paths[key])) for key, sha256 in hashes.items() if paths.get(key)]


def file_hashes(identity: Mapping[str, Any]) -> dict[str, Any]:
    """Return the hashes of the files that settings name, by the keys of the identity's entry ``files``."""
    initial = identity.get("initial_sha256")
    return {**entry_of(identity, "traces"), **({"initial": initial} if initial else {})}


def entry_of(identity: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a mapping within an identity; an empty one if it is missing or damaged."""
    return entry if isinstance(entry := identity.get(key), Mapping) else {}
