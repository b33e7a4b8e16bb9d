"""Reads the complete runs of the studies whose ``chosen.yaml`` is a base. Their folders are never changed."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from fedsim.runs import Run, is_complete, print_warning
from fedsim.runs.storage.directory import linked_file
from fedsim.studies.folder.result import CHOSEN_FILE, FINAL, TUNING
from fedsim.sweeps.one_run.outdated import readable_runs


def base_runs(bases: Sequence[Path]) -> list[Run]:
    """Return the runs beside the files of some bases, and warn of those that have links."""
    stages = [file.parent / stage for file in bases if file.name == CHOSEN_FILE for stage in (FINAL, TUNING)]
    links, paths = [each for each in stages if each.is_symlink()], []
    for path in (path for stage in stages if stage not in links for path in sorted(stage.glob("[!.]*"))):
        if path.is_symlink() or linked_file(path):
            links.append(path)
        elif is_complete(path):
            paths.append(path)
    if links:
        print_warning(f"base: runs with links are not used, such as {links[0]}; to use them, copy the files themselves")
    return [run for run in readable_runs(paths).values() if run.finished]
