"""Compares the program of a sweep with those of the runs in its folder, before the checks of the single runs."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedsim.runs.provenance.ingredients import Difference
from fedsim.runs.trust import foreign_code
from fedsim.sweeps.checking.rejections import Rejections
from fedsim.sweeps.one_run.folder_program import FolderProgram, Wanted, shared_changes
from fedsim.sweeps.one_run.inputs import Inputs, Planned
from fedsim.sweeps.one_run.outdated import Redo, is_written, readable_runs
from fedsim.sweeps.one_run.shared_settings import method_names, naming_the_method


def check_programs(
    program: FolderProgram, runs: Sequence[tuple[Path | None, Wanted]], inputs: Inputs, redo: Redo | None,
    is_search: bool = False,
) -> None:  # fmt: skip
    """Check the runs of a sweep, each with its folder if that is known. ``redo`` gets the runs to set aside.

    Raises:
        ConfigError: as :meth:`FolderProgram.settle` and :meth:`FolderProgram.fix_values` do.
    """
    stored = readable_runs(sorted(program.folder.glob("[!.]*"))) if program.folder else {}
    if not (stored or any(foreign_code(run.config) for _, run in runs)):
        return
    present, changes, trains = {}, {}, False
    for (path, run), planned in zip(runs, _planned([run for _, run in runs], inputs), strict=True):
        present[id(planned.identity)] = planned
        earlier = stored.pop(path, None) if path else None
        if earlier is None or run.config["overwrite"]:
            trains = True
        else:
            difference = Difference(earlier, planned)
            changes[earlier] = difference.program
            trains |= not (earlier.finished and difference.has_same_config)
    if trains or any(changes.values()):
        program.fix_values(present.values())
    if trains or redo:  # new runs would join those that the command does not ask for
        changes |= {each: shared_changes(each, present.values()) for each in stored.values()}
    outdated = program.settle(changes, [run for _, run in runs], trains, can_redo=not is_search)
    if redo:
        redo.outdated |= {run.path: names for run, names in outdated.items() if run.path and not is_written(run.path)}


def _planned(runs: Sequence[Wanted], inputs: Inputs) -> list[Planned]:
    """Return what each run would be made of, or raise one error for all methods whose parts cannot be built."""
    all_overrides, rejections, planned = [run.overrides for run in runs], Rejections(), []
    for run, method in zip(runs, method_names(all_overrides), strict=True):
        if method not in rejections:
            with rejections.of(method, naming_the_method(run.overrides, all_overrides)):
                planned.append(inputs.planned(run.config, run.choices))
    rejections.raise_all()
    return planned
