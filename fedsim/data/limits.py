"""Rejects data that cannot fit into memory, before they are read.

The memory is the limit of the machine, the container or ``ulimit``; input beyond that of a Slurm job gets a warning. An
unpacked parquet file may fill it, and other tables a quarter of it. Rows times inputs take 4 bytes each, or 8 with
``data.scaling=none``. The readers also allow at most 2,000 JSON keys that at most a tenth of the rows have, Excel's
1,048,576 rows of a sheet, and 63 dimensions of LEAF's examples.
"""

from __future__ import annotations

import resource

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.process.resources import enforced_memory, job_memory

COPIES_OF_TEXT = 4
"""Reading a file of text takes at least this many times its unpacked size in memory."""


def memory_limit() -> float:
    """Return the bytes that this process may use: those of the machine or container, or of ``ulimit``."""
    limits = [resource.getrlimit(each)[0] for each in (resource.RLIMIT_AS, resource.RLIMIT_DATA)]
    return min([enforced_memory(), *(each for each in limits if each != resource.RLIM_INFINITY)])


def check_fits(where: str, what: str, size: float, remedy: str = "use a part of the data") -> None:
    """Raise a :class:`ConfigError` if ``size`` bytes, which ``what`` needs, are more than the memory."""
    if size > (limit := memory_limit()):
        raise ConfigError(
            f"{where}: {what} need at least {size / 1e9:.1f} GB of memory, and there are {limit / 1e9:.1f} GB; {remedy}"
        )
    if size > (granted := job_memory()):
        warn_once(
            f"{where}: {what} need at least {size / 1e9:.1f} GB of memory, and this job has {granted / 1e9:.1f} GB; "
            f"request more, or {remedy}"
        )


def check_bytes(where: str, size: int, limit: int, remedy: str = "use a part of it") -> None:
    """Raise a :class:`ConfigError` if a file has more than ``limit`` bytes."""
    if size > limit:
        raise ConfigError(f"{where}: has {size / 1e6:,.1f} MB, the limit is {limit / 1e6:g} MB; {remedy}")
