"""Stopped runs of the first release. Their checkpoints cannot be read, so they are computed again in another folder."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.runs.loading import MARKER, Warn, load, load_unfinished, print_warning
from fedsim.runs.provenance.changes import changed_setting

SUFFIX = "_recomputed"
"""The new folder has the name of the stopped run with this ending."""


def must_recompute(path: Any) -> bool:
    """Return whether ``path`` is the directory of a stopped run of format 0."""
    try:
        run = load(path) if isinstance(path, Path) else None
    except FedsimError:
        return False
    return run is not None and not run.finished and "translated_from" in run.manifest


def successor(path: Path) -> Path:
    """Return the folder in which the stopped run in ``path`` is computed again."""
    folder = path.resolve() if path.name in ("", "..") else path
    return folder.with_name(f"{folder.name}{SUFFIX}")


def predecessor(path: Path) -> Path | None:
    """Return the stopped run of format 0 that is computed again in the folder ``path``; None if there is none."""
    original = path.parent / path.name.removesuffix(SUFFIX)
    return original if original != path and must_recompute(original) else None


def announce(path: Path, warn: Warn = print_warning) -> Path:
    """Tell the user that a stopped run of format 0 is computed again, and return the folder for this."""
    warn(
        f"{path}: was stopped in the first release of fedsim, whose checkpoints cannot be continued; it is computed "
        f"again from the start in {successor(path)}, and the original stays as it is"
    )
    return successor(path)


def follow(path: Path) -> Path:
    """Return the folder in which a run continues: its successor if this was started, else ``path``."""
    return announce(path) if must_recompute(path) and (successor(path) / MARKER).exists() else path


def redirect(path: Path, config: Mapping[str, Any], identity: Mapping[str, Any]) -> tuple[Path, bool]:
    """Return ``out`` and ``resume`` for a run that takes the place of the stopped run of format 0 in ``path``.

    Other settings than the stored ones get a warning only, because some defaults of Python have changed since.

    Args:
        path: directory of the stopped run.
        config: the settings of the new run.
        identity: the identity of the new run.
    """
    setting = changed_setting(load_unfinished(path), config, identity, most=10)
    folder = announce(path)
    if setting:
        remedy = f"for the same run, delete {folder} and pass them explicitly"
        print_warning(f"{path}: has other settings than {folder} ({setting}); {remedy}")
    return folder, (folder / MARKER).exists()
