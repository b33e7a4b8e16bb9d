"""Lets the launchers of Hydra and its plugins treat errors and stopped runs as fedsim's launcher does."""

from __future__ import annotations

import contextlib
import io
import math
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from pathlib import Path
from typing import Any

from hydra.core.plugins import Plugins
from hydra.core.utils import JobReturn, JobStatus
from hydra.plugins.launcher import Launcher
from hydra.types import HydraContext
from omegaconf import DictConfig, OmegaConf, open_dict
from typing_extensions import override

from fedsim.configuration.hydra_versions import plugin_choice
from fedsim.configuration.resolving import choice_names, resolved
from fedsim.core.disk.files import shown
from fedsim.core.errors import FedsimError, Interrupted, error_text
from fedsim.runs import is_complete, print_warning
from fedsim.runs.foreign_handlers import ForeignHandlers
from fedsim.runs.loading import MARKER
from fedsim.sweeps.launcher import ProcessLauncher
from fedsim.sweeps.one_run.failures import Failure, report_failure
from fedsim.sweeps.one_run.members import GRID_SWEEPERS, MemberRunner, Outcome, run_folder
from fedsim.sweeps.one_run.naming import subdir
from fedsim.sweeps.one_run.retries import FirstRun
from fedsim.sweeps.one_run.stops import Stop, StoppedError

ENDED_BY_ITSELF = ("FAILED", "COMPLETED", "INTERRUPTED", "FINISHED")
"""States of jobs that the scheduler has not ended: two of Slurm, and two of submitit's local jobs."""


class JobError(FedsimError):
    """The error of a job, whose only argument is a :class:`Failure`. Pickling would drop the user's frames."""

    def __str__(self) -> str:
        return str(self.args[0].message)


def _stopped(reason: str) -> JobError:
    return JobError(Failure(reason, stop=Stop(reason)))


@dataclass
class _Task:
    """What each job calls. ``in_command`` is True if the jobs run in the process of the command."""

    runner: MemberRunner
    in_command: bool

    def __call__(self, config: DictConfig) -> float | None:
        # This context delays nothing. It only notes an error of a handler, such as submitit's at a time limit.
        with ForeignHandlers(lambda: True) as handlers:
            try:
                return self.runner(config)
            except Exception as error:  # the user's code may raise anything
                if handlers.error is None:
                    raise JobError(Failure.of(error)) from error
                reason = error_text(handlers.error).removesuffix(".")
                if self.in_command:  # Hydra would start the next job after an Exception
                    raise Interrupted(reason, handlers.last_signal) from error
                raise _stopped(reason) from error


class OtherLauncher(Launcher):
    """Wraps a launcher. It shows the errors of jobs, and returns a failed run as a trial with the score infinity.

    Attributes:
        raises: whether to raise the exception of a job that runs in this process, for a debugger.
    """

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self.raises = False

    @override
    def setup(self, *, hydra_context: HydraContext, task_function: Any, config: DictConfig) -> None:
        self._loader, self._config = hydra_context.config_loader, config
        self._folder = Path(config.hydra.sweep.dir)
        self._runner: MemberRunner = task_function
        self._task = _Task(task_function, in_command=plugin_choice(config, "launcher") == "basic")
        self._launcher.setup(hydra_context=hydra_context, task_function=self._task, config=config)

    @override
    def launch(self, job_overrides: Sequence[Sequence[str]], initial_job_idx: int) -> Sequence[JobReturn]:
        """Execute the runs. Raises a :class:`StoppedError` at the end if some were stopped."""
        results, stops = [], {}
        first_runs = {Path(each): FirstRun(Path(each)) for each, _, files in os.walk(self._folder) if MARKER in files}
        for number, result in enumerate(self._results(job_overrides, initial_job_idx), initial_job_idx):
            overrides = job_overrides[number - initial_job_idx]
            path, pool = self._folder_and_pool(result, overrides, number)
            if isinstance(error := _error_of(result), JobError) and error.args[0].was_killed:
                print_warning(f"{path.name}: {error}; it is tried once more")
                has_overwritten = path not in first_runs or first_runs[path].is_replaced()
                with _replaced(self._runner, "has_overwritten", has_overwritten):
                    (result,) = self._results([overrides], number)
                error = _error_of(result)
            if error is None:
                self._runner.outcomes[path.name] = Outcome(overrides, "complete", result.return_value)
                results.append(result)
                continue
            failure = error.args[0] if isinstance(error, JobError) else Failure.of(error)
            if failure.stop:
                stops[path] = failure.stop
                continue
            if self.raises and self._task.in_command:
                raise error.__cause__ or error
            # Not resolved: the name of a folder may refer to the number of a job, which the sweep itself lacks.
            of_hydra: Any = OmegaConf.to_container(self._config.hydra.overrides.hydra)
            words = [*of_hydra, *overrides]
            report_failure(path, failure, words, pool)
            self._runner.outcomes[path.name] = Outcome(overrides, "failed", math.inf)
            results.append(_returned(JobStatus.COMPLETED, math.inf))
        if stops:
            raise StoppedError(stops, self._folder)
        return results

    def _results(self, job_overrides: Sequence[Sequence[str]], first_number: int) -> Sequence[JobReturn]:
        if not type(self._launcher).__module__.startswith("hydra_plugins.hydra_submitit_launcher"):
            return self._launcher.launch(job_overrides, initial_job_idx=first_number)
        self._runner.lines.width = None  # these jobs print to files
        stored = [self._stored_result(each, number) for number, each in enumerate(job_overrides, first_number)]
        with _results_of_lost_jobs(), _submitting_only([each is None for each in stored]):
            new = iter(self._launcher.launch(job_overrides, initial_job_idx=first_number))
        return [each or next(new) for each in stored]

    def _stored_result(self, overrides: Sequence[str], number: int) -> JobReturn | None:
        """Return the result of a complete run, whose job would only wait in the queue; None for other runs."""
        if not self._folder.exists():
            return None
        config, path = self._config_and_folder(overrides, number)
        run = resolved(config), choice_names(config.hydra), path
        if not (is_complete(path) and self._runner.has_completed(*run)):
            return None
        score = None
        if plugin_choice(config, "sweeper") not in GRID_SWEEPERS:
            score = self._runner.run(*run, is_search=True)
        return _returned(JobStatus.COMPLETED, score)

    def _config_and_folder(self, overrides: Sequence[str], number: int) -> tuple[DictConfig, Path]:
        config = self._loader.load_sweep_config(self._config, list(overrides))
        with open_dict(hydra := config.hydra):
            hydra.job.num, hydra.job.id = number, str(number)
        return config, run_folder(self._folder / subdir(config), hydra, config.overwrite)

    def _folder_and_pool(self, result: JobReturn, overrides: Sequence[str], number: int) -> tuple[Path, str]:
        """Return the folder of a run and its choice of the pool. A lost or skipped job has returned no settings."""
        if result.cfg is None or result.hydra_cfg is None:
            config, path = self._config_and_folder(overrides, number)
            return path, config.hydra.runtime.choices["pool"]
        config, hydra = result.cfg, result.hydra_cfg.hydra
        name = os.path.relpath(hydra.runtime.output_dir, self._folder)
        return run_folder(self._folder / name, hydra, config.overwrite), hydra.runtime.choices["pool"]


