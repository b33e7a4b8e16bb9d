"""Reads the file in which a study lists its groups, so that reports of its folder show its final runs only."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from fedsim.core.errors import ConfigError
from fedsim.runs.results import Run, read_mapping

GROUP_LIST = "groups.json"
"""Name of a file with the run directories of each group, relative to the file: ``{"FedAvg": ["final/seed0"]}``."""


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class ListedRun(Run):
    """A final run of a study, which keeps its group in any list of runs."""

    study: Path
    label: str
    """The label of its group: the method, followed by the case if there is one."""
    method: str
    scenario: str
    failed: bool = False
    """True if it has failed, so that the study's report leaves it out."""


def listed_groups(folder: Path) -> dict[str, list[Path]] | None:
    """Return the run directories by label that a folder lists; None if it has no list.

    Raises:
        FedsimError: if the list is damaged, or names a path outside the folder.
    """
    path = folder / GROUP_LIST
    if not path.is_file():
        return None
    listed = read_mapping(path)
    for label, names in listed.items():
        if not isinstance(names, list) or not all(map(_is_below, names)):
            raise ConfigError(f"{path}: {label} must be a list of folders below {folder}; repair or delete the file")
    return {label: [folder / name for name in names] for label, names in listed.items()}


def _is_below(name: object) -> bool:
    return isinstance(name, str) and not Path(name).is_absolute() and ".." not in Path(name).parts
