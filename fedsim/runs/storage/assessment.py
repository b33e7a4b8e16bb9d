"""What a run measures once, at its end: the table ``sites``, and the summary's entries on data and classes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.records.arrow import from_lists, from_numpy, from_values
from fedsim.data.sites import Sites
from fedsim.data.summary import WARNING, listed
from fedsim.problems import Problem
from fedsim.problems.architectures import architectures_of, with_architecture
from fedsim.problems.evaluating.row_groups import (
    class_predictions,
    constant_answer,
    jackknife,
    jackknife_parts,
    measure_rows,
)
from fedsim.problems.labelled import LabelledProblem
from fedsim.problems.scoring.metrics import METRICS, OF_POSITIVE_CLASS, brier_score
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import evaluator_of
from fedsim.problems.uses.metric_columns import metric_columns
from fedsim.simulation.engine import Simulation
from fedsim.simulation.evaluating.personal_measure import clients_and_models, has_private_parameters, own_models
from fedsim.strategy import Reference

if TYPE_CHECKING:
    import pyarrow as pa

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

    count, rows = len(sites.names), _test_rows(sites)
    client, samples = np.full(count, -1), np.zeros(count, dtype=np.int64)
    if sites.of_client is not None:
        client[sites.of_client], samples[sites.of_client] = np.arange(problem.clients), problem.samples
    sizes = np.array(list(map(len, rows)))
    counts: dict[str, Any] = {"client": client, "samples": samples, "test_samples": sizes}
    if (groups := problem.tested.groups) is not None:
        counts["test_groups"] = np.array([len(np.unique(groups[each])) for each in rows])

    has_details = sim.clients <= JACKKNIFE_SITES or problem.tested.fold is not None
    detailed = (sizes > 0) & (client >= 0) & has_details
    metrics, jackknifed = _measure_sites(sim, problem, client, rows, detailed)
    constants = _constant_answers(with_architecture(problem, 0), rows, np.flatnonzero(detailed))

    numbers = counts | metrics | constants | counts  # a metric with the name of a count must not replace it
    columns = {"natural_client": from_values(sites.names, pa.string())}
    columns |= {name: from_numpy(values) for name, values in numbers.items()}
    columns |= {f"jackknife_{name}": from_lists(each) for name, each in jackknifed.items()}
    table = pa.Table.from_arrays(list(columns.values()), list(columns))
    return table.slice(count - len(sites.held_out)) if sites.of_client is None else table


def _test_rows(sites: Sites) -> list[NDArray[np.int64]]:
    """Return the rows of the test set that belong to each site."""
    order = np.argsort(sites.of_test, kind="stable")
    _of_unknown_sites, *rows = np.split(order, np.searchsorted(sites.of_test[order], np.arange(len(sites.names))))
    return rows


def _measure_sites(
    sim: Simulation,
    problem: Supervised,
    client: NDArray[np.int64],
    rows: list[NDArray[np.int64]],
    detailed: NDArray[np.bool_],
) -> tuple[dict[str, NDArray[np.float64]], dict[str, list[list[float]]]]:
    """Return each metric at each site, and its jackknife values at the ``detailed`` sites.

    ``client`` and ``rows`` have the client and the test rows of each site.
    """
    sizes, groups = np.array(list(map(len, rows))), problem.tested.groups
    metrics = {name: np.full(len(rows), np.nan) for name in metric_columns(problem)}
    jackknifed: dict[str, list[list[float]]] = {name: [[] for _ in rows] for name in metrics}
    with sim.evaluation._seeded():
        for own, users, model in _site_models(sim, client):
            assert isinstance(own, Supervised)
            tested, evaluator = users[sizes[users] > 0], evaluator_of(own)
            if len(tested):
                for name, values in measure_rows(evaluator, model, [rows[each] for each in tested]).items():
                    metrics.setdefault(name, np.full(len(rows), np.nan))[tested] = values
            for site in users[detailed[users]]:
                units = rows[site] if groups is None else groups[rows[site]]
                parts = jackknife_parts(rows[site], units, JACKKNIFE_PARTS)
                for name, without in jackknife(evaluator, model, parts).items():
                    jackknifed.setdefault(name, [[] for _ in rows])[site] = without
    return metrics, jackknifed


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


class _Classes(NamedTuple):
    """The classes of a problem."""

    names: list[str]
    shares: NDArray[np.float64]
    """The share of each class in the test set."""
    positive: int | None

    @property
    def is_rare(self) -> NDArray[np.bool_]:
        return (self.shares > 0) & (self.shares < RARE / len(self.names))


def class_summary(sim: Simulation) -> dict[str, Any]:
    """Return the entries of the summary about classes, and announce classes that the final model never predicts."""
    problem = _assessed(sim)
    if problem is None or problem.targets != "classes":
        return {}
    evaluator, functions = evaluator_of(problem), [each.function for each in problem.measures().values()]
    classes = _classes_of(problem, evaluator.label_fit.positive)
    entries: dict[str, Any] = {}
    if problem.label_names and problem.sites:
        entries["class_names"] = list(map(str, problem.label_names))
    if classes.positive is not None and any(each in OF_POSITIVE_CLASS for each in functions):
        entries["positive_class"] = classes.names[classes.positive]
    model = _classifying_model(sim, problem, classes, functions)
    if model is None or evaluator.label_fit.of_loss:  # the model need not predict a class that its loss ignores
        return entries
    with sim.evaluation._seeded():
        probability, predicted, true = class_predictions(evaluator, model, classes.positive)
    if np.isnan(probability).any():
        return entries
    entries["calibration"] = _calibration(classes, probability, predicted, true)
    return entries | _announce_missed_classes(sim, problem, classes, predicted, true)


def _classes_of(problem: Supervised, positive: int | None) -> _Classes:
    names = list(map(str, problem.label_names or ()))
    names += map(str, range(len(names), problem.outputs))
    shares = np.bincount(problem.test_y.numpy(), minlength=len(names)) / len(problem.test_y)
    return _Classes(names, shares, positive)


def _classifying_model(sim: Simulation, problem: Supervised, classes: _Classes, functions: list[Any]) -> Tensor | None:
    """Return the model whose predictions the summary describes, if any. ``functions`` are those of the metrics."""
    # This costs one more evaluation, which fedsim's balanced sets of images do not need.
    is_wanted = classes.positive is not None or classes.is_rare.any() or problem.data_summary
    if not (is_wanted or brier_score in functions) or has_private_parameters(problem) or architectures_of(problem):
        return None
    model = _server_model(sim)
    has_class_scores = any(each in functions for each in _OF_CLASSES)  # other outputs may be no scores of classes
    return model if has_class_scores else None


def _calibration(
    classes: _Classes, probability: NDArray[Any], predicted: NDArray[np.int64], true: NDArray[np.int64]
) -> dict[str, Any]:
    """Return for ten bins of the probability the test rows, the sum of their probabilities, and the observed hits."""
    bins = np.searchsorted(np.linspace(0, 1, 11)[1:-1], probability)
    is_hit = true == (predicted if classes.positive is None else classes.positive)
    return {
        "rows": np.bincount(bins, minlength=10).tolist(),
        "predicted": np.bincount(bins, probability, minlength=10).tolist(),
        "observed": np.bincount(bins, is_hit, minlength=10).tolist(),
        "of": None if classes.positive is None else classes.names[classes.positive],
    }


def _announce_missed_classes(
    sim: Simulation, problem: Supervised, classes: _Classes, predicted: NDArray[np.int64], true: NDArray[np.int64]
) -> dict[str, Any]:
    """Announce the classes that the model never predicts, if that misleads, and return the entries about them."""
    missed, accuracy = np.setdiff1d(true, predicted), float((predicted == true).mean())
    counts = np.bincount(problem.train_y.numpy(), minlength=len(classes.names))  # a small test set has noisy shares
    is_imbalanced = (classes.is_rare[missed] & (IMBALANCE * counts[missed] <= counts.max())).any()
    # Early models often miss a class, which only misleads if their accuracy looks good.
    misleads = (is_imbalanced and accuracy >= 0.5) or sim.round >= SETTLED_ROUNDS
    if not (sim.version and len(missed) and misleads):
        return {}
    if not is_imbalanced:
        remedy = "train longer or tune local.lr"
    elif problem.class_weights:
        remedy = "train longer"
    else:
        remedy = "try problem.class_weights=balanced"
    names = [classes.names[each] for each in missed]
    majority, share = classes.names[classes.shares.argmax()], classes.shares.max()
    sim.announce(
        f"the model never predicts the class {listed(names)} on the test set: its accuracy is {accuracy:.3f}, and the "
        f"majority, {listed([majority])}, has a share of {share:.3f}; {remedy}, and judge by "
        "problem.metrics=balanced_accuracy",
        "a class that is never predicted",
    )
    return {"never_predicted": names, "majority_share": float(share)}
