"""Makes the runs of one stage of a study, in one sweep or several, and warns of those from other code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from fedsim.core.errors import FedsimError
from fedsim.runs import Run, is_complete, load
from fedsim.runs.loading import Warn
from fedsim.runs.pause_marks import PRUNED, mark_pause
from fedsim.runs.storage.pause import Pause
from fedsim.studies.launch import complete_runs, folders_of
from fedsim.studies.outdated import has_other_fedsim, outdated_runs
from fedsim.studies.plan import Plan, PlannedRun
from fedsim.sweeps.naming import MemberKey, member_key
from fedsim.sweeps.outdated import describe, set_aside

Launcher = Callable[..., None]
"""Makes runs in a folder, with the arguments of :meth:`fedsim.studies.launch.Launch.__call__`."""


class StageRuns:
    """The runs in the folder of one stage.

    Runs are made again if the user's files have changed since. With ``allow_changes`` they are kept, with a warning.
    """

    def __init__(self, plan: Plan, folder: Path, launch: Launcher, warn: Warn, allow_changes: bool) -> None:
        self.folder = folder
        self.failed: dict[MemberKey, str] = {}
        """The runs that have failed, as paths within the study's folder."""
        self._columns = _index_columns(plan)
        self._launch = launch
        self._warn = warn
        self._allow_changes = allow_changes
        self._planned: dict[MemberKey, PlannedRun] = {}
        self._results: dict[str, Run] = {}
        self._kept: dict[Path, list[str]] = {}
        """The changed files of the runs that ``allow_changes`` has kept."""

    def complete(self, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        """Make runs to the end of their budget, and return the complete ones by name."""
        if distinct := self._prepared(runs):
            self._launch(distinct, self.folder, self._columns)
        return self._noted(distinct, complete_runs(runs, self.folder))

    def until(self, pause: Pause, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        """Make runs until a pause, and return by name those that have reached it, as they were then."""
        distinct = self._prepared(runs)
        reached = self._at(pause, [each for each in runs if not each.config["overwrite"]])
        if missing := [each for each in distinct if each.name not in reached]:
            self._launch(missing, self.folder, self._columns, pause=pause)
            reached = self._at(pause, runs)
        return self._noted(distinct, reached)

    def mark_pruned(self, runs: Sequence[PlannedRun]) -> None:
        """Record that paused runs need not go on. If one goes on nevertheless, it loses the mark."""
        for path in folders_of(runs, self.folder).values():
            if not is_complete(path):
                mark_pause(path, PRUNED)

    def warn_of_other_code(self) -> None:
        """Name the runs that were not made with the present code. Call this once, after the last sweep."""
        stage = self.folder.name
        if self._kept:
            self._warn(f"{stage}: {describe(self._kept)}; to use the present files, leave out --allow-changes")
        outdated = outdated_runs(list(self._planned.values()), self.folder)
        if late := {path: files for path, files in outdated.items() if path not in self._kept}:
            self._warn(
                f"{stage}: {describe(late)}, which changed during the study or differs on another machine; run the "
                "study again"
            )
        if older := [run for run in self._results.values() if has_other_fedsim(run)]:
            versions = ", ".join(sorted({str(run.manifest.get("fedsim")) for run in older}))
            unknown = any("own_code" not in run.manifest for run in older)
            self._warn(
                f"{stage}: {len(older)} of {len(self._results)} runs were made with other code of fedsim ({versions})"
                f"{', and changes to your files cannot be detected' if unknown else ''}; "
                "to repeat all runs, add overwrite=true"
            )

    def _prepared(self, runs: Sequence[PlannedRun]) -> list[PlannedRun]:
        """Return the runs to launch, after those whose files have changed are set aside."""
        # Two methods may have equal runs, with different names.
        distinct = {member_key(each.config, each.choices): each for each in runs}
        new = {key: each for key, each in distinct.items() if key not in self._planned}
        self._planned |= new
        outdated = outdated_runs([each for each in new.values() if not each.config["overwrite"]], self.folder)
        if self._allow_changes:
            self._kept |= outdated
        else:
            set_aside(outdated, self.folder, self.folder.parent)
        return [each if key in new else _continued(each) for key, each in distinct.items() if key not in self.failed]

    def _at(self, pause: Pause, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        reached = {}
        for name, path in folders_of(runs, self.folder).items():
            try:
                if (run := pause.cut(load(path))) is not None:
                    reached[name] = run
            except FedsimError:
                if is_complete(path):  # otherwise there is no run yet, or the launcher reports its damage
                    raise
        return reached

    def _noted(self, launched: Sequence[PlannedRun], results: dict[str, Run]) -> dict[str, Run]:
        self._results |= results
        for each in launched:
            if each.name not in results:
                self.failed[member_key(each.config, each.choices)] = f"{self.folder.name}/{each.name}"
        return results


def _continued(run: PlannedRun) -> PlannedRun:
    """Return a run without ``overwrite``, which only applies to its first sweep."""
    overrides = [each for each in run.overrides if each != "overwrite=true"]
    return run._replace(overrides=overrides, config={**run.config, "overwrite": False})


def _index_columns(plan: Plan) -> list[str]:
    """Return the settings that get a column in ``index.csv``."""
    keys = [key for each in plan.methods for key in (*each.settings, *each.grid_keys)]
    if any(folds[0] is not None for folds in plan.folds.values()):
        keys.append("data.fold")
    keys += [*(key for each in plan.study.scenarios.values() for key in each.settings), *plan.study.vary]
    return list(dict.fromkeys(key.lstrip("+") for key in keys))
