"""Evaluates models on the *held-out examples* of each client, and summarises the results.

These are the examples that a client keeps for test and validation (``problem.client_test`` and
``problem.client_validation``). The server's model is evaluated on them, and so is the client's *personal model*, which
it trains for itself. The *personal measure* joins the two, so that all methods have it: each client's personal model,
or else the server's, on the held-out examples of this client.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.records.directions import TRAIN_SET, direction, is_error
from fedsim.core.records.log import PERSONAL
from fedsim.problems import Problem
from fedsim.problems.architectures import PREFIX, architecture_of, architectures_of, each_model
from fedsim.problems.sharing import PRIVATE
from fedsim.simulation.state.run_state import RunState
from fedsim.strategy import Reference, Strategy

Columns = dict[str, NDArray[np.float64]]
"""Metrics by name, with one value per client or per model, ``[n]``."""

PREFIXES = {"test": "", "validation": "val_"}
"""Prefixes of the names of metrics, by the part of the examples on which they are computed."""


def client_metrics(sim: RunState) -> Columns:
    """Return the columns described at :meth:`Evaluation.per_client`.

    The current model is the strategy's view ``"global"`` if that is a single model, and otherwise ``sim.current``.
    """
    model = sim.strategy.views(sim).get("global", sim.current)
    if model.ndim == 2 and isinstance(sim.strategy, Reference):  # its clients have no common model
        own = evaluate_clients(sim, own_models(sim))
        return own | {f"own_{name}": column for name, column in own.items()}
    model = model if model.ndim == 1 else sim.current
    return evaluate_clients(sim, model) | evaluate_clients(sim, own_models(sim), "own_")


def evaluate_clients(sim: RunState, models: Tensor | Mapping[int, Tensor], prefix: str = "") -> Columns:
    """Evaluate models on the held-out examples of each client, and return the metrics, ``[clients]`` each.

    Args:
        sim: state of the run.
        models: one model for all clients, ``[d]``; one model for each client, ``[clients, d]``; or the models of some
            clients, by client. If clients have private parameters, the models are completed with these.
        prefix: prefix of the metrics' names.
    """
    columns = Columns()
    for problem, clients, model in clients_and_models(sim, models):
        for part in problem.client_parts:
            for name, values in problem.evaluate_clients(model, clients, part).items():
                columns.setdefault(prefix + PREFIXES[part] + name, np.full(sim.clients, np.nan))[clients] = values
    return columns


def train_set_summary(sim: RunState, models: Tensor) -> dict[str, float]:
    """Return the metrics of ``problem.evaluate_train`` with private parameters, as means over the clients.

    Each client's model is measured on its own training examples; ``models`` is as in :func:`evaluate_clients`.
    """
    columns = Columns()
    for problem, clients, model in clients_and_models(sim, models):
        for name, values in problem.evaluate_clients(model, clients, "training").items():
            columns.setdefault(TRAIN_SET + name, np.full(sim.clients, np.nan))[clients] = values
    return summary_of_clients(columns, dict.fromkeys(columns, sim.problem.samples > 0), sim.problem)


def has_private_parameters(problem: Problem) -> bool:
    """Return whether clients keep some parameters, so that each client has a different model."""
    return problem.sharing is not None and len(problem.sharing.private_positions) > 0


def own_models(sim: RunState) -> Mapping[int, Tensor]:
    """Return the strategy's :meth:`~fedsim.Strategy.own_models`; if possible without loading all of them at once."""
    return (
        sim.strategy.own_models(sim) if sim.strategy.redefines(Strategy, "own_models") else sim.states_on_demand("own")
    )


def clients_and_models(
    sim: RunState, models: Tensor | Mapping[int, Tensor]
) -> Iterator[tuple[Problem, NDArray[np.int64], Tensor]]:
    """Yield the problem of an architecture, some of its clients ``[k]`` that have the same model, and this model.

    The arguments are those of :func:`evaluate_clients`.
    """
    private = {} if sim.problem.sharing is None else sim.states_on_demand(PRIVATE)
    is_one = isinstance(models, Tensor) and models.ndim == 1
    listed = sorted(private) if is_one else range(len(models)) if isinstance(models, Tensor) else sorted(models)
    of_clients = sim.architecture_of
    for number, (problem, part) in enumerate(each_model(sim.problem)):
        # Clients that have not trained private parameters all have the initial ones, so their models are equal.
        if is_one and len(same_model := np.setdiff1d(np.flatnonzero(of_clients == number), listed)):
            yield problem, same_model, models[part]  # type: ignore[index]
        for client in (each for each in listed if of_clients[each] == number):
            model: Tensor = (models if is_one else models[client])[part]  # type: ignore[index]
            whole = model if problem.sharing is None else problem.sharing.whole(model, private.get(client))
            yield problem, np.array([client]), whole


