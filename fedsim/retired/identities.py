"""Comparisons of two identities, which :class:`~fedsim.runs.provenance.ingredients.Difference` has replaced."""

from __future__ import annotations

from typing import Any

from fedsim.runs.provenance.code.hashes import code_sha256, source_hashes
from fedsim.runs.provenance.ingredients import Difference, Identity, Ingredients
from fedsim.runs.provenance.stored_files import code_versions
from fedsim.runs.results import Run


def differences(old: Identity, new: Identity) -> list[str]:
    """Return the differences between two identities, except those of configuration and data."""
    return Difference(Run(None, {}, dict(old)), Ingredients({}, new)).texts(is_prepared=True)


def with_files_of(stored: Identity, identity: Identity) -> dict[str, Any]:
    """Return an identity whose hash of the code covers the same files of the user as that of a stored run."""
    if "own_code" not in stored:
        return dict(identity)
    own = code_versions(stored, with_imported=False)
    own |= {name: each for name, each in code_versions(identity).items() if not own.get(name, each).matches(each)}
    statements = {name: each.statements for name, each in own.items()}
    code = {"code": source_hashes([]) | statements, "code_sha256": code_sha256(statements, identity)}
    return {**identity, **code, "own_code": {name: each.sha256 for name, each in own.items()}}
