"""``fedsim run -m --dry-run``: lets the launcher plan and check a sweep, and starts nothing."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

from omegaconf import DictConfig

from fedsim.runs.grouping.study_plan import MethodPlan, StudyPlan
from fedsim.runs.listing.plan_table import plan_table
from fedsim.runs.status import statuses_of
from fedsim.sweeps.checking.forecast import Forecast, after_edits, intent_of
from fedsim.sweeps.checking.grids import overrides_of_runs
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.one_run.members import MemberRunner
from fedsim.sweeps.one_run.outdated import Redo
from fedsim.sweeps.one_run.shared_settings import without_unused


def foresee_sweep(config: DictConfig, words: Sequence[str], runner: MemberRunner, folder: Path | None) -> Forecast:
    """Return what a sweep would do, given its configuration and all its overrides."""
    launcher = ProcessLauncher()
    launcher.setup(hydra_context=cast(Any, None), task_function=runner, config=config)  # only jobs need the context
    if launcher.is_search:
        trials = config.hydra.sweeper.get("n_trials") or 0
        plan = StudyPlan([MethodPlan("search", "search", unchosen=trials)])
        return Forecast(folder, {}, (0, trials), plan_table(plan, {}, {}, {"search": trials}, "sweep"))
    settings = [each for each in words if not each.lstrip("+~").startswith("hydra")]
    runs = launcher.foresee(without_unused(overrides_of_runs(config, settings), composer=launcher.composer))
    redo, paths = runner.redo or Redo(), [launcher.folder / each.name for each in runs]
    statuses = statuses_of(redo.returning.get(path, path) for path in paths)
    intents, methods = {}, dict[str, MethodPlan]()
    for run, path in zip(runs, paths, strict=True):
        if path in redo.outdated and path not in redo.returning:
            intents[run.name] = after_edits(redo.outdated[path])
        else:
            intents[run.name] = intent_of(run.action, statuses[redo.returning.get(path, path)], run.values["overwrite"])
        name = run.choices["strategy"]
        methods.setdefault(name, MethodPlan(name, name)).final.append(run.name)
    shown = {name: each.status for name, each in intents.items()}
    return Forecast(folder, intents, (0, 0), plan_table(StudyPlan([*methods.values()]), shown, {}, last_stage="sweep"))
