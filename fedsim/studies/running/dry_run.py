"""``fedsim compare --dry-run``: lets the stages plan a study with a cache that moves nothing, and starts no run.

The result's ``runs`` has the ``action`` and the ``reason`` of each known run: ``reuse``, ``continue``, ``repeat``,
``start``, or ``leave`` if another job is making it or it needs another processor. ``undecided`` has the minimum and
maximum number of further runs, which depend on the tuning.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.configuration.assemble import Assembly
from fedsim.runs import print_warning
from fedsim.runs.estimates.forecast import CONTINUE, REUSE, START, Forecast, Intent
from fedsim.runs.grouping.study_plan import StudyPlan
from fedsim.runs.listing.best_so_far import best_so_far, legend
from fedsim.runs.listing.plan_table import plan_table, undecided_runs
from fedsim.runs.pause_marks import PAUSED
from fedsim.runs.status import DONE, WAITING, statuses_of
from fedsim.studies.folder.jobs import conflict_text, job_versions, other_versions
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.reuse.longer import Shorter, not_continued, shorter_runs
from fedsim.studies.reuse.run_cache import DryCache, not_copied, trial_key
from fedsim.studies.running.cluster import ClusterLaunch
from fedsim.studies.running.remaining import RemainingRuns
from fedsim.studies.running.stage_runs import Launcher, StageRuns
from fedsim.studies.running.stages import Stages
from fedsim.sweeps.checking.checks import print_alike_once
from fedsim.sweeps.checking.intents import after_edits, intent_of, unused_folder
from fedsim.sweeps.one_run.folder_program import FolderProgram
from fedsim.sweeps.one_run.members import MemberRunner


class DryStudy(NamedTuple):
    """What a study would do, and the runs that it would make."""

    forecast: Forecast
    remaining: RemainingRuns


def dry_study(
    plan: Plan, given_folder: Path | None, launch: Launcher, allow_changes: bool, redo: bool, bases: Sequence[Path]
) -> DryStudy:
    """Return what a study would do.

    Raises:
        ConfigError: if the study would refuse to continue one of its runs.
    """
    folder = given_folder or unused_folder()
    cache = DryCache(plan, FolderProgram(folder, allow_changes, redo, is_dry=True), bases)
    stages = Stages(plan, folder, launch, cache)
    if others := other_versions(folder, job_versions(cache.versions())):
        print_warning(f"{conflict_text(folder, others)}; this one would wait, and repeat that job's later runs, too")
        cache.waits = True
    begun = stages.begin()
    foreseen = stages.planner.foresee()
    stages.print_held(has_report=False)
    for line in plan.notes:
        if line not in plan.printed:
            print_warning(line)
    pruned = {folder / run for each in foreseen.methods for run in each.pruned}
    runner = MemberRunner(allow_changes or isinstance(launch, ClusterLaunch))
    found, sources = dict[Path, Intent](), dict[Path, Path]()
    for stage in (begun.tuning, begun.final):
        shorter = shorter_runs(stage.placed(), stage.folder, cache)
        found.update(_intents(stage, runner, cache, pruned, shorter))
        sources |= {path: each.run.path for path, each in shorter.items() if each.run.path}
    intents = {name: found[folder / name] for name in foreseen.runs}
    if plan.rerun or any(each.action != REUSE for each in intents.values()):
        cache.check_before_training()
    for name in begun.tuning.at_pause & {run for each in foreseen.methods for run in each.prunable}:
        action, reason, status = intents[name]
        if action != REUSE:
            intents[name] = Intent(
                action, f"{reason}, unless the tuning prunes it", PAUSED if status == WAITING else status
            )
    statuses = {name: each.status for name, each in intents.items()}
    best = best_so_far(foreseen, lambda name: cache.location(folder / name) or folder / name, statuses)
    uncertain = _may_be_stored(foreseen, begun.tuning, cache.spare_runs(found, plan.study.seeds))
    table = [plan_table(foreseen, statuses, best, uncertain), *legend(foreseen, statuses, best)]
    forecast = Forecast(given_folder, intents, undecided_runs(foreseen, uncertain), "\n".join(table))
    placed = begun.tuning.placed() | begun.final.placed()
    runs = {name: placed[folder / name] for name in intents}
    stored = {name: sources.get(folder / name) or cache.location(folder / name) or folder / name for name in intents}
    return DryStudy(forecast, RemainingRuns(plan, foreseen, runs, intents, stored, any(uncertain.values())))


def _intents(
    stage: StageRuns, runner: MemberRunner, cache: DryCache, pruned: Collection[Path], shorter: Mapping[Path, Shorter]
) -> Iterator[tuple[Path, Intent]]:
    """Yield the intent for each run of a stage, by the checks of its launcher."""
    runs, doubts = stage.placed(), list[str]()
    copied = {path for path, obstacle in cache.of_base.items() if not obstacle}
    statuses = statuses_of(filter(None, map(cache.location, runs.keys() - copied)))
    for path, run in runs.items():
        location = cache.location(path)
        if path in copied:
            yield path, Intent(REUSE, "from the base", DONE)
        elif location is None or not location.exists():
            yield path, _intent_of_new(run, path, cache, shorter.get(path))
        elif path in pruned:
            yield path, Intent(REUSE, "pruned", DONE)
        else:
            assembly = Assembly({**run.config, "out": None}, run.choices)
            action = cache.inputs.action_for(assembly, location, runner, doubts.append, whole=False)
            yield path, intent_of(action, statuses[location], run.config["overwrite"])
    print_alike_once(doubts)


def _intent_of_new(run: PlannedRun, path: Path, cache: DryCache, shorter: Shorter | None) -> Intent:
    """Return the intent for a run whose folder would be empty."""
    if shorter and not shorter.obstacle:
        return Intent(CONTINUE, "larger budget")
    if edits := cache.edits_of(run, path.parent):
        return after_edits(edits)
    if path in cache.of_base:
        return Intent(START, not_copied(cache.of_base[path]))
    if shorter:
        return Intent(START, not_continued(shorter.obstacle))
    return Intent(START)


def _may_be_stored(plan: StudyPlan, tuning: StageRuns, spare: Counter[str]) -> dict[str, int]:
    """Return the most final runs of each method that exist already, if its tuning chooses earlier values again."""
    placed, found = tuning.placed(), Counter[str]()
    for each in plan.methods:
        trials = [placed[tuning.folder.parent / name] for name in each.tuning]
        counts = [spare[trial_key(run.config)] for run in trials]
        if each.possible:  # the grid may grow to any values
            counts = list(spare.values())
        found[each.label] += min(each.unchosen, max(counts, default=0))
    return found
