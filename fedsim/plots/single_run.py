"""Chooses the run for figures of clients. Seeds are never averaged there: each seed has other clients."""

from __future__ import annotations

from collections.abc import Sequence

from fedsim.core.errors import ConfigError
from fedsim.runs import Run
from fedsim.runs.grouping.groups import Runs, as_groups
from fedsim.runs.grouping.labels import sort_key


def first_run(runs: Runs, figure: str) -> Run:
    """Return the run with the lowest seed of the only group in ``runs``.

    Raises:
        ConfigError: if there are several groups; the message names the ``figure``.
    """
    groups = as_groups(runs)
    if len(groups) > 1:
        names = ", ".join(groups)
        raise ConfigError(f"{figure}: draws one group of runs, got {len(groups)} ({names}); draw each on its own axes")
    return with_lowest_seed(next(iter(groups.values())))


def with_lowest_seed(runs: Sequence[Run]) -> Run:
    """Return the run with the lowest seed, so that all panels of a comparison show the same clients."""
    return min(runs, key=lambda run: sort_key(str(run.seed)))
