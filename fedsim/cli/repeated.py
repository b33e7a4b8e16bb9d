"""What ``fedsim run`` does if ``out`` has a run already, as when a batch system starts a job's script again."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.runs import Run, is_complete, load, load_unfinished, print_warning
from fedsim.runs.loading import MARKER
from fedsim.runs.provenance.code.second_import import varying_names
from fedsim.runs.provenance.ingredients import Difference
from fedsim.runs.provenance.program import named
from fedsim.runs.storage.directory import InUseError, check_free, in_use, resume_command
from fedsim.sweeps.one_run.inputs import Planned
from fedsim.sweeps.one_run.members import Action


class _Objection(NamedTuple):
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
    difference = Difference(stored, Planned.of(assembly))
    if objection := _objection(stored, difference):
        raise ConfigError(f"{refusal}; its run {objection.text}; {_advice(stored, path, objection)}")
    if stored.finished:
        return Action.SKIP
    if assembly.strategy.no_checkpoint_reason is not None:
        print_warning(f"{path}: starts again, because {assembly.strategy.no_checkpoint_reason}")
        return Action.REPLACE
    return Action.RESUME


def _objection(stored: Run, difference: Difference) -> _Objection | None:
    """Return why a stored run cannot stand for the planned one; None if it can."""
    if stored.manifest.get("clock") == "wall":
        return _Objection("is a deployment")
    if settings := difference.settings.settings:
        return _Objection(f"has other settings ({settings[0]})")
    changed = "; ".join(difference.texts())
    if changed and not difference.only_processor:
        return _Objection(f"was made with other code or versions ({changed})", needs_flag=True)
    values = [each for each in difference.program if each.is_value]
    varying = varying_names(values)
    if values := [each for each in values if each.name not in varying]:
        return _Objection(f"was made with other values ({named(values)})", needs_flag=True)
    if changed and not stored.finished:  # the spare jobs of an array may get any node
        text = f"was started on another processor ({changed}), which Slurm's --constraint can request"
        return _Objection(text, needs_flag=True)
    if difference.has_other_data:
        return _Objection("was made with other data")
    return None


def _advice(stored: Run, path: Path, objection: _Objection) -> str:
    if stored.finished:
        return f"it is complete, and {resume_command(path)} can only extend it if it has checkpoint.keep_final=true"
    if objection.needs_flag:
        return f"to continue it nevertheless: {resume_command(path)} --allow-changes"
    return f"to continue it with its own settings and data: {resume_command(path)}"
