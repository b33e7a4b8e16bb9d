"""Rejects data that cannot fit into memory, before they are read."""

from __future__ import annotations

from contextlib import suppress

from fedsim.core.errors import ConfigError
from fedsim.core.process.resources import usable_memory

ALWAYS_FITS = 2**26
"""Up to this number of bytes, the limits of the process are not looked up."""


def check_room(needed: int, what: str, remedy: str) -> None:
    """Raise a :class:`ConfigError` if ``what`` needs more bytes than this process can have, even with swap space."""
    if needed <= ALWAYS_FITS:
        return
    limit = usable_memory()
    with suppress(ImportError, OSError):
        import psutil

        limit += psutil.swap_memory().total
    with suppress(ImportError):  # Windows
        import resource

        caps = (resource.getrlimit(each)[0] for each in (resource.RLIMIT_AS, resource.RLIMIT_DATA))
        limit = min([limit, *(each for each in caps if each != resource.RLIM_INFINITY)])
    if needed > limit:
        raise ConfigError(f"{what} need {needed / 1e9:,.1f} GB of memory, there are {limit / 1e9:,.1f} GB; {remedy}")
