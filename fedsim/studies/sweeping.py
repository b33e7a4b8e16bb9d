"""``fedsim.sweep``: the command ``fedsim run -m`` as a function."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, overload

from fedsim.configuration.folders import with_callers_folder
from fedsim.core.checks import check_bool, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.messages.shell import quoted
from fedsim.core.process.processes import without_main_script
from fedsim.report.computed.run_metrics import how_diverged
from fedsim.runs import load, load_all, print_warning
from fedsim.runs.estimates.forecast import Forecast
from fedsim.runs.monitoring.progress import in_notebook
from fedsim.runs.provenance.code.module_values import called_by_script
from fedsim.runs.provenance.code.stale_modules import one_version
from fedsim.studies.advice import OF_SWEEP, python_forms_in_errors
from fedsim.studies.classes import with_classes
from fedsim.studies.definition.values import plain, value_text
from fedsim.sweeps.command import dry_sweep, run_sweep
from fedsim.tables import RunList


@overload
def sweep(*settings: str | Mapping[str, Any], dry_run: Literal[True], **more: Any) -> Forecast: ...
@overload
def sweep(*settings: str | Mapping[str, Any], estimate: Literal[True], **more: Any) -> Forecast: ...
@overload
def sweep(*settings: str | Mapping[str, Any], dry_run: Literal[False] = False, **more: Any) -> RunList: ...
@one_version()
@called_by_script()
@with_callers_folder()
def sweep(
    *settings: str | Mapping[str, Any],
    jobs: int | None = None,
    allow_changes: bool = False,
    redo: bool = False,
    dry_run: bool = False,
    estimate: bool = False,
    **more: Any,
) -> RunList | Forecast:
    """Run all combinations of some settings in parallel processes, and return the complete runs, with their tables.

    Runs that are complete in the folder ``out`` are kept, and stopped ones continue. Failed runs are named in a
    warning. With a launcher other than fedsim's and no failure, the result has all complete runs of the folder.

    Args:
        settings: words as for ``fedsim run -m``, such as ``"seed=0,1"``, or mappings such as
            ``{"local.lr": [0.03, 0.1]}``. A list or a range has the values to try, so a value that is itself a list
            must be inside one. A value may be a class or function, also one of a notebook: ``{"strategy": Mine}``.
            ``data`` may be a :class:`~fedsim.Dataset`.
        jobs: number of runs at a time; default: one per core.
        allow_changes: keep the runs of another program: other code, other values, or another release of fedsim.
            Also continue stopped runs although versions of libraries have changed.
        redo: set aside the runs of another program or of other data, and make them again.
        dry_run: check the settings, print which runs would be made and why, and return this. Nothing is changed.
        estimate: a dry run that also makes short pilots, and prints what the runs would cost. The result has their
            time as ``seconds``.
        more: further settings, such as ``strategy=["fedavg", "fedbuff"]`` or ``out="runs/mine"``.

    Raises:
        ConfigError: before any run starts, if one of them cannot run.
        FedsimError: if stopped runs remain, as after a full disk or a cancelled job.
        Interrupted: after a signal, when all runs have saved their state.
    """
    for each in settings:
        if not isinstance(each, (str, Mapping)):
            raise ConfigError(f"{each!r}: must be a word such as 'seed=0,1', or a mapping such as {{'seed': [0, 1]}}")
    with python_forms_in_errors(OF_SWEEP), with_classes([*settings, more]) as named, without_main_script():
        words = []
        for each in named:
            words += [each] if isinstance(each, str) else [_word(key, value) for key, value in each.items()]
        verbose = not in_notebook()  # there, a line for each run would push the progress bar out of view
        jobs = check_optional_int("jobs", jobs, minimum=1)
        if check_bool("dry_run", dry_run) | check_bool("estimate", estimate):
            return dry_sweep(words, jobs, allow_changes, redo, estimate)
        folder, outcomes, *_ = run_sweep(words, jobs, allow_changes, verbose, redo)
    if not outcomes:
        return RunList(load_all([folder]))
    if failed := [name for name, each in outcomes.items() if each.status == "failed"]:
        print_warning(f"{len(failed)} of {len(outcomes)} runs failed: {', '.join(failed)}")
    runs = {name: load(folder / name) for name in outcomes if name not in failed}
    if not verbose and (diverged := [name for name, run in runs.items() if how_diverged(run)]):
        print_warning(f"{len(diverged)} of {len(outcomes)} runs diverged: {', '.join(diverged)}")
    return RunList(runs.values())


def _word(key: str, value: Any) -> str:
    if key == "out" and value is not None:
        return f"out={quoted(value, literally=True)}"
    values = plain(value)
    if values == []:
        raise ConfigError(f"{key}=[]: has no value to try; for an empty list as the value, write [[]]")
    return f"{key}={','.join(map(value_text, values if isinstance(values, list) else [values]))}"
