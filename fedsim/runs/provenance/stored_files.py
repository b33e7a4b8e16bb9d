"""Reads and compares the stored hashes of the files that settings name, without torch, which reports do not import."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedsim.runs.results import Run

_GROUPS_OF_0_6 = "partition", "topology", "compute", "network", "availability"
"""The groups whose files earlier releases have hashed under the name of the class."""


def rewritten_files(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[str]:
    """Return the paths of the files in which two identities differ. A file without a hash counts as unchanged."""
    before, paths = _hashes(old), _entry(new, "files")
    return sorted({paths.get(key, key) for key, now in _hashes(new).items() if before.get(key, now) != now})


def stored_files(run: Run) -> list[tuple[str, str, str]]:
    """Return the key, the hash and the path of each file that a stored run has read."""
    hashes, paths = _hashes(run.manifest), _entry(run.manifest, "files")
    if hashes and "files" not in run.manifest:  # before 0.7.0
        paths = {
            str(run.setting(f"{group}._target_")).rpartition(".")[2]: run.setting(f"{group}.path")
            for group in _GROUPS_OF_0_6
        } | {key: run.setting(key) for key in ("initial", "problem.server_examples")}
    return [(key, str(sha256), str(paths[key])) for key, sha256 in hashes.items() if paths.get(key)]


def _hashes(identity: Mapping[str, Any]) -> dict[str, Any]:
    initial = identity.get("initial_sha256")
    return {**_entry(identity, "traces"), **({"initial": initial} if initial else {})}


def _entry(identity: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    return entry if isinstance(entry := identity.get(key), Mapping) else {}
