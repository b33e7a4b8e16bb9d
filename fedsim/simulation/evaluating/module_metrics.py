"""Applies ``problem.evaluate_fn`` to the global model, or to the clients' models if they have no common one."""

from __future__ import annotations

from collections.abc import Collection, Mapping

import numpy as np
from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.core.records.log import METRIC_COLUMNS
from fedsim.problems.architectures import architectures_of
from fedsim.problems.base import details_of
from fedsim.simulation.evaluating.personal_measure import (
    Columns,
    clients_and_models,
    column_summary,
    columns_of_rows,
    has_private_parameters,
    rows_of_clients,
    summary_of_clients,
)
from fedsim.simulation.state.run_state import RunState

_LATER_COLUMNS = ("train_loss", "bytes", "method", "label", "seed")
"""Columns that the first evaluation lacks, or that ``Run.column`` and the tables of several runs add."""


def module_metrics(sim: RunState, model: Tensor) -> dict[str, float]:
    """Return the numbers of ``evaluate_fn`` for the view ``global``, which is a model ``[d]`` or a stack ``[k, d]``.

    Like the other metrics, they are means over the rows of a stack, or over the clients if these have private
    parameters or different architectures.
    """
    details = details_of(sim.problem)
    if not details.has_module_metrics():
        return {}
    if has_private_parameters(sim.problem) or architectures_of(sim.problem):
        return _mean_over_clients(sim, model)
    if model.ndim == 1:
        return details.module_metrics(model)
    return column_summary(columns_of_rows([details.module_metrics(row) for row in model]), sim.problem)


def _mean_over_clients(sim: RunState, model: Tensor) -> dict[str, float]:
    models: Tensor | Mapping[int, Tensor] = model
    if model.ndim == 2:
        models = dict(zip(rows_of_clients(sim, model).tolist(), model, strict=True))
    columns = Columns()
    for problem, clients, whole in clients_and_models(sim, models):
        for name, value in details_of(problem).module_metrics(whole).items():
            columns.setdefault(name, np.full(sim.clients, np.nan))[clients] = value
    return summary_of_clients(columns, dict.fromkeys(columns, sim.problem.samples > 0), sim.problem)


def check_free_names(measured: Collection[str], taken: Collection[str]) -> None:
    """Raise a ConfigError if a number of ``evaluate_fn`` has the name of another column of ``metrics``."""
    for name in measured:
        if name in taken or name in METRIC_COLUMNS or name in _LATER_COLUMNS:
            raise ConfigError(
                f"problem.evaluate_fn: its entry '{name}' has the name of another column of the metrics; give it "
                f"another key, such as 'my_{name}'"
            )
