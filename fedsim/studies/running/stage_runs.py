"""Makes the runs of one stage of a study, in one sweep or several, and warns of those from other code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from fedsim.core.errors import FedsimError
from fedsim.runs import Run, is_complete, load
from fedsim.runs.grouping.study_plan import result_stamp
from fedsim.runs.limits import awaits_budget
from fedsim.runs.loading import Warn
from fedsim.runs.pause_marks import PRUNED, mark_pause
from fedsim.runs.storage.pause import Pause
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.reuse.kept_states import telling_space
from fedsim.studies.reuse.longer import continue_shorter
from fedsim.studies.reuse.run_cache import RunCache
from fedsim.studies.running.launch import complete_runs
from fedsim.sweeps.one_run.outdated import describe
from fedsim.sweeps.one_run.stops import Stop, StoppedError

Launcher = Callable[..., None]
"""Makes runs in a folder, with the arguments of :meth:`fedsim.studies.running.launch.Launch.__call__`."""


class StageRuns:
    """The runs in the folder of one stage.

    Results are returned by the names of the planned runs. Their folders may have other names, which ``cache`` chooses.
    """

    def __init__(self, plan: Plan, folder: Path, launch: Launcher, warn: Warn, cache: RunCache) -> None:
        self.folder = folder
        self.failed: dict[str, str] = {}
        """The runs that have failed, as paths within the study's folder, by the names of their folders."""
        self.left: dict[Path, Stop] = {}
        """The stopped runs that only a node with another processor can continue, by folder."""
        self.replaced: dict[str, str] = {}
        """See :attr:`StudyPlan.replaced`."""
        self.at_pause: set[str] = set()
        """The runs that :meth:`stored` has found at or after their pause, as paths within the study's folder."""
        self._launched: set[str] = set()
        """The names of the folders whose runs this command has made or kept."""
        self._columns = _index_columns(plan)
        self._launch = launch
        self._warn = warn
        self._cache = cache
        self._placed: dict[str, PlannedRun] = {}
        """The runs with the names of their folders, by their planned names."""
        self._results: dict[str, Run] = {}

    def complete(self, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        """Make runs to the end of their budget, and return the complete ones by name."""
        if distinct := self._prepared(runs):
            self._make(distinct)
        return self._noted(runs, complete_runs(distinct, self.folder))

    def until(self, pause: Pause, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        """Make runs until a pause, and return by name those that have reached it, as they were then."""
        distinct = self._prepared(runs)
        reached = self._at(pause, [each for each in distinct if not each.config["overwrite"]])
        if missing := [each for each in distinct if each.name not in reached]:
            self._make(missing, pause=pause)
            reached = self._at(pause, distinct)
        return self._noted(runs, reached)

    def stored(self, runs: Sequence[PlannedRun], pause: Pause | None) -> dict[str, Run]:
        """Return the results of :meth:`complete` or :meth:`until` that exist already."""
        self.place(runs)
        placed = {each.name: self._placed[each.name] for each in runs}
        kept = [each for each in placed.values() if each.name in self._launched or not each.config["overwrite"]]
        if pause is None:
            found = {name: run for name, run in self._results.items() if run.finished}
            paths = self._locations([each for each in kept if each.name not in found])
            found |= {name: load(path) for name, path in paths.items() if is_complete(path)}
        else:
            found = self._at(pause, kept)
            self.at_pause.update(f"{self.folder.name}/{name}" for name in found)
        return {name: found[each.name] for name, each in placed.items() if each.name in found}

    def place(self, runs: Sequence[PlannedRun]) -> None:
        """Choose the folders of those runs that have none yet."""
        if new := [each for each in runs if each.name not in self._placed]:
            for run, path in zip(new, self._cache.folders_for(new, self.folder), strict=True):
                self._placed[run.name] = run._replace(name=path.name, has_folder=True)
                if run.config["overwrite"] and (stamp := result_stamp(path)):
                    self.replaced.setdefault(f"{self.folder.name}/{path.name}", stamp)
            self._cache.take_from_base({self.path_of(each): each for each in new}, self.folder)

    def placed(self) -> dict[Path, PlannedRun]:
        """Return the runs that have a folder, by this folder."""
        return {self.folder / each.name: each for each in self._placed.values()}

    def path_of(self, run: PlannedRun) -> Path:
        """Return the folder of a run that this object has been given."""
        return self.folder / self._placed[run.name].name

    def has_left(self, runs: Sequence[PlannedRun]) -> bool:
        """Return whether one of some runs is in :attr:`left`."""
        return any(each.name in self._placed and self.path_of(each) in self.left for each in runs)

    def mark_pruned(self, runs: Sequence[PlannedRun]) -> None:
        """Record that paused runs need not go on. If one goes on nevertheless, it loses the mark."""
        for path in map(self.path_of, runs):
            if not is_complete(path):
                mark_pause(path, PRUNED)

    def warn_of_other_code(self) -> None:
        """Name the runs that were not made with the present code. Call this once, after the last sweep."""
        stage = self.folder.name
        differences = {
            self.folder / each.name: self._cache.difference(each, self._results[each.name])
            for each in self._placed.values()
            if each.name in self._results
        }
        changed = {path: each.inputs() for path, each in differences.items()}
        self._cache.inputs.forget_data()
        if kept := {path: names for path, names in changed.items() if names and path in self._cache.kept}:
            self._warn(f"{stage}: {describe(kept)}; to use the present files, add --redo")
        if late := {path: names for path, names in changed.items() if names and path not in kept}:
            self._warn(
                f"{stage}: {describe(late)}, which changed during the study or differs on another machine; run the "
                "study again"
            )

    def _make(self, runs: Sequence[PlannedRun], **options: Pause) -> None:
        """Launch runs. After a signal or a full disk the study ends, because it must not submit further jobs."""
        continue_shorter({self.folder / each.name: each for each in runs}, self.folder, self._cache)
        try:
            with telling_space(runs, self.folder):
                launch = partial(self._launch, runs, self.folder, self._columns, **options)
                self._cache.program.launch(launch, self.folder.parent)
        except StoppedError as error:
            self.left |= error.stops
            if not all(each.needs_processor for each in error.stops.values()):
                raise StoppedError(self.left, self.folder.parent) from None

    def _prepared(self, runs: Sequence[PlannedRun]) -> list[PlannedRun]:
        """Return the runs to launch, with the names of their folders. Equal runs of two methods share one."""
        self.place(runs)
        distinct = {self._placed[each.name].name: self._placed[each.name] for each in runs}
        waiting = [each for each in distinct.values() if each.name not in self.failed]
        return [_continued(each) if each.name in self._launched else each for each in waiting]

    def _locations(self, runs: Sequence[PlannedRun]) -> dict[str, Path]:
        return {each.name: path for each in runs if (path := self._cache.location(self.folder / each.name))}

    def _at(self, pause: Pause, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        reached = {}
        for name, path in self._locations(runs).items():
            try:
                stored = load(path)
                if not awaits_budget(stored) and (run := pause.cut(stored)) is not None:
                    reached[name] = run
            except FedsimError:
                if is_complete(path):  # otherwise there is no run yet, or the launcher reports its damage
                    raise
        return reached

    def _noted(self, runs: Sequence[PlannedRun], by_folder: dict[str, Run]) -> dict[str, Run]:
        """Record results and failures, and return the results by the planned names."""
        self._results |= by_folder
        names = {each.name: self._placed[each.name].name for each in runs}
        self._launched.update(names.values())
        lost = [name for name in names.values() if name not in by_folder and self.folder / name not in self.left]
        self.failed |= {name: f"{self.folder.name}/{name}" for name in lost}
        return {planned: by_folder[name] for planned, name in names.items() if name in by_folder}


class StoredRuns:
    """Stands in for :class:`StageRuns`, and starts nothing. A run without a result ends its search, as if stopped."""

    def __init__(self, stage: StageRuns) -> None:
        self.folder = stage.folder
        self.left: set[str] = set()
        self._stage = stage

    def complete(self, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        """Return the complete runs by name."""
        return self.until(None, runs)

    def until(self, pause: Pause | None, runs: Sequence[PlannedRun]) -> dict[str, Run]:
        """Return the runs that have reached a pause, by name."""
        stage, found = self._stage, self._stage.stored(runs, pause)
        self.left |= {each.name for each in runs if stage.path_of(each).name not in stage.failed} - found.keys()
        return found

    def has_left(self, runs: Sequence[PlannedRun]) -> bool:
        """Return whether one of some runs is still to be made."""
        return any(each.name in self.left for each in runs)

    def mark_pruned(self, runs: Sequence[PlannedRun]) -> None:
        """Do nothing."""

    def warn_of_other_code(self) -> None:
        """Do nothing."""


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
