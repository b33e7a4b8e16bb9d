"""The command ``fedsim compare`` and the function :func:`compare`: the steps of a study, in their order."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fedsim.configuration.assemble import new_folder
from fedsim.configuration.compose import parse, read_words, swept_values
from fedsim.configuration.yaml_files import read_settings
from fedsim.core.checks import check_bool, check_choice, check_optional_int, check_path, parse_scalar
from fedsim.core.errors import ConfigError, FedsimError, Interrupted
from fedsim.core.shell import override
from fedsim.report.choice import Candidate, Choice, choose, criterion_for
from fedsim.report.command import FORMATS
from fedsim.runs import Run, print_warning
from fedsim.studies.cluster import ClusterLaunch
from fedsim.studies.file import LIMITS, read_study
from fedsim.studies.launch import Launch, complete_runs
from fedsim.studies.plan import Plan, PlannedRun
from fedsim.studies.result import FINAL, TUNING, StudyResult, check_study_folder, result_of
from fedsim.studies.trust import check_names
from fedsim.sweeps.naming import member_key

Launcher = Callable[[Sequence[PlannedRun], Path, Sequence[str]], None]


def compare(
    study: str | os.PathLike[str] | Mapping[str, Any],
    *overrides: str,
    out: str | os.PathLike[str] | None = None,
    jobs: int | None = None,
    address: str | None = None,
    trust: bool = False,
    allow_changes: bool = False,
    html: bool = False,
    overwrite: bool = False,
) -> StudyResult:
    """Tune the methods of a study, run them on new seeds, and write the tables and the figure.

    Runs that are complete in ``out`` are kept, and stopped ones continue.

    Args:
        study: a study file, or a mapping with the content of one.
        overrides: words such as ``clients=20``. They replace shared settings, the budget, ``target``, or with
            ``seed=0,1`` the final seeds. ``hydra/launcher=...`` chooses a launcher.
        out: the study's folder; default: ``runs/NAME`` for the file ``NAME.yaml``, and a new folder for a mapping.
        jobs: number of runs at a time; default: one per core.
        address: a Ray cluster that makes the runs, ``host:port`` or ``auto``.
        trust: run the code that a file names, such as your own strategy. A mapping is always trusted.
        allow_changes: continue stopped runs although code or versions have changed.
        html: also write ``report.html``.
        overwrite: also replace tables and figures that fedsim has not written.

    Raises:
        ConfigError: before any run starts, if the study is wrong.
        FedsimError: if no method has a complete run.
        Interrupted: after a signal, when all runs have saved their state.
    """
    changes, hydra_overrides = _read_overrides(overrides)
    rerun = changes.pop("overwrite", False)
    if "out" in changes and out is not None:
        raise ConfigError(f"out={changes['out']}: the folder is given twice, also as {out}; give it once")
    out = changes.pop("out", out)
    if isinstance(study, Mapping):
        content, trust = study, True
    else:
        path = check_path("study", study)
        content, out = read_settings(path), Path("runs", path.stem) if out is None else out
    described = read_study(content, changes)
    if not trust:
        check_names(described, changes)
    folder = None if out is None else check_path("out", out)
    if folder is not None:
        check_study_folder(folder, html, overwrite)
    launch = _launcher(hydra_overrides, check_optional_int("jobs", jobs, minimum=1), address, allow_changes)
    plan = Plan(described, hydra_overrides, trust, check_bool("overwrite", rerun))
    if address is not None and plan.has_workers:
        raise ConfigError(f"address={address}: gives each run one core of the cluster; leave out pool=ray or address")
    folder = folder or new_folder()
    try:
        result = _Stages(plan, folder, launch).run()
    except Interrupted as interruption:
        how = f"run the same command again with {override('out', folder)}"
        raise Interrupted(f"interrupted; to continue, {how}", interruption.signal) from None
    result.write(html, overwrite)
    return result


def main(study: str, overrides: Sequence[str], format: str = "rich", **options: Any) -> int:
    """Run ``fedsim compare`` with the ``options`` of :func:`compare`. Return 1 if a run has failed, else 0."""
    check_choice("format", format, FORMATS)
    # With the formats for other programs, standard output contains only the tables.
    with contextlib.redirect_stdout(sys.stdout if format == "rich" else sys.stderr):
        result = compare(study, *overrides, **options)
    result.print(format)
    return 1 if result.failed else 0


def _read_overrides(words: Sequence[str]) -> tuple[dict[str, Any], list[str]]:
    """Return the values that words give to the study by key, and the words that are for Hydra."""
    changes: dict[str, Any] = {}
    for_hydra = []
    for each in parse(read_words(words)):
        key, text = each.get_key_element(), str(each.input_line)
        if key in ("hydra.sweep.dir", "hydra.sweep.subdir", "hydra.run.dir") or key.startswith("hydra/sweeper"):
            raise ConfigError(f"{text}: has no effect in a study, which has grids and out=FOLDER; leave it out")
        if each.is_hydra_override():
            for_hydra.append(text)
        elif each.is_sweep_override() and key in ("seed", "seeds", "target"):
            changes[key] = [parse_scalar(value) for value in swept_values(each)]
        elif each.is_sweep_override():
            raise ConfigError(f"{text}: must be one value; write several into a grid, or run a study for each")
        else:
            changes[key] = str(each.value()) if key == "out" and each.value() is not None else each.value()
    return changes, for_hydra


def _launcher(hydra_overrides: Sequence[str], jobs: int | None, address: str | None, allow_changes: bool) -> Launcher:
    if address is None:
        return Launch(hydra_overrides, jobs, allow_changes)
    if hydra_overrides:
        raise ConfigError(f"{hydra_overrides[0]}: has no effect with address={address}; leave out one of the two")
    return ClusterLaunch(address, jobs)


class _Stages:
    """Runs the two sweeps of a study, and collects their warnings and failures."""

    def __init__(self, plan: Plan, folder: Path, launch: Launcher) -> None:
        self.plan, self.study, self.folder, self.launch = plan, plan.study, folder, launch
        self.warnings: list[str] = []
        self.failed: list[str] = []

    def warn(self, line: str) -> None:
        if line not in self.warnings:
            self.warnings.append(line)
            print_warning(line)

    def run(self) -> StudyResult:
        choices = self._tune()
        chosen = {each.label: each.points[0] for each in self.study.methods if each.label not in choices}
        chosen |= {label: dict(each.best.values) for label, each in choices.items() if each.best is not None}
        planned = {
            each.label: self.plan.runs(each, chosen[each.label], self.study.seeds)
            for each in self.study.methods
            if each.label in chosen
        }
        complete = self._sweep([run for runs in planned.values() for run in runs], FINAL)
        groups = {}
        for method in self.study.methods:
            runs = [complete[each.name] for each in planned.get(method.label, ()) if each.name in complete]
            if not runs:
                self.warn(f"{method.label}: is left out, because its runs have failed")
                continue
            groups[method.label] = runs
            if len(runs) < len(self.study.seeds):
                self.warn(f"{method.label}: only {len(runs)} of {len(self.study.seeds)} seeds are complete")
            if reasons := {str(run.summary.get("stopped")) for run in runs} - set(LIMITS):
                self.warn(f"{method.label}: runs ended before their budget, stopped by {', '.join(sorted(reasons))}")
        if not groups:
            raise FedsimError(f"{self.folder}: no method has a complete run")
        return result_of(self.study, self.folder, groups, chosen, choices, self.warnings, self.failed)

    def _tune(self) -> dict[str, Choice]:
        """Run all grids, and return the choice of each method that has one, by label."""
        study = self.study
        methods = [each for each in study.methods if len(each.points) > 1]
        planned = [[self.plan.runs(each, point, study.tuning_seeds) for point in each.points] for each in methods]
        complete = self._sweep([run for of_method in planned for runs in of_method for run in runs], TUNING)
        if methods and not complete:
            raise FedsimError(f"{self.folder / TUNING}: all runs have failed")
        if not methods:
            return {}
        level = study.targets[0] if study.targets else None
        criterion = criterion_for(list(complete.values()), study.by, study.metric, study.better, level, self.warn)
        choices = {}
        for method, of_method in zip(methods, planned, strict=True):
            candidates = []
            for point, runs in zip(method.points, of_method, strict=True):
                results = [complete[each.name] for each in runs if each.name in complete]
                candidates.append(Candidate(point, results, failed=len(runs) - len(results)))
            choices[method.label] = choose(method.label, candidates, criterion, self.warn)
        return choices

    def _sweep(self, runs: Sequence[PlannedRun], stage: str) -> dict[str, Run]:
        """Make runs in a subfolder, and return the complete ones by name."""
        # Two methods may have equal runs, with different names.
        distinct = list({member_key(each.config, each.choices): each for each in runs}.values())
        if distinct:
            keys = {key.lstrip("+"): None for each in self.study.methods for key in (*each.settings, *each.grid)}
            self.launch(distinct, self.folder / stage, list(keys))
        complete = complete_runs(runs, self.folder / stage)
        self.failed += [f"{stage}/{each.name}" for each in distinct if each.name not in complete]
        return complete
