"""``fedsim run -m --dry-run``: lets the launcher plan and check a sweep, and starts nothing."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

from omegaconf import DictConfig

from fedsim.runs.estimates.forecast import CONTINUE, LEAVE, REUSE, Forecast
from fedsim.runs.estimates.one_run import share_left
from fedsim.runs.grouping.study_plan import MethodPlan, StudyPlan
from fedsim.runs.listing.plan_table import plan_table
from fedsim.runs.status import statuses_of
from fedsim.sweeps.checking.grids import overrides_of_runs
from fedsim.sweeps.checking.intents import after_edits, intent_of
from fedsim.sweeps.checking.validation import probes
from fedsim.sweeps.estimating.work import Work
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.one_run.members import MemberRunner
from fedsim.sweeps.one_run.outdated import Redo
from fedsim.sweeps.one_run.shared_settings import fit, without_unused


class DrySweep(NamedTuple):
    """What a sweep would do, the runs that it would make, and how many at a time; None for the default."""

    forecast: Forecast
    work: list[Work]
    jobs: int | None


def foresee_sweep(config: DictConfig, words: Sequence[str], runner: MemberRunner, folder: Path | None) -> DrySweep:
    """Return what a sweep would do, given its configuration and all its overrides."""
    launcher = ProcessLauncher()
    launcher.setup(hydra_context=cast(Any, None), task_function=runner, config=config)  # only jobs need the context
    settings = [each for each in words if not each.lstrip("+~").startswith("hydra")]
    if launcher.is_search:
        return _foresee_search(launcher, settings, folder)
    runs = launcher.foresee(without_unused(overrides_of_runs(config, settings), composer=launcher.composer))
    redo, paths = runner.redo or Redo(), [launcher.folder / each.name for each in runs]
    statuses = statuses_of(redo.returning.get(path, path) for path in paths)
    intents, methods, work = {}, dict[str, MethodPlan](), []
    for run, path in zip(runs, paths, strict=True):
        stored, name = redo.returning.get(path, path), run.choices["strategy"]
        if path in redo.outdated and path not in redo.returning:
            intent = after_edits(redo.outdated[path])
        else:
            intent = intent_of(run.action, statuses[stored], run.values["overwrite"])
        intents[run.name] = intent
        methods.setdefault(name, MethodPlan(name, name)).final.append(run.name)
        if intent.action not in (REUSE, LEAVE):
            work.append(Work(name, [run.composed], share_left(stored, run.values) if intent.action == CONTINUE else 1))
    shown = {name: each.status for name, each in intents.items()}
    table = plan_table(StudyPlan([*methods.values()]), shown, {}, last_stage="sweep")
    return DrySweep(Forecast(folder, intents, (0, 0), table), work, config.hydra.launcher.get("processes"))


def _foresee_search(launcher: ProcessLauncher, settings: Sequence[str], folder: Path | None) -> DrySweep:
    """Return what a search would do. Each of its trials may have the settings of any run that was checked."""
    sweeper, composer = launcher.config.hydra.sweeper, launcher.composer
    trials = sweeper.get("n_trials") or 0
    plan = StudyPlan([MethodPlan("search", "search", unchosen=trials)])
    forecast = Forecast(folder, {}, (0, trials), plan_table(plan, {}, {}, {"search": trials}, "sweep"))
    may_drop = launcher.runner.optional_keys.__contains__
    possible = [composer.settings(fit(each, composer, may_drop).kept) for each in probes(settings)]
    return DrySweep(forecast, [Work("search", possible)] * trials, sweeper.get("n_jobs"))
