"""Checks before the first run that a study's metric will be measured, and that a grid can be judged by it."""

from __future__ import annotations

import re
from collections.abc import Mapping

from fedsim.configuration.assemble import Assembly
from fedsim.core.checks import check_accuracy, suggest
from fedsim.core.errors import ConfigError
from fedsim.core.records.directions import direction, unknown_direction
from fedsim.problems.architectures import each_model
from fedsim.problems.base import Problem, details_of
from fedsim.report.computed.choice import validation_column
from fedsim.runs import main_metric
from fedsim.runs.provenance.traits import has_known_solution
from fedsim.simulation.program import ServerProgram
from fedsim.strategy import Strategy
from fedsim.studies.definition.study import Study

OF_CLIENTS = re.compile(r"(personal|(own_)?client)_.*")
"""Metrics on the held-out examples of clients."""

OF_THE_ENGINE = re.compile(r"(.*_)?(consensus|backdoor|epsilon)")


def check_metric(study: Study, assembly: Assembly, initial: Mapping[str, float], is_tuned: bool) -> None:
    """Check the metric and the targets of a study for one run.

    Args:
        study: the study.
        assembly: the parts of the run.
        initial: the metrics of its problem for the initial model.
        is_tuned: whether the run belongs to a grid.

    Raises:
        ConfigError: naming the metric or the target.
    """
    if isinstance(assembly.strategy, ServerProgram):  # its metrics are only known when it runs
        if is_tuned:
            raise ConfigError("grid: a Flower app has no validation data to choose by; write the values under vary")
        return
    metric = study.metric or main_metric(initial)
    if metric is None:
        if is_tuned:
            raise ConfigError("grid: the problem has no metric by which a value could be chosen")
        return
    measured = _measured_by_problem(metric, initial)
    if OF_CLIENTS.fullmatch(metric) and metric not in initial:
        _check_metric_of_clients(metric, assembly, initial, is_tuned)
    elif measured is not None or OF_THE_ENGINE.fullmatch(metric):
        if is_tuned:
            validation_column(measured or metric, initial, assembly.config, has_known_solution(assembly.problem))
    elif type(assembly.strategy).metrics is Strategy.metrics:
        raise ConfigError(f"metric={metric}: is not measured, {suggest(metric, initial)}")
    if measured is not None and measured.endswith("accuracy") and initial[measured] <= 1:  # else it is in per cent
        for level in study.targets:
            check_accuracy("target", level)


def check_directions(study: Study, stated: Mapping[str, str], initial: Mapping[str, float], is_tuned: bool) -> None:
    """Reject a metric of the ranking or the tuning that has no direction, given those that a problem states."""
    ranked, tuned = study.metric or main_metric(initial), study.tuning_metric
    if ranked is not None and study.better is None and direction(ranked, stated) is None:
        remedy = "add 'better: larger' or smaller to the study"
        raise ConfigError(f"metric={ranked}: {unknown_direction(ranked, remedy)}")
    if is_tuned and tuned is not None and direction(tuned, stated) is None:
        raise ConfigError(f"tuning.metric={tuned}: {unknown_direction(tuned)}")


def initial_module_metrics(problem: Problem) -> dict[str, float]:
    """Return the numbers of ``problem.evaluate_fn`` for the initial model, of the first architecture if it has many."""
    first, part = next(each_model(problem))
    return details_of(first).module_metrics(problem.initial()[part])


def _measured_by_problem(metric: str, initial: Mapping[str, float]) -> str | None:
    """Return the problem's metric behind a name. Strategies may evaluate further models, as in ``nodes_accuracy``."""
    if metric in initial:
        return metric
    return next((name for name in initial if metric.endswith(f"_{name}")), None)


def _check_metric_of_clients(metric: str, assembly: Assembly, initial: Mapping[str, float], is_tuned: bool) -> None:
    splits = assembly.problem.client_parts
    if not splits:
        raise ConfigError(f"metric={metric}: clients hold out no examples; add problem.client_test=0.2")
    if _measured_by_problem(metric, initial) is None and not metric.endswith(("_std", "_worst", "_backdoor")):
        raise ConfigError(f"metric={metric}: is not measured, {suggest(metric.partition('_')[2], initial)}")
    if not assembly.client_eval_every:
        raise ConfigError(f"metric={metric}: needs client_eval_every=1 or more")
    if is_tuned and "validation" not in splits:
        raise ConfigError(f"metric={metric}: test data must not decide; add problem.client_validation=0.1")
