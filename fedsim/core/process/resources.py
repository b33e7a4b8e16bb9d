"""The processor cores and the memory that this process may use."""

from __future__ import annotations

import contextlib
import math
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

JOB_CORES = ("SLURM_CPUS_PER_TASK", "SLURM_CPUS_ON_NODE")
"""Environment variables in which a cluster's scheduler states how many cores a job has."""

JOB_MEMORY = (
    ("SLURM_MEM_PER_NODE",),
    ("SLURM_MEM_PER_CPU", "SLURM_CPUS_ON_NODE"),
    ("SLURM_MEM_PER_GPU", "SLURM_GPUS_ON_NODE"),
)
"""Environment variables whose product is the memory of a job on this machine, in MiB; 0 stands for all of it."""

PROCESS_GROUPS = Path("/proc/self/cgroup")
"""On Linux, the file that lists the control groups of this process."""

GROUPS = Path("/sys/fs/cgroup")
"""On Linux, the folder with the limits of all control groups."""


def cores() -> int:
    """Return how many processor cores this process may use. Jobs on a cluster often get only a part of a machine."""
    affinity = getattr(os, "sched_getaffinity", None)  # Linux only
    available = len(affinity(0)) if affinity is not None else os.cpu_count() or 1
    granted = [int(os.environ[name]) for name in JOB_CORES if os.environ.get(name, "").isdecimal()]
    return max(1, math.ceil(min(available, *granted, _quota())))


def _quota() -> float:
    """Return how many cores the control groups of this process allow, such as 1.5; infinity without a limit."""
    return min(map(_group_quota, _groups("cpu")), default=math.inf)


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of all control groups that may limit a resource of this process."""
    try:
        lines = PROCESS_GROUPS.read_text().splitlines()
    except OSError:
        return
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controllers and controller not in controllers.split(","):
            continue
        top = GROUPS / controller if controllers else GROUPS  # version 1 has a tree for each controller
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            yield top / folder


def _group_quota(group: Path) -> float:
    """Return how many cores one control group allows, given its folder; infinity without a limit."""
    try:
        if (group / "cpu.max").exists():
            quota, period = (group / "cpu.max").read_text().split()
        else:
            quota, period = ((group / f"cpu.cfs_{each}_us").read_text() for each in ("quota", "period"))
        return int(quota) / int(period) if int(quota) > 0 else math.inf
    except (OSError, ValueError):  # no such file, or "max"
        return math.inf


def total_memory() -> float:
    """Return the size of this machine's main memory in bytes."""
    import psutil

    return float(psutil.virtual_memory().total)


def usable_memory() -> float:
    """Return how many bytes this process may use. Containers and jobs on a cluster often get a part of the memory."""
    return min(enforced_memory(), job_memory())


def job_memory() -> float:
    """Return the bytes that a cluster's scheduler has given this job on this machine; infinity outside of a job."""
    limits = [math.inf]
    for names in JOB_MEMORY:
        factors = [os.environ.get(name, "") for name in names]
        if all(each.isdecimal() and int(each) > 0 for each in factors):
            limits.append(math.prod(map(int, factors)) * 2**20)
    return min(limits)


def enforced_memory() -> float:
    """Return the bytes that the machine and the control groups allow. Not every cluster enforces a job's memory."""
    limits = [total_memory()]
    for group in _groups("memory"):
        for name in ("memory.max", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # no such file, or "max"
                limits.append(int((group / name).read_text()))
    return min(limits)


def free_memory() -> float:
    """Return how many more bytes this process can get, within its limits."""
    import resource

    import psutil

    used, (addresses, _) = psutil.Process().memory_info(), resource.getrlimit(resource.RLIMIT_AS)
    limits = [psutil.virtual_memory().available, usable_memory() - used.rss]
    return max(0.0, float(min(limits if addresses == resource.RLIM_INFINITY else [*limits, addresses - used.vms])))


def reset_peak_memory() -> None:
    """Let :func:`peak_memory` begin again with the present memory. Only Linux can do so."""
    with contextlib.suppress(OSError):
        Path("/proc/self/clear_refs").write_text("5")


def peak_memory() -> int:
    """Return the largest amount of main memory that this process has used so far, in bytes."""
    try:  # on Linux, where getrusage() would also count the parent process
        status = Path("/proc/self/status").read_text()
        return 1024 * int(status.partition("VmHWM:")[2].split()[0])
    except (OSError, IndexError):
        pass
    import resource

    unit = 1 if sys.platform == "darwin" else 1024
    return unit * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
