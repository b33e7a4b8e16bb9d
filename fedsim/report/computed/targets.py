"""Chooses the target of a report, and finds when and at what cost a run reaches it."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_accuracy, check_choice, check_int, check_number, suggest
from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import limited_costs
from fedsim.core.records.directions import DIRECTIONS, direction, unknown_direction
from fedsim.core.records.log import METRIC_COLUMNS, PERSONAL
from fedsim.report.computed.run_metrics import how_diverged, metrics_of
from fedsim.runs import Run, main_metric, print_warning
from fedsim.runs.grouping.cases import LATE_SHARE
from fedsim.runs.grouping.groups import Groups, without_references
from fedsim.runs.grouping.paired import Value
from fedsim.runs.loading import Warn
from fedsim.runs.meanings import CLIENTS_TEST, DIFFERENT, examples_of, has_private_layers, label_or_key, validation_twin
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Floats

_STATE_DIRECTION = "add --better larger or --better smaller to fedsim report, or the key better to a study"


@dataclass(frozen=True)
class Target:
    """The metric of a report, and the level that runs should reach."""

    metric: str
    selection_column: str
    """The column by which the best model is selected, and which must reach the level: ``val_METRIC``, the metric on
    validation data, or ``metric`` itself if the runs have no such column."""
    level: float | None
    """The level; None if the report has only a metric."""
    is_automatic: bool
    """Whether the level was computed from the results, and not set by the user."""
    better: str | None = None
    """Which values of the metric are better, ``"larger"`` or ``"smaller"``; None to decide by its name."""
    in_a_row: int = 1
    """The level is reached at the first of so many evaluations in a row that are at least as good."""
    labels: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)
    """The user's texts for metrics and settings, by key."""
    late_share: float = LATE_SHARE
    """The last part of the budget over which ``late`` averages the metric."""

    @property
    def name(self) -> str:
        """The user's text for the metric, or else its key."""
        return label_or_key(self.metric, self.labels)

    @property
    def selection_name(self) -> str:
        """The same for the ``selection_column``."""
        return label_or_key(self.selection_column, self.labels)

    @property
    def larger_is_better(self) -> bool:
        """Whether larger values are better. If this is unknown, reading it raises a :class:`ConfigError`."""
        better = self.better or direction(self.metric)
        if better is None:
            raise ConfigError(f"metric={self.metric}: {unknown_direction(self.metric, _STATE_DIRECTION)}")
        return better == "larger"

    @property
    def best_name(self) -> str:
        """Heading of the column with the best value, which names the ``selection_column``."""
        if self.selection_column == self.metric:
            return f"best {self.name}"
        return f"{self.name} at best {self.selection_name}"


def choose_target(
    groups: Groups,
    *,
    metric: str | None = None,
    level: float | None = None,
    better: str | None = None,
    warn: Warn = print_warning,
) -> Target:
    """Return the metric to compare and the level to reach.

    Args:
        groups: runs by label.
        metric: name of a column; default: the main metric (:func:`~fedsim.runs.main_metric`) among those that all runs
            have, or ``round`` if there are no metrics.
        level: default: the setting ``target`` if it is the same in all runs. Otherwise, if larger values of the metric
            are better, the largest multiple of 0.05 that every group reaches; for ``round``, the number of rounds that
            all runs have finished.
        better: ``larger`` or ``smaller``, the better values of the metric; default: as the runs state, or else as the
            name of the metric tells.
        warn: receives lines about the metric.

    Raises:
        ConfigError: if the runs do not share the metric or its direction, or the level is impossible.
    """
    if better is not None:
        check_choice("better", better, DIRECTIONS)
    all_runs = [run for runs in groups.values() for run in runs]
    runs = [run for run in all_runs if run.evaluated] or all_runs
    common = _common_metrics(runs)
    if metric is not None:
        _check_metric(metric, runs, common, warn)
    metric = metric or _default_metric(runs, common, warn)
    if metric is None or metric == "round":
        if better == "smaller":
            raise ConfigError("better=smaller: the report compares rounds, not a metric; leave it out")
        return _choose_rounds(groups, runs, level)
    for line in _unlike_examples(metric, runs):
        warn(line)
    column = validation_twin(metric, common) or metric
    better = better or _direction_in(runs, metric, warn)
    if level is not None:
        return Target(metric, column, check_level(groups, metric, level), is_automatic=False, better=better)
    level = _stated_level(runs, metric, common)
    if level is not None:
        return Target(metric, column, level, is_automatic=False, better=better)
    if better == "larger":
        level = _highest_common_level(without_references(groups), column)  # references need no time to reach it
    return Target(metric, column, level, is_automatic=level is not None, better=better)


