"""What a run measures once, at its end: the table ``sites``, and the summary's entries on data and classes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.arrow import from_lists, from_numpy, from_values
from fedsim.data.summary import WARNING, listed
from fedsim.problems import Problem
from fedsim.problems.architectures import architectures_of, with_architecture
from fedsim.problems.labelled import LabelledProblem
from fedsim.problems.row_groups import class_predictions, constant_answer, jackknife, jackknife_parts, measure_rows
from fedsim.problems.scoring.metrics import METRICS, OF_POSITIVE_CLASS, brier_score
from fedsim.problems.supervised import Supervised, evaluator_of, metric_columns
from fedsim.simulation.engine import Simulation
from fedsim.simulation.personal_measure import clients_and_models, has_private_parameters, own_models
from fedsim.strategy import Reference

if TYPE_CHECKING:
    import pyarrow as pa

__all__: list[str] = []

JACKKNIFE_PARTS, JACKKNIFE_SITES = 20, 20
"""The parts into which the test rows of a site are divided, in runs with folds or at most so many clients."""

RARE = 0.8
"""A class is rare if it has less than this part of an equal share of the test set."""

IMBALANCE = 2
"""Class weights are advised if the largest class has at least this many times the training examples of a missed one."""

SETTLED_ROUNDS = 50
"""From this round on, every class that is never predicted is announced."""

_OF_CLASSES = [each.function for each in METRICS.values() if "classes" in each.target_kinds]


def _assessed(sim: Simulation) -> Supervised | None:
    """Return the problem, unless the run has no evaluations or its problem evaluates in another way."""
    problem = sim.problem
    if not sim.evaluation.every or not isinstance(problem, Supervised) or problem.redefines(Supervised, "evaluate"):
        return None
    return problem


def _server_model(sim: Simulation) -> Tensor | None:
    """Return the model ``[d]`` of the server, without private parameters; None if the clients train alone."""
    model = sim.strategy.views(sim).get("global", sim.current)
    return model if model.ndim == 1 else None if isinstance(sim.strategy, Reference) else sim.current


def site_table(sim: Simulation) -> pa.Table | None:
    """Return the table ``sites``, one row per natural client of the data; None if the run has no such clients.

    - ``natural_client``: its name in the data, as text
    - ``client``: its id in the run; -1 if it has not taken part
    - ``samples``: its training examples in the run
    - ``test_samples``: its rows of the test set
    - ``test_groups``: with ``data.group``, the groups among these rows, such as patients
    - ``loss``, ``accuracy``: metrics on these rows of its personal model, or else of the final model; NaN without one
    - ``jackknife_NAME``: with folds or at most 20 clients, a list of the metric without each twentieth of these rows,
      or of their groups
    - ``constant_NAME``: in the same runs, the metric of the best constant answer for the site's training examples
    """
    problem = _assessed(sim)
    sites = None if problem is None else problem.sites
    if problem is None or sites is None or sim.evaluation.is_at_sites or getattr(sim.pool, "local_data", False):
        return None
    if sites.of_client is None and not sites.held_out:
        return None
    import pyarrow as pa

    count = len(sites.names)
    client, samples = np.full(count, -1), np.zeros(count, dtype=np.int64)
    if sites.of_client is not None:
        client[sites.of_client], samples[sites.of_client] = np.arange(problem.clients), problem.samples
    order = np.argsort(sites.of_test, kind="stable")
    _, *rows = np.split(order, np.searchsorted(sites.of_test[order], np.arange(count)))
    sizes = np.array(list(map(len, rows)))
    metrics = {name: np.full(count, np.nan) for name in metric_columns(problem)}
    partial: dict[str, list[list[float]]] = {name: [[] for _ in rows] for name in metrics}
    groups, is_detailed = problem.tested.groups, sim.clients <= JACKKNIFE_SITES or problem.tested.fold is not None
    detailed = (sizes > 0) & (client >= 0) & is_detailed
    with sim.evaluation._seeded():
        for own, users, model in _site_models(sim, client):
            assert isinstance(own, Supervised)
            tested, evaluator = users[sizes[users] > 0], evaluator_of(own)
            if len(tested):
                for name, values in measure_rows(evaluator, model, [rows[each] for each in tested]).items():
                    metrics.setdefault(name, np.full(count, np.nan))[tested] = values
            for site in users[detailed[users]]:
                parts = jackknife_parts(
                    rows[site], rows[site] if groups is None else groups[rows[site]], JACKKNIFE_PARTS
                )
                for name, without in jackknife(evaluator, model, parts).items():
                    partial.setdefault(name, [[] for _ in rows])[site] = without
    numbers: dict[str, Any] = {"client": client, "samples": samples, "test_samples": sizes}
    if groups is not None:
        numbers["test_groups"] = np.array([len(np.unique(groups[each])) for each in rows])
    numbers = (
        numbers | metrics | _constant_answers(with_architecture(problem, 0), rows, np.flatnonzero(detailed)) | numbers
    )
    columns = {"natural_client": from_values(sites.names, pa.string())}
    columns |= {name: from_numpy(values) for name, values in numbers.items()}
    columns |= {f"jackknife_{name}": from_lists(each) for name, each in partial.items()}
    table = pa.Table.from_arrays(list(columns.values()), list(columns))
    return table.slice(count - len(sites.held_out)) if sites.of_client is None else table


def _constant_answers(problem: Supervised, rows: list[NDArray[np.int64]], wanted: NDArray[np.int64]) -> dict[str, Any]:
    """Return the columns ``constant_NAME``, given the test rows of all sites. Those not ``wanted`` have NaN."""
    has_classes, columns = problem.targets == "classes", dict[str, Any]()
    if problem.sites is not None and (
        has_classes or (problem.targets == "numbers" and isinstance(problem.test_x, Tensor))
    ):
        for site in wanted:
            targets = problem.train_y[np.flatnonzero(problem.sites.of_train == site)], problem.test_y[rows[site]]
            answer = constant_answer(evaluator_of(problem), *targets, problem.outputs if has_classes else None)
            for name, value in answer.items():
                columns.setdefault(f"constant_{name}", np.full(len(rows), np.nan))[site] = value
    return columns


def _site_models(sim: Simulation, client: NDArray[np.int64]) -> Iterator[tuple[Problem, NDArray[np.int64], Tensor]]:
    """Yield groups of sites as :func:`clients_and_models` yields groups of clients, given the client of each site."""
    shared, own = _server_model(sim), own_models(sim)
    if shared is not None and not has_private_parameters(sim.problem) and not architectures_of(sim.problem):
        yield sim.problem, np.flatnonzero(client < 0), shared
    if (client < 0).all():
        return
    site = np.argsort(client)[-sim.clients :]
    if shared is not None:
        for problem, clients, model in clients_and_models(sim, shared):
            yield problem, site[[each for each in clients.tolist() if each not in own]], model
    for problem, clients, model in clients_and_models(sim, own):
        yield problem, site[clients], model


def data_entries(sim: Simulation) -> dict[str, Any]:
    """Return the entries of the summary about the data: the findings of their check, the fold and the test groups."""
    problem, entries = sim.problem, dict[str, Any]()
    if not isinstance(problem, LabelledProblem):
        return entries
    if lines := [line.removeprefix(WARNING) for each in problem.remarks if (line := each.lstrip()).startswith(WARNING)]:
        entries["findings"] = lines
    groups, fold = problem.tested
    if fold is not None:
        entries["fold"], entries["folds"] = map(int, fold)
    return entries if groups is None else entries | {"test_groups": len(np.unique(groups))}


def class_summary(sim: Simulation) -> dict[str, Any]:
    """Return the entries of the summary about classes, and announce classes that the final model never predicts."""
    problem = _assessed(sim)
    if problem is None or problem.targets != "classes":
        return {}
    names = list(map(str, problem.label_names or ()))
    entries: dict[str, Any] = {"class_names": names} if names and problem.sites else {}
    names += map(str, range(len(names), problem.outputs))
    evaluator = evaluator_of(problem)
    positive, functions = evaluator.label_fit.positive, [each.function for each in problem.measures().values()]
    if positive is not None and any(each in OF_POSITIVE_CLASS for each in functions):
        entries["positive_class"] = names[positive]
    shares = np.bincount(problem.test_y.numpy(), minlength=len(names)) / len(problem.test_y)
    is_rare = (shares > 0) & (shares < RARE / len(names))
    # This costs one more evaluation, which fedsim's balanced sets of images do not need.
    is_wanted = positive is not None or is_rare.any() or problem.data_summary or brier_score in functions
    has_one_model = not has_private_parameters(problem) and not architectures_of(problem)
    model = _server_model(sim) if is_wanted and has_one_model else None
    if model is None or not any(each in functions for each in _OF_CLASSES):  # other outputs may be no scores of classes
        return entries
    with sim.evaluation._seeded():
        probability, predicted, true = class_predictions(evaluator, model, positive)
    if np.isnan(probability).any():
        return entries
    bins = np.searchsorted(np.linspace(0, 1, 11)[1:-1], probability)
    weights = {
        "rows": None,
        "predicted": probability,
        "observed": true == (predicted if positive is None else positive),
    }
    entries["calibration"] = {name: np.bincount(bins, each, minlength=10).tolist() for name, each in weights.items()}
    entries["calibration"]["of"] = None if positive is None else names[positive]
    missed, accuracy = np.setdiff1d(true, predicted), float((predicted == true).mean())
    counts = np.bincount(problem.train_y.numpy(), minlength=len(names))  # the shares in a small test set are noisy
    is_imbalanced = (is_rare[missed] & (IMBALANCE * counts[missed] <= counts.max())).any()
    # Early models often miss a class, which only misleads if their accuracy looks good.
    if sim.version and len(missed) and ((is_imbalanced and accuracy >= 0.5) or sim.round >= SETTLED_ROUNDS):
        entries |= {"never_predicted": [names[each] for each in missed], "majority_share": float(shares.max())}
        remedy = "train longer" if problem.class_weights else "try problem.class_weights=balanced"
        remedy = remedy if is_imbalanced else "train longer or tune local.lr"
        sim.announce(
            f"the model never predicts the class {listed(entries['never_predicted'])} on the test set: its accuracy is "
            f"{accuracy:.3f}, and the majority, {listed([names[shares.argmax()]])}, has a share of {shares.max():.3f}; "
            f"{remedy}, and judge by problem.metrics=balanced_accuracy",
            "a class that is never predicted",
        )
    return entries
