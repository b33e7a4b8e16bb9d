"""Lets the runs of a study continue from the checkpoints of runs that had a smaller budget."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from fedsim.configuration.stated import without_defaults
from fedsim.core.errors import FedsimError
from fedsim.core.records.costs import limited_costs
from fedsim.core.settings.config_hash import hashed_settings
from fedsim.runs import Run, print_warning
from fedsim.runs.limits import FINAL_STATE, has_final_state
from fedsim.runs.pause_marks import pause_status
from fedsim.runs.provenance.places import without_places
from fedsim.runs.settings import flat_settings
from fedsim.runs.storage.checkpoint import is_intact
from fedsim.runs.storage.directory import FROM_BASE
from fedsim.studies.planning.plan import PlannedRun
from fedsim.studies.reuse.copies import copy_run, why_not_copied
from fedsim.studies.reuse.kept_states import release_states
from fedsim.studies.reuse.run_cache import RunCache
from fedsim.sweeps.one_run.outdated import is_written


class Shorter(NamedTuple):
    """A stored run with a smaller budget, and why it cannot be continued; empty if it can."""

    run: Run
    obstacle: str


def continue_shorter(runs: Mapping[Path, PlannedRun], folder: Path, cache: RunCache) -> None:
    """Copy shorter runs to the folders of the runs that can continue them, and say why the others start again."""
    sources, obstacles = [], Counter[str]()
    for path, shorter in shorter_runs(runs, folder, cache).items():
        if obstacle := shorter.obstacle or copy_run(shorter.run, path, to_continue=True):
            obstacles[obstacle] += 1
        else:
            sources.append(shorter.run)
    if sources:
        print_warning(f"{folder.name}: {len(sources)} of {len(runs)} runs continue from a smaller budget")
    release_states(sources, folder)
    for obstacle, count in obstacles.items():
        print_warning(f"{folder.name}: {count} of {len(runs)} runs start again: {not_continued(obstacle)}")


def not_continued(obstacle: str) -> str:
    """Return the reason why runs start from the beginning."""
    return f"shorter runs cannot be continued, because {obstacle}"


def shorter_runs(runs: Mapping[Path, PlannedRun], folder: Path, cache: RunCache) -> dict[Path, Shorter]:
    """Return for the new runs of a stage the longest shorter run that can be continued, or else the longest one."""
    found, stored = {}, cache.runs_of(folder)
    for path, run in runs.items():
        if run.config["overwrite"] or cache.is_taken(path):
            continue
        budget = next(key for key in limited_costs() if run.config[key] is not None)
        shorter = [each for each in stored if _is_shorter(each, run, budget) and cache.may_serve(run, each)]
        for source in sorted(shorter, key=lambda each: (-each.config[budget], _is_copy(each))):
            obstacle = (
                _obstacle(source, run, budget)
                or why_not_copied(source, run, cache.inputs, cache.program)
                or _lack(source)
            )
            if not obstacle:
                found[path] = Shorter(source, "")
                break
            found.setdefault(path, Shorter(source, obstacle))
    cache.inputs.forget_data()
    return found


def _is_shorter(stored: Run, run: PlannedRun, budget: str) -> bool:
    """Return whether a stored run differs only in a smaller budget, and in settings that have the budget's value."""
    limit = stored.config.get(budget)
    if not isinstance(limit, int | float) or limit >= run.config[budget] or stored.seed != run.config["seed"]:
        return False

    def is_alike(old: Any, new: Any) -> bool:
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            return all(is_alike(old[key], new[key]) for key in old.keys() & new.keys())  # either may lack a default
        return bool(old == new or (old, new) == (limit, run.config[budget]))

    return is_alike(hashed_settings(without_places(stored.config)), hashed_settings(without_places(run.config)))


def _obstacle(stored: Run, run: PlannedRun, budget: str) -> str:
    """Return why a shorter run may not be the beginning of a planned one; empty if it is."""
    if status := pause_status(stored.path):
        return f"they were {status}"
    shortened = {**run.config, budget: stored.config[budget]}
    old, new = (flat_settings(hashed_settings(without_defaults(each))) for each in (stored.config, shortened))
    if old != new:
        return f"other settings differ, too ({', '.join(key for key in old | new if old.get(key) != new.get(key))})"
    if stored.setting("privacy.epsilon"):
        return "privacy.epsilon has chosen their noise for the old budget"
    if budget == "rounds" and _may_have_read_limit(stored):
        return "their strategy may have planned with fed.round_limit"
    try:
        used, stopped = stored.column(limited_costs()[budget].column)[-1], stored.summary.get("stopped")
    except (FedsimError, LookupError):
        return "their results cannot be read"
    if stopped not in (budget, None):
        return f"they were stopped by {stopped}"
    if used >= run.config[budget]:
        return "their last round has overshot the new budget"
    return ""


def _may_have_read_limit(stored: Run) -> bool:
    return bool(stored.manifest.get("read_round_limit", stored.manifest.get("own_code")))


def _is_copy(stored: Run) -> bool:
    return stored.path is not None and (stored.path / FROM_BASE).exists()


def _lack(stored: Run) -> str:
    """Return why a run has no state from which a copy can go on; empty if it has one."""
    path = stored.path
    assert path is not None
    if is_written(path):
        return "another job is making them"
    checkpoints = list(path.glob("checkpoint/checkpoint-*"))
    if _is_copy(stored) and not checkpoints and stored.manifest.get(FINAL_STATE):
        return "they are copies without checkpoints; take the chosen.yaml of the study that trained them as the base"
    if not checkpoints or (stored.finished and not has_final_state(stored)):
        return (
            "they have not kept their last state; by default only long final runs do, within limits of space, and "
            "with checkpoint.keep_final=true all runs"
        )
    if not any(map(is_intact, checkpoints)):
        return "their checkpoint is damaged"
    return ""
