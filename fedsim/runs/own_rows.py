"""The results of natural clients on their own test rows, by which training alone is judged."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np

from fedsim.core.errors import FedsimError
from fedsim.runs.meanings import TEST_SET, examples_of, is_evaluated_at_sites
from fedsim.runs.reference import REFERENCES, reference_of
from fedsim.runs.results import Run

if TYPE_CHECKING:
    import pandas as pd

OWN_ROWS = "each site's own test rows"


def is_judged_on_other_sites(runs: Sequence[Run], metric: str) -> bool:
    """Return whether a group trains alone at natural clients, while a column measures it on the rows of all."""
    return (
        reference_of(runs[0]) == REFERENCES[1]
        and str(runs[0].setting("partition._target_")).endswith(".Natural")
        and examples_of(metric, runs) == TEST_SET
    )


def has_sites(run: Run) -> bool:
    """Return whether a run is complete and has natural clients, with readable tables ``clients`` and ``sites``."""
    try:
        return run.finished and any(["natural_client" in run.clients, len(run.sites)])
    except FedsimError:  # the rest of a report does not need these files
        return False


def have_client_test(runs: Iterable[Run], metric: str) -> bool:
    """Return whether all runs with sites have a metric on the rows of ``problem.client_test``, and no folds."""
    return all(
        is_evaluated_at_sites(run)
        or (
            "test_samples" in run.clients
            and metric in run.clients
            and "folds" not in run.summary
            and run.setting("problem.client_test") != 0  # with 0, clients are tested on their rows of the test set
        )
        for run in runs
        if has_sites(run)
    )


def only_validates(run: Run) -> bool:
    """Return whether the sites of a complete deployment have held out validation rows, but no test rows."""
    return is_evaluated_at_sites(run) and "test_samples" not in run.clients


def own_results(run: Run, metric: str, is_client_test: bool) -> pd.DataFrame | None:
    """Return a row for each client of a run with sites, with the final metric on its own rows; None without one."""
    if is_client_test or is_evaluated_at_sites(run):
        clients = run.clients
        if only_validates(run):
            clients = clients.rename(columns=lambda name: re.sub("^(own_)?val_", r"\1", name))
            clients = clients.rename(columns={"validation_samples": "test_samples"})
        if metric not in clients:
            return None
        return clients.assign(**{metric: clients.get(f"own_{metric}", clients[metric]).fillna(clients[metric])})
    return run.sites[run.sites["client"] >= 0] if metric in run.sites else None


def own_means(groups: Mapping[str, Sequence[Run]], metric: str) -> dict[str, list[float]]:
    """Return by label the mean of :func:`own_results` over the sites of each run; NaN for a run without them.

    The result is empty unless it corrects a group for which :func:`is_judged_on_other_sites` holds.
    """
    alone = [label for label, runs in groups.items() if is_judged_on_other_sites(runs, metric)]
    if not alone:
        return {}
    is_client_test = have_client_test((run for runs in groups.values() for run in runs), metric)

    def mean(run: Run) -> float:
        table = own_results(run, metric, is_client_test) if has_sites(run) else None
        values = np.empty(0) if table is None else table[metric].to_numpy(float)
        return float(values[np.isfinite(values)].mean()) if np.isfinite(values).any() else math.nan

    means = {label: list(map(mean, runs)) for label, runs in groups.items()}
    return means if all(np.isfinite(means[label]).any() for label in alone) else {}