def _returned(status: JobStatus, value: Any) -> JobReturn:
    result = JobReturn(status=status)
    result.return_value = value
    return result


def _error_of(result: JobReturn) -> BaseException | None:
    """Return the error of a job, or None. Hydra only raises it, after it has printed the job's overrides."""
    try:
        with contextlib.redirect_stderr(io.StringIO()):
            _ = result.return_value
    except BaseException as error:
        return error
    return None


def wrapping_launchers() -> contextlib.AbstractContextManager[None]:
    """Return a context in which Hydra wraps all launchers but fedsim's. Each sweeper creates its launcher itself."""
    original = Plugins.instance().instantiate_launcher

    def instantiate(hydra_context: HydraContext, task_function: Any, config: DictConfig) -> Launcher:
        launcher = original(hydra_context, task_function, config)
        if not isinstance(launcher, ProcessLauncher):
            launcher = OtherLauncher(launcher)
            launcher.setup(hydra_context=hydra_context, task_function=task_function, config=config)
        return launcher

    return _replaced(Plugins.instance(), "instantiate_launcher", instantiate)


def _submitting_only(needed: Sequence[bool]) -> contextlib.AbstractContextManager[None]:
    """Return a context in which submitit submits only the needed jobs of an array.

    With a shorter list, Hydra's plugin would give them other numbers, and a seed or a folder may use ``hydra.job.num``.
    """
    import submitit

    original = submitit.Executor.map_array

    def map_array(executor: Any, function: Any, *arguments: Any) -> list[Any]:
        if not any(needed):  # submitit would warn
            return []
        return original(executor, function, *(compress(each, needed) for each in arguments))

    return _replaced(submitit.Executor, "map_array", map_array)


def _results_of_lost_jobs() -> contextlib.AbstractContextManager[None]:
    """Return a context in which a job of submitit that ends without a result returns a failed one.

    Hydra's plugin would raise an error with the job's whole log, and neither wait for the other jobs nor return theirs.
    """
    import submitit
    from submitit.core.utils import UncompletedJobError

    original = submitit.Job.results

    def results(job: Any) -> list[Any]:
        job.wait()
        # For each cancelled job, submitit would wait 15 s for a result.
        if job.paths.result_pickle.exists() or not job.state.startswith("CANCELLED"):
            with contextlib.suppress(UncompletedJobError):
                return original(job)
        return [_returned(JobStatus.FAILED, _why_lost(job))]

    return _replaced(submitit.Job, "results", results)


def _why_lost(job: Any) -> JobError:
    """Return the error of a job that has no result."""
    state = job.state.split()[0]  # of "CANCELLED by 1000"
    log = f"its log is {shown(job.paths.stderr)}"
    if job.paths.result_pickle.exists():  # the job has raised an error before fedsim's code ran
        return _stopped(f"a job could not start its run, {log}")
    was_signalled = f"{Interrupted.__module__}.{Interrupted.__name__}" in (job.stderr() or "")
    if state == "OUT_OF_MEMORY" or (state in ENDED_BY_ITSELF and not was_signalled):
        return JobError(Failure(f"its process was killed (job {job.job_id} is {state}, {log})", was_killed=True))
    return _stopped("a signal to the job" if state in ENDED_BY_ITSELF else f"the job's state is {state}")


@contextlib.contextmanager
def _replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)
