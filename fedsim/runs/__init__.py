"""Runs and their directories. A *run* is one simulation or deployment.

:class:`Run` has the results of one run, :func:`load` reads them from its directory, and :func:`load_all` reads all runs
below some folders. Other packages read the files of a run only through these.

The files are written by :mod:`fedsim.runs.storage.recorder`:

- ``.fedsim-run`` marks a folder as a run directory.
- ``config.yaml`` has the settings.
- ``summary.json``, ``metrics.parquet``, ``events.parquet`` and other tables have the results so far.
- ``checkpoint/`` has the state from which the run can be resumed. Its file ``identity.json`` has the versions and
  hashes that identify the run.
- ``manifest.json`` has the same versions and hashes, and hashes of the results. It is the last file that is written, so
  a run with a manifest is complete. Then ``checkpoint/`` is deleted.
"""

from fedsim.runs.loading import check_format, is_complete, load, load_all, load_unfinished, print_warning, readable
from fedsim.runs.results import Run, format_seconds, main_metric, preset_values
from fedsim.runs.settings import find_setting

__all__ = [
    "Run",
    "check_format",
    "find_setting",
    "format_seconds",
    "is_complete",
    "load",
    "load_all",
    "load_unfinished",
    "main_metric",
    "preset_values",
    "print_warning",
    "readable",
]
