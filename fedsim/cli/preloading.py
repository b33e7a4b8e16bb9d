"""Imported by the fork server of sweeps. It does once what the process of each run would repeat.

It imports no strategy, whose file may be edited before a notebook's next sweep. It computes nothing with torch, whose
threads do not survive a fork.
"""

from fedsim.core.process.memory import lasting_objects

PRELOADED = [
    "fedsim.sweeps.launcher",
    "pyarrow.parquet",
    "pandas",
    "psutil",
    "fedsim.data.tables.reading.parts",
    "fedsim.data.checking.checks",
]
"""Modules that every run needs. They are imported once for all, because this takes longer than many short runs."""

with lasting_objects():  # a scan by the garbage collector would copy all pages into each forked process
    from importlib import import_module

    from fedsim.configuration.choices import EXECUTION, PARTS, default_settings
    from fedsim.runs.provenance.identity import read_installation
    from fedsim.runs.trust import foreign_code

    for _module in PRELOADED:
        import_module(_module)
    for _group in (*PARTS, *EXECUTION):
        if _group != "strategy":
            default_settings(_group)
    foreign_code({})
    read_installation()
