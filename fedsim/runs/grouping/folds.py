"""The runs of a cross-validation. The folds of one seed share their training rows, so they count as one observation."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TypeVar

from fedsim.core.errors import FedsimError
from fedsim.runs.results import Run

Item = TypeVar("Item")


def fold_of(run: Run) -> tuple[int, int] | None:
    """Return the fold on which a run is tested, and the number of folds; None without cross-validation."""
    try:
        fold, folds = run.summary.get("fold"), run.summary.get("folds")
    except FedsimError:  # a run without tables can still be grouped by its settings
        return None
    return (fold, folds) if type(fold) is int and type(folds) is int else None


def run_key(run: Run) -> str:
    """Return the text by which the runs of two groups are paired: the seed, and the fold if there is one."""
    fold = fold_of(run)
    return str(run.seed) if fold is None else f"{run.seed}/{fold[0]}"


def seed_of(key: str) -> str:
    """Return a :func:`run_key` without its fold."""
    return re.sub(r"/\d+", "", key)


def of_each_seed(by_key: Mapping[str, Item]) -> dict[str, list[Item]]:
    """Return the items of all folds by seed, given them by :func:`run_key`."""
    found: dict[str, list[Item]] = {}
    for key, item in by_key.items():
        found.setdefault(seed_of(key), []).append(item)
    return found


def seed_count(runs: Iterable[Run]) -> int:
    """Return the number of runs, in which the folds of a seed count once."""
    return len({at if fold_of(run) is None else str(run.seed) for at, run in enumerate(runs)})