def rows_of_clients(sim: RunState, vectors: Tensor) -> NDArray[np.int64]:
    """Return the client of each row of a stack. It has one for each client, or for each client with examples."""
    return np.arange(sim.clients) if len(vectors) == sim.clients else np.flatnonzero(sim.samples)


def columns_of_rows(rows: Sequence[Mapping[str, float]]) -> Columns:
    """Return the metrics of several models as columns. Their names may differ, as the mappings of a metric do."""
    names = dict.fromkeys(name for row in rows for name in row)
    return {name: np.array([row.get(name, np.nan) for row in rows]) for name in names}


def client_summary(columns: Columns, problem: Problem) -> dict[str, float]:
    """Summarise the result of :meth:`Evaluation.per_client` over all clients with held-out examples.

    Clients without a personal model count with the metrics of the current model.
    """
    values, personal = Columns(), personal_measure(columns)
    for name, column in columns.items():
        if name.startswith("own_"):
            shared = name.removeprefix("own_")  # the same metric of the current model
            values[f"own_client_{shared}"] = personal[shared][is_evaluated(columns, shared)]
        else:
            values[f"client_{name}"] = column[is_evaluated(columns, name)]
    return column_summary(values, problem)


def personal_measure(columns: Columns) -> Columns:
    """Return the personal measure of each client, without a prefix, given the result of :func:`client_metrics`."""
    return {
        name: np.where(is_evaluated(columns, own), columns[own], shared)
        if (own := f"own_{name}") in columns
        else shared
        for name, shared in columns.items()
        if not name.startswith("own_")
    }


def with_personal_measure(columns: Columns) -> Columns:
    """Return the result of :func:`client_metrics`, followed by :func:`personal_measure` with its prefix."""
    return columns | {PERSONAL + name: each for name, each in personal_measure(columns).items()} | columns


def personal_summary(columns: Columns, problem: Problem) -> dict[str, float]:
    """Summarise :func:`personal_measure` over all clients with held-out examples."""
    personal = personal_measure(columns)
    is_known = {PERSONAL + name: is_evaluated(columns, name) for name in personal}
    return summary_of_clients({PERSONAL + name: each for name, each in personal.items()}, is_known, problem)


def summary_of_clients(columns: Columns, is_known: Mapping[str, Any], problem: Problem) -> dict[str, float]:
    """Return :func:`column_summary` of the clients that ``is_known`` marks, and the means of each architecture."""
    metrics = column_summary({name: each[is_known[name]] for name, each in columns.items()}, problem)
    for number in range(len(architectures_of(problem))):
        is_own = architecture_of(problem) == number
        own = column_summary({name: each[is_known[name] & is_own] for name, each in columns.items()}, problem)
        metrics |= {f"{PREFIX}{number}_{name}": own[name] for name in columns}
    return metrics


def is_evaluated(columns: Columns, name: str) -> NDArray[np.bool_]:
    """Return which clients have the model and the examples that the metric ``name`` needs, ``[clients]``.

    Clients without them have NaN in all metrics of this model on these examples. A single NaN does not show this,
    because a model that has diverged has NaN in some of its metrics.
    """

    def model_and_part(name: str) -> tuple[bool, bool]:
        """Return whether a metric is of personal models, and whether it is on validation examples."""
        return name.startswith("own_"), name.removeprefix("own_").startswith("val_")

    same_source = [column for other, column in columns.items() if model_and_part(other) == model_and_part(name)]
    evaluated: NDArray[np.bool_] = np.logical_or.reduce(~np.isnan(same_source))
    return evaluated


def column_summary(columns: Columns, problem: Problem) -> dict[str, float]:
    """Return the mean of each column, and for metrics with a direction the deviation and the mean of the worst tenth.

    The loss only gets its mean. Metrics such as F1 may be undefined (NaN) for some clients. These clients are left out,
    except for losses and errors, which are only NaN if a model has diverged.
    """
    metrics: dict[str, float] = {}
    stated = problem.metric_directions
    for name, values in columns.items():
        if not is_error(name):
            values = values[~np.isnan(values)]
        metrics[name] = float(values.mean()) if len(values) else math.nan
        is_loss = re.fullmatch("(personal_|(own_)?(client_)?)(val_|train_set_)?loss", name)
        better = direction(name, stated)
        if is_loss or not len(values) or better is None:
            continue
        ascending, count = np.sort(values), math.ceil(len(values) / 10)
        worst = ascending[:count] if better == "larger" else ascending[-count:]
        with np.errstate(all="ignore"):  # the errors of a model that has diverged may be infinite
            metrics |= {f"{name}_std": float(values.std()), f"{name}_worst": float(worst.mean())}
    return metrics
