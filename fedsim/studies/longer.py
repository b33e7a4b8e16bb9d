"""Lets the runs of a study continue from the checkpoints of runs that had a smaller budget."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from fedsim.configuration.assemble import Assembly
from fedsim.core.costs import limited_costs
from fedsim.core.errors import FedsimError
from fedsim.runs import Run, load_all, print_warning
from fedsim.runs.pause_marks import pause_status
from fedsim.studies.plan import PlannedRun
from fedsim.sweeps.checks import RunChecks
from fedsim.sweeps.members import Action, next_action
from fedsim.sweeps.naming import member_key


def continue_shorter(runs: Sequence[PlannedRun], paths: Mapping[str, Path], folder: Path) -> list[PlannedRun]:
    """Copy shorter runs to the ``paths`` of the runs that can continue them, and return the runs to launch."""
    continued = {}
    for run, source in shorter_runs(runs, paths, folder):
        with contextlib.suppress(OSError):  # then the run starts anew
            if source != paths[run.name]:
                _copy_as_stopped(source, paths[run.name])
            continued[run.name] = run
    if continued:
        print_warning(f"{folder.name}: {len(continued)} of {len(runs)} runs continue from a smaller budget")
    return [continued.get(run.name, run) for run in runs]


def shorter_runs(
    runs: Sequence[PlannedRun], paths: Mapping[str, Path], folder: Path
) -> Iterator[tuple[PlannedRun, Path]]:
    """Yield each run that can continue a shorter one, as it is then launched, and the folder of that one."""
    kept = sorted({each.parents[1] for each in folder.glob("[!.]*/checkpoint/checkpoint-*")})
    stored = {each.path: each for each in load_all(kept, lambda _: None, unfinished=True)}
    # The copy of a run that the study still needs would be taken for that run.
    sources = [each for path, each in stored.items() if path not in paths.values() and not pause_status(path)]
    checks = RunChecks()
    for run in runs:
        path = paths[run.name]
        if run.config["overwrite"] or (path.exists() and path not in stored):
            continue
        budget = next(key for key in limited_costs() if run.config[key] is not None)
        # If the path is taken, the study may have been stopped after it had made the copy.
        shorter = [each for each in ([stored[path]] if path in stored else sources) if _is_start_of(run, each, budget)]
        for source in sorted(shorter, key=lambda each: -each.config[budget]):
            assert source.path is not None
            config = {**run.config, "checkpoint": {**run.config["checkpoint"], "keep_final": True}}
            assembly = Assembly({**config, "out": None}, run.choices)
            with contextlib.suppress(FedsimError, OSError):  # with other code or data, the run starts anew
                if next_action(assembly, source.path, False, checks.data_of(assembly)) is Action.RESUME:
                    overrides = [*run.overrides, "checkpoint.keep_final=true"]
                    yield run._replace(overrides=overrides, config=config), source.path
                    break


def _is_start_of(run: PlannedRun, stored: Run, budget: str) -> bool:
    """Return whether a stored run differs only in a smaller budget, on which nothing but its end has depended."""
    limit, manifest = stored.config.get(budget), stored.manifest
    if not isinstance(limit, int | float) or limit >= run.config[budget] or stored.seed != run.config["seed"]:
        return False
    # A schedule that is as long as the run is another setting. The user's code may have read `fed.round_limit`.
    if member_key({**run.config, budget: limit}, run.choices)[0] != manifest.get("config_sha256"):
        return False
    has_read = budget == "rounds" and manifest.get("own_code") and manifest.get("read_round_limit", True)
    may_have_planned = stored.setting("privacy.epsilon") or has_read
    if may_have_planned or manifest.get("changed_on_resume"):
        return False
    try:
        used, stopped = stored.column(limited_costs()[budget].column)[-1], stored.summary.get("stopped")
    except (FedsimError, LookupError):
        return False
    return stopped in (budget, None) and bool(used < run.config[budget])  # a round may overshoot a limit


def _copy_as_stopped(source: Path, path: Path) -> None:
    """Copy a run, completely or not at all. Without its manifest, the copy never counts as a result."""
    with tempfile.TemporaryDirectory(prefix=".draft-", dir=path.parent) as temporary:
        draft = Path(temporary, "run")
        shutil.copytree(source, draft, symlinks=True)
        (draft / "manifest.json").unlink(missing_ok=True)
        draft.rename(path)
