"""Studies: ``fedsim compare`` tunes several methods, and compares them on new seeds with one budget.

A study is some sweeps and a report. ``file`` reads the study, ``trust`` rejects code that it names, ``plan`` turns it
into checked runs, and ``launch`` or ``cluster`` runs them. ``stages`` calls ``tuning``, which has a ``search`` for each
method, and makes the final runs; ``stage_runs`` keeps the runs of each stage. ``result`` writes the files, and
``command`` calls all of these. ``sweeping`` runs a plain sweep from Python.
"""

from fedsim.studies.command import compare, main
from fedsim.studies.folder.result import StudyResult
from fedsim.studies.sweeping import sweep

__all__ = ["StudyResult", "compare", "main", "sweep"]
