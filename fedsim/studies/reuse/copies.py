"""Copies a stored run to the folder of a planned one, and tells whether training would give the same result."""

from __future__ import annotations

import json
import os
import shutil
import stat
from dataclasses import replace
from pathlib import Path

from fedsim.core.disk.files import sync, write
from fedsim.core.errors import FedsimError, error_text
from fedsim.core.records.log import read_table
from fedsim.core.settings.config_hash import config_sha256
from fedsim.problems.torch_modules.frozen import FROZEN_HASH
from fedsim.runs import Run, load, load_unfinished
from fedsim.runs.limits import FINAL_STATE
from fedsim.runs.loading import IDENTITY_FILE
from fedsim.runs.parts import objects_of
from fedsim.runs.provenance.code.given_code import is_given
from fedsim.runs.provenance.identity import identify, stored_sha256
from fedsim.runs.provenance.ingredients import THE_DATA, Difference, State
from fedsim.runs.provenance.program import STRING, named
from fedsim.runs.provenance.stored_files import entry_of
from fedsim.runs.provenance.traits import model_traits
from fedsim.runs.results import read_mapping
from fedsim.runs.storage.directory import FROM_BASE
from fedsim.studies.advice import OF_COMPARE, with_python_forms
from fedsim.studies.planning.plan import PlannedRun
from fedsim.sweeps.one_run.folder_program import FolderProgram
from fedsim.sweeps.one_run.inputs import Inputs, Planned
from fedsim.sweeps.one_run.temporary import temporary_folder


def why_not_copied(stored: Run, run: PlannedRun, inputs: Inputs, program: FolderProgram) -> str:
    """Return why a stored run cannot stand for a planned one, apart from their settings; empty if it can."""
    assert stored.path is not None
    if stored.manifest.get("changed_on_resume"):
        return "they were resumed with other code or versions"
    try:
        # Without a path, the planned run does not adopt the kernel of the stored one.
        difference = Difference(replace(stored, path=None), _ingredients(run, stored, inputs))
        values = program.objections(each for each in difference.program if each.is_value)
        changed = [*difference.texts(), *(each.text for each in values if each.kind != STRING)]
        changed += [name for name, state in difference.code.items() if state is State.UNKNOWN and is_given(name)]
        if difference.has_other_data or difference.draws_other_data:
            changed.append(THE_DATA)
        if changed:
            return f"their inputs or environment differ ({'; '.join(changed)})"
        if stored_sha256(stored) != config_sha256(stored.config):
            return "their config.yaml was edited"
        for name in ("metrics", "events"):
            read_table(stored.path / f"{name}.parquet")
        read_mapping(stored.path / "summary.json")
        if stored.finished and not (stored.path / "model.safetensors").exists():
            return "they lack their model"
        if values and not program.allow_changes:
            how = with_python_forms("if this affects no result, add --allow-changes", OF_COMPARE)
            return f"their program differs ({named(values)}); {how}"
        program.allow(values)
    except Exception as error:  # the files may have any content, and the user's code may fail for one seed
        return f"they cannot be checked ({error_text(error)})"
    return ""


def _ingredients(run: PlannedRun, stored: Run, inputs: Inputs) -> Planned:
    """Return what a run would be made of. Its model is only built if the stored run depends on a pretrained one."""
    identity = inputs.with_seed(run.config, run.choices)
    if FROZEN_HASH in stored.manifest or entry_of(stored.manifest, "versions").keys() - identity["versions"].keys():
        assembly = inputs.assembly(run.config, run.choices)
        problem = inputs.problem_of(assembly)
        identity |= identify(run.config, run.choices, objects_of(assembly), problem=problem)
        identity |= model_traits(problem, run.config)
    return Planned(run.config, run.choices, identity, inputs)


def copy_run(stored: Run, path: Path, to_continue: bool = False) -> str:
    """Copy a run completely or not at all, and return why this has failed; empty after a success.

    Only a copy ``to_continue`` has checkpoints. It has no manifest, so it never counts as a result.
    """
    assert stored.path is not None
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with temporary_folder(".draft-", path.parent) as temporary:
            draft = temporary / "run"
            _copy_files(stored.path, draft, without="manifest.json" if to_continue else "checkpoint")
            if load(stored.path).manifest != stored.manifest:
                return "another process has replaced them"
            if to_continue:
                load_unfinished(draft)  # rejects a damaged identity
                entries = {FINAL_STATE: True, "read_round_limit": stored.manifest.get("read_round_limit", True)}
                write(draft / IDENTITY_FILE, [json.dumps({**read_mapping(draft / IDENTITY_FILE), **entries}).encode()])
            if stored.path.parent != path.parent:
                (draft / FROM_BASE).touch()
            draft.rename(path)
    except (OSError, FedsimError) as error:
        if not path.exists():  # otherwise another job of the study was faster
            return f"they cannot be copied ({getattr(error, 'strerror', None) or error})"
    return ""


def _copy_files(source: Path, target: Path, without: str = "") -> None:
    """Copy the plain files below a folder, but no links, and not the permissions of a read-only folder."""
    target.mkdir()
    for name in set(os.listdir(source)) - {without}:
        mode = (source / name).lstat().st_mode
        if stat.S_ISDIR(mode):
            _copy_files(source / name, target / name)
        elif stat.S_ISREG(mode):
            shutil.copyfile(source / name, target / name, follow_symlinks=False)
            sync(target / name)
