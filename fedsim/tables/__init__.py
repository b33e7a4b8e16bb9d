"""Many runs as tidy data frames: :func:`load` reads a folder of runs into a :class:`RunList`."""

from fedsim.tables.folders import load
from fedsim.tables.run_list import RunList

__all__ = ["RunList", "load"]
