"""Stopped runs whose checkpoints cannot be continued, so that they are computed again in another folder.

These are all of the first release, and those of 0.6.0 whose checkpoints lack changes in the program's objects.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.runs.loading import MARKER, Warn, load, load_unfinished, print_warning
from fedsim.runs.provenance.changes import changed_setting

SUFFIX = "_recomputed"
"""The new folder has the name of the stopped run with this ending."""

LACKS_CHANGES = "0.6.0"
"""The release whose checkpoints may lack changes. Only a resume has the objects that show whether one does."""


def must_recompute(path: Any) -> bool:
    """Return whether ``path`` is the directory of a stopped run of format 0, or of one that has a successor."""
    try:
        run = load(path) if isinstance(path, Path) else None
    except FedsimError:
        return False
    if run is not None and run.manifest.get("fedsim") == LACKS_CHANGES:
        return (successor(path) / MARKER).exists()
    return run is not None and not run.finished and "translated_from" in run.manifest


def successor(path: Path) -> Path:
    """Return the folder in which the stopped run in ``path`` is computed again."""
    folder = path.resolve() if path.name in ("", "..") else path
    return folder.with_name(f"{folder.name}{SUFFIX}")


def home(path: Path) -> Path:
    """Return the folder that gets the results of the run in ``path``."""
    return successor(path) if must_recompute(path) else path


def predecessor(path: Path) -> Path | None:
    """Return the stopped run that is computed again in the folder ``path``; None if there is none."""
    original = path.parent / path.name.removesuffix(SUFFIX)
    return original if original != path and must_recompute(original) else None


def announce(path: Path, warn: Warn = print_warning, lacking: str | None = None) -> Path:
    """Tell the user that a stopped run is computed again, and return the folder for this."""
    why = "the first release of fedsim, whose checkpoints cannot be continued"
    if load(path).manifest.get("fedsim") == LACKS_CHANGES:
        why = f"fedsim {LACKS_CHANGES}, whose checkpoint does not say {lacking or 'all that the run had changed'}"
    warn(
        f"{path}: was stopped in {why}; it is computed again from the start in {successor(path)}, and the original "
        "stays as it is"
    )
    return successor(path)


def follow(path: Path) -> Path:
    """Return the folder in which a run continues: its successor if this was started, else ``path``."""
    return announce(path) if must_recompute(path) and (successor(path) / MARKER).exists() else path


def redirect(path: Path, config: Mapping[str, Any], identity: Mapping[str, Any]) -> tuple[Path, bool]:
    """Return ``out`` and ``resume`` for a run that takes the place of the stopped run in ``path``.

    Other settings than the stored ones get a warning only, because some defaults of Python have changed since.

    Args:
        path: directory of the stopped run.
        config: the settings of the new run.
        identity: the identity of the new run.
    """
    if load(path).manifest.get("fedsim") == LACKS_CHANGES:  # the resume of its successor compares the settings
        return announce(path), True
    setting = changed_setting(load_unfinished(path), config, identity, most=10)
    folder = announce(path)
    if setting:
        remedy = f"for the same run, delete {folder} and pass them explicitly"
        print_warning(f"{path}: has other settings than {folder} ({setting}); {remedy}")
    return folder, (folder / MARKER).exists()
