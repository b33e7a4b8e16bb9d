"""Lets the saved folders of one run, sweep or study share equal files of weights, by hard links."""

from __future__ import annotations

import filecmp
import os
from contextlib import suppress
from pathlib import Path

from fedsim.core.disk.files import read_yaml
from fedsim.problems.pretrained.pretrained_start import ADAPTER_CONFIG

WEIGHTS = "model*.safetensors"

_STAGES = ("tuning", "final")
"""The two sweeps in the folder of a study."""


def sweeps_of(run: Path) -> list[Path]:
    """Return the folder of a run's sweep, or both of its study; none for a single run."""
    sweep = run.resolve().parent
    if not (sweep / "multirun.yaml").is_file():
        return []
    return [each for each in map(sweep.with_name, _STAGES) if _is_stage(each)] if _is_stage(sweep) else [sweep]


def _is_stage(folder: Path) -> bool:
    """Return whether a study has made a sweep. Unlike a user's sweep of such a name, it has no command line."""
    try:
        return folder.name in _STAGES and not read_yaml(folder / "multirun.yaml")["hydra"]["overrides"]["task"]
    except (OSError, ValueError, LookupError, TypeError):
        return False


def share_weights(folder: Path) -> None:
    """Replace the weights below the adapters of a saved folder by links to older files with the same bytes.

    All runs choose the oldest file, so those that end at the same time need no lock. If a link fails, the copy stays.
    """
    run = folder.resolve().parent
    runs = [run, *(each for sweep in sweeps_of(run) for each in sweep.iterdir())]
    others = [each / name for each in runs for name in ("pretrained", "best_pretrained")]
    for file in folder.glob(WEIGHTS):
        ages = {}
        for other in (each / file.name for each in others):
            with suppress(OSError):  # a symbolic link may lead out of the sweep
                is_inside = other.resolve() == other and other.with_name(ADAPTER_CONFIG).is_file()
                if is_inside and (found := other.stat()).st_size == file.stat().st_size:
                    ages[found.st_mtime_ns, found.st_ino] = other
        for _, other in sorted(ages.items()):
            if _is_linked(other, file):
                break


def _is_linked(other: Path, file: Path) -> bool:
    """Replace a file by a link to another one with the same bytes; return whether both are one file now."""
    link = file.with_suffix(".link")
    try:
        if other.samefile(file):
            return True
        link.unlink(missing_ok=True)
        os.link(other, link)  # before the comparison, because the other run may replace its file
        filecmp.clear_cache()
        if filecmp.cmp(link, file, shallow=False):
            link.replace(file)
            return True
    except OSError:  # not every file system has links
        pass
    finally:
        link.unlink(missing_ok=True)
    return False
