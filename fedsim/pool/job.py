"""Tells whether this process belongs to a Ray job, which ``ray job submit`` or KubeRay's ``RayJob`` has started."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path

from fedsim.core.errors import ConfigError

JOB_VARIABLE = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""Ray sets this variable only for the command of a job. ``RAY_ADDRESS`` alone may come from the profile of a shell."""

WORKING_FOLDERS = "working_dir_files"
"""The name of the folder in which a node keeps its copies of the jobs' working folders."""

_plans_for_cluster = ContextVar("plans_for_cluster", default=False)


def job_address() -> str | None:
    """Return the address of the job's cluster; None outside a job."""
    return os.environ.get("RAY_ADDRESS", "auto") if JOB_VARIABLE in os.environ else None


@contextmanager
def planning_for_cluster() -> Iterator[None]:
    """Within the block, :func:`may_run_elsewhere` is true."""
    token = _plans_for_cluster.set(True)
    try:
        yield
    finally:
        _plans_for_cluster.reset(token)


def may_run_elsewhere() -> bool:
    """Return whether runs that this process builds may be meant for other nodes, which have other hardware."""
    return _plans_for_cluster.get() or job_address() is not None


def check_lasting(out: Path) -> None:
    """Reject a folder for results within the working folder of a job, with a :class:`ConfigError`."""
    if job_address() is not None and WORKING_FOLDERS in Path(os.path.realpath(out)).parts:
        raise ConfigError(
            f"out={out}: is in the job's working folder, which Ray deletes; give an absolute path on lasting storage"
        )
