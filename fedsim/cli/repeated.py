"""What ``fedsim run`` does if ``out`` has a run already, as when a batch system starts a job's script again."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.runs import Run, is_complete, load, load_unfinished, print_warning
from fedsim.runs.loading import MARKER
from fedsim.runs.provenance.changes import setting_changes
from fedsim.runs.provenance.identity import differences, with_files_of
from fedsim.runs.storage.directory import InUseError, check_free, in_use, resume_command
from fedsim.sweeps.inputs import Inputs
from fedsim.sweeps.members import Action, identity_beside, only_processor_differs

__all__: list[str] = []


class _Difference(NamedTuple):
    """How a stored run differs from the planned one, and whether ``fedsim resume`` then needs ``--allow-changes``."""

    text: str
    needs_flag: bool = False


def action_for_run(assembly: Assembly) -> Action:
    """Return whether a single run starts, resumes, starts again or is complete.

    Raises:
        ConfigError: if ``out`` has a run with other settings, code or data, or one that another process writes.
    """
    path = assembly.out
    if path is None or assembly.overwrite or not os.path.isfile(path / MARKER):
        return Action.START  # the run checks its directory
    refusal = f"out={path}: exists already, give another directory or overwrite=true"
    if os.access(path / MARKER, os.W_OK) and in_use(path):
        advice = f"wait for it, or give another directory; if it stops, {resume_command(path)} continues it"
        raise InUseError(f"out={path}: exists already, and is being written by another run; {advice}")
    if not is_complete(path) and not (path / "config.yaml").exists():  # killed before its first files were written
        check_free(path, overwrite=True)
        return Action.REPLACE
    try:
        stored = load(path) if is_complete(path) else load_unfinished(path)
    except FedsimError as error:
        raise ConfigError(f"{refusal}; {error}") from None
    if difference := _difference(stored, assembly):
        raise ConfigError(f"{refusal}; its run {difference.text}; {_advice(stored, path, difference)}")
    if stored.finished:
        return Action.SKIP
    if assembly.strategy.no_checkpoint_reason is not None:
        print_warning(f"{path}: starts again, because {assembly.strategy.no_checkpoint_reason}")
        return Action.REPLACE
    return Action.RESUME


def _difference(stored: Run, assembly: Assembly) -> _Difference | None:
    """Return how a stored run differs from the planned one, by the comparison of sweeps; None if it does not."""
    if stored.manifest.get("clock") == "wall":
        return _Difference("is a deployment")
    identity = identity_beside(stored, assembly)
    if settings := setting_changes(stored, assembly.config, identity):
        return _Difference(f"has other settings ({settings[0]})")
    identity = with_files_of(stored.manifest, identity)
    changed = "; ".join(differences(stored.manifest, identity))
    if changed and not only_processor_differs(stored.manifest, identity):
        return _Difference(f"was made with other code or versions ({changed})", needs_flag=True)
    if changed and not stored.finished:  # the spare jobs of an array may get any node
        text = f"was started on another processor ({changed}), which Slurm's --constraint can request"
        return _Difference(text, needs_flag=True)
    if Inputs().has_other_data(assembly.config, assembly.choices, stored):
        return _Difference("was made with other data")
    return None


def _advice(stored: Run, path: Path, difference: _Difference) -> str:
    if stored.finished:
        return f"it is complete, and {resume_command(path)} can only extend it if it has checkpoint.keep_final=true"
    if difference.needs_flag:
        return f"to continue it nevertheless: {resume_command(path)} --allow-changes"
    return f"to continue it with its own settings and data: {resume_command(path)}"
