"""Decides whether an error of a client's code ends the run, or only its task."""

from __future__ import annotations

import copy
from typing import NoReturn

from fedsim.core.errors import TaskError, with_place
from fedsim.simulation.accounts.base import AccountedRun


class DroppedTaskError(TaskError):
    """Stands for an error that only loses its task. Its message is the whole warning.

    It has no cause, so a checkpoint can contain it, and no traceback keeps the tensors of the task's group.
    """


def error_to_keep(sim: AccountedRun, error: TaskError) -> TaskError:
    """Return what a task holds from its training until the time at which its update would arrive.

    An error that ends the run stays as it is. No checkpoint can contain it, which is right: a resumed run would raise
    it again, even after the user has corrected the code.
    """
    if error.fatal or error.unfrozen is not None or sim.system.faults.on_error == "fail":
        return error
    warning = with_place(f"a task is lost, {type(sim.strategy).__name__}: {error}", error)
    error.__cause__ = None  # its traceback has the frames that hold the error, so only the collector would free them
    return DroppedTaskError(warning, error.task)


def end_run(sim: AccountedRun, error: TaskError, task_id: int) -> NoReturn:
    """Raise the error of a task as that of the run."""
    if error.unfrozen is not None:
        raise error.unfrozen
    shown = copy.copy(error)  # `Lifecycle.release` takes the cause from the original
    shown.__cause__ = error.__cause__
    raise TaskError(f"{type(sim.strategy).__name__}: {error}", task_id) from shown
