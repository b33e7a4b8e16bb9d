"""Studies: ``fedsim compare`` tunes several methods, and compares them on new seeds with one budget.

A study is some sweeps and a report. ``definition`` reads it, ``planning`` turns it into checked runs, ``folder`` keeps
its files, ``reuse`` finds stored runs, and ``running`` makes the others. Each of these imports only those before it,
and ``command`` calls them. ``sweeping`` runs a plain sweep from Python.
"""

from fedsim.studies.command import compare, main
from fedsim.studies.folder.result import StudyResult
from fedsim.studies.sweeping import sweep

__all__ = ["StudyResult", "compare", "main", "sweep"]
