"""Chooses the runs of a study that may keep their last state, within :mod:`~fedsim.runs.storage.final_states`.

These are the final runs that were long enough for a periodic checkpoint, or were continued. Above 1 GB, outdated runs
and those whose copies continue lose their states, unless they had ``checkpoint.keep_final=true``.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from fedsim.configuration.choices import choice_file, read_choice
from fedsim.configuration.inheritance import experiment_layers, merged
from fedsim.runs import Run, print_warning
from fedsim.runs.storage import final_states
from fedsim.studies.folder.result import FINAL
from fedsim.studies.planning.plan import PlannedRun
from fedsim.sweeps.one_run.outdated import earlier_runs


def keeping_states(runs: Sequence[PlannedRun], stage: Path) -> set[str]:
    """Return the names of the final runs for which the user has not given ``checkpoint.keep_final``."""
    return {run.name for run in runs if stage.name == FINAL and not _has_keep_final(run)}


def _has_keep_final(run: PlannedRun) -> bool:
    # The configuration does not tell a given `false` from the default.
    keys = dict.fromkeys(each.partition("=")[0].lstrip("+") for each in run.overrides)
    given = merged(*experiment_layers(run.choices.get("experiment")), keys)
    if run.config["checkpoint"].get("keep_final") or "checkpoint.keep_final" in given:
        return True
    file = choice_file("checkpoint", run.choices["checkpoint"], Path.cwd())
    return file is not None and "keep_final" in read_choice("checkpoint", file)


@contextlib.contextmanager
def telling_space(runs: Sequence[PlannedRun], stage: Path) -> Iterator[None]:
    """Context for making runs. If they keep states, one line says how much space all states take."""
    before = final_states.kept_bytes(stage)
    yield
    size = final_states.kept_bytes(stage)
    if size not in (0, before) and keeping_states(runs, stage):
        print_warning(
            f"{stage}: the last states of runs take {max(0.1, size / 1e6):,.1f} MB, and let a larger budget continue "
            "them; to do without them, delete the folder checkpoint in each, and add checkpoint.keep_final=false"
        )


def release_states(continued: Sequence[Run], stage: Path) -> None:
    """If over half of the space is taken, delete the states of outdated runs, and of those whose copies go on."""
    if stage.name != FINAL or 2 * final_states.kept_bytes(stage) <= final_states.ALL_STATES:
        return
    own = [run for run in continued if run.path and run.path.parent == stage]
    for run in (*own, *earlier_runs(stage.parent, FINAL)):
        if run.path and run.finished and not run.setting("checkpoint.keep_final"):
            for file in final_states.state_files(run.path):
                file.unlink(missing_ok=True)