def _common_metrics(runs: Sequence[Run]) -> list[str]:
    in_all = set.intersection(*(set(metrics_of(run)) for run in runs))
    return [name for name in metrics_of(runs[0]) if name in in_all]


def _check_metric(metric: str, runs: Sequence[Run], common: Sequence[str], warn: Warn) -> None:
    if metric in common:
        return
    # The baseline of an attack may have no attack at all, and then no target class with which to measure it.
    if metric != "backdoor" or not any(run.has_metric(metric) for run in runs):
        raise ConfigError(f"metric={metric}: not in the metrics of every run, {suggest(metric, common)}")
    warn("some runs have no column backdoor; the baseline attack=backdoor attack.share=0 has it")


def _default_metric(runs: Sequence[Run], common: Sequence[str], warn: Warn) -> str | None:
    """Return the metric to compare if the user names none; None if the runs have no evaluations."""
    metric = _like_with_like(main_metric(common), runs, warn)
    if metric is None and runs[0].evaluated:
        known = ", ".join(name for name in common if name not in METRIC_COLUMNS) or "there is none"
        raise ConfigError(f"report: the runs have no metric in common; name one with --metric ({known})")
    return metric


def _stated_level(runs: Sequence[Run], metric: str, common: Sequence[str]) -> float | None:
    """Return the setting ``target``, if it is the same in all runs and refers to this metric."""
    setting, *other_settings = {run.setting("target") for run in runs if not is_reference(run)} or {None}
    main = main_metric(common)
    refers_to = "distance" if "distance" in common else main
    if all(run.setting("problem.monitor") == "personal" for run in runs):
        refers_to = f"{PERSONAL}{main}"
    if setting is None or other_settings or metric.replace("val_", "", 1) != refers_to:
        return None
    return check_number("target", setting)


def _like_with_like(main: str | None, runs: Sequence[Run], warn: Warn) -> str | None:
    """Return the personal measure if the runs follow it, or measure their main metric on different examples."""
    personal = f"{PERSONAL}{main}"
    # With only the last value, every run would seem to reach a target at its end.
    if main is None or not all(run.has_metric(personal) and not np.isnan(run.column(personal)[0]) for run in runs):
        return main
    if examples_of(main, runs) == DIFFERENT:
        warn(f"{personal} is compared, because {main} is measured on the clients' test examples with private layers, "
             f"and otherwise on the test set; to tune on it, too, give a study 'metric: {personal}'")  # fmt: skip
        return personal
    return personal if all(run.setting("problem.monitor") == "personal" for run in runs) else main


def _unlike_examples(metric: str, runs: Sequence[Run]) -> list[str]:
    """Return a line if runs with and without private layers have measured a column on other examples."""
    if examples_of(metric, runs) == DIFFERENT:
        return [
            f"{metric} cannot be compared: it is measured on the clients' own examples with private layers, and "
            f"otherwise on the server's; compare {PERSONAL}{metric}, after running all groups with problem.client_test "
            "and client_eval_every=1"
        ]
    set_aside = {
        0 if has_private_layers(run) and not run.setting("problem.client_validation") else share
        for run in runs
        if isinstance(share := run.setting("problem.validation"), (int, float))
    }
    if len(set_aside) > 1 and 0 in set_aside and examples_of(metric, runs) == CLIENTS_TEST:
        return [
            f"{metric}: the clients' test examples differ, because only some groups set a validation set aside; give "
            "all the same problem.validation, and problem.client_validation=0.1"
        ]
    return []


def _direction_in(runs: Sequence[Run], metric: str, warn: Warn) -> str | None:
    """Return which values of a metric are better; None if unknown. What some runs state holds for the others."""
    by_name = direction(metric)
    stated = {direction(metric, run._stated_directions) for run in runs} - {by_name}
    if len(stated) > 1:
        raise ConfigError(f"metric={metric}: the runs disagree on which values are better; {_STATE_DIRECTION}")
    if stated or by_name:
        return next(iter(stated), by_name)
    of_releases = {run._direction_of_its_release(metric) for run in runs}
    if None in of_releases:
        return None
    stored = of_releases.pop()
    warn(f"metric {metric}: the release of these runs took {stored} values for the better ones; {_STATE_DIRECTION}")
    return stored


def _choose_rounds(groups: Groups, runs: Sequence[Run], level: float | None) -> Target:
    """Return a number of rounds as the target; see :func:`choose_target`."""
    if any(len(run.history) == 1 for run in runs):  # with eval_every=0 there is only a row for the end of the run
        if level is not None:
            raise ConfigError(f"target={level}: the runs have no evaluations (eval_every=0)")
        return Target("round", "round", None, is_automatic=False)
    if level is not None:
        return Target("round", "round", check_level(groups, "round", level), is_automatic=False)
    rounds = min(float(run.column("round")[-1]) for run in runs)
    return Target("round", "round", rounds or None, is_automatic=rounds > 0)


def check_level(groups: Groups, metric: str, level: float) -> float:
    """Check that the metric can have the value ``level``, and return it.

    Rounds must be whole numbers. Accuracies must be at most 1, unless the runs have accuracies in per cent.

    Raises:
        ConfigError: if the metric cannot have this value; the message names ``target``.
    """
    if metric == "round":
        return check_int("target", level, minimum=1)
    runs = [run for runs in groups.values() for run in runs]
    if metric.endswith("accuracy") and all(np.nanmax(run.column(metric), initial=0) <= 1 for run in runs):
        return check_accuracy("target", level)
    return check_number("target", level)


def _highest_common_level(groups: Groups, column: str) -> float | None:
    """Return the largest multiple of 0.05 that every group reaches, and that no initial model reaches.

    Runs that have diverged are ignored, and so are groups that have only such runs. The result is None if there is no
    such level.
    """
    with_metric = [[run for run in runs if run.has_metric(column)] for runs in groups.values()]
    initial_values = [_initial_value(run, column) for runs in with_metric for run in runs]
    highest_initial = max(filter(math.isfinite, initial_values), default=-math.inf)
    converged = [[run for run in runs if not _has_diverged(run, column)] for runs in with_metric]
    best_of_groups = [max(float(np.nanmax(run.column(column))) for run in runs) for runs in converged if runs]
    reached_by_all = min(best_of_groups, default=-math.inf)
    levels = (number / 20 for number in range(20, 0, -1))  # number * 0.05 would not always be the nearest double
    return next((level for level in levels if reached_by_all >= level > highest_initial), None)


def _initial_value(run: Run, column: str) -> float:
    """Return the metric of the initial model; NaN if the first evaluation was made after the first update."""
    return float(run.column(column)[0]) if run.column("up_bytes")[0] == 0 else math.nan


def _has_diverged(run: Run, column: str) -> bool:
    """Return whether a run has ended with non-finite values, a lower metric than at first, or an exploded loss."""
    # A model with NaN parameters may have a finite accuracy, so the losses must be finite, too.
    ends = [float(run.column(name)[-1]) for name in (column, "loss", "val_loss") if run.has_metric(name)]
    return not np.isfinite(ends).all() or ends[0] < _initial_value(run, column) or how_diverged(run) is not None


def first_reaching(run: Run, target: Target, skipped: NDArray[np.bool_] | bool = False) -> int | None:
    """Return the first row of the run's history in which the target is reached; None if there is no such row.

    ``skipped`` marks the rows that do not count.
    """
    if target.level is None:
        return None
    values: Floats = run.column(target.selection_column)
    # NumPy compares in the precision of the stored values, so an accuracy of 0.7 in single precision reaches 0.7.
    measured = np.flatnonzero(~(np.isnan(values) | skipped))
    is_good = (values >= target.level if target.larger_is_better else values <= target.level)[measured]
    so_far = np.concatenate([[0], np.cumsum(is_good)])
    starts = np.flatnonzero(so_far[target.in_a_row :] - so_far[: -target.in_a_row] == target.in_a_row)
    return int(measured[starts[0]]) if starts.size else None


def cost_at_target(run: Run, target: Target, column: str) -> Value | None:
    """Return a cost until a run reached the target; None if it has missed it.

    Rounds are counted at their ends, so that every method has one attempt in each. If a run has stopped within a round,
    its last model stands for the end of that round.
    """
    costs, skipped = run.column(column), np.zeros(len(run.history), dtype=np.bool_)
    if column == "round":
        costs, skipped = costs + run.within_rounds, np.append(run.within_rounds[:-1], False)
    row = first_reaching(run, target, skipped)
    if row is None:
        return None
    earlier = costs[:row][~skipped[:row]]
    return Value(float(costs[row]), step=float(costs[row] - earlier[-1]) if row else 0.0)


def cost_to_target(run: Run, target: Target, column: str) -> Value | None:
    """Return a cost, such as ``time`` or ``bytes``, until a run reached the target; None without such a number.

    For a miss, it is the cost of the whole run, or the budget if the run has given up earlier, as by ``patience``.
    """
    # The time and traffic of a reference mean nothing.
    has_costs = not is_reference(run) and run.has_cost(column)
    if target.level is None or not has_costs or not run.has_metric(target.selection_column):
        return None
    if (reached := cost_at_target(run, target, column)) is not None:
        return reached
    limits = limited_costs()
    budget = next((run.setting(name) for name, cost in limits.items() if cost.column == column), None)
    gave_up = run.finished and run.summary.get("stopped") not in (*limits, "target")
    least = budget if gave_up and isinstance(budget, (int, float)) else 0
    return Value(max(float(run.column(column)[-1]), float(least)), missed=True)
