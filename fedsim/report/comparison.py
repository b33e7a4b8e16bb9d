"""Computes the numbers of a report: metrics of groups of runs, and time, rounds and traffic until they reach a target.

The runs of a *group* differ only in their seed. There are three steps:

1. :func:`choose_target` returns the *target*, a level of a metric such as an accuracy of 0.8.
2. :func:`find_baselines` returns the *baseline* of each group, another group from which differences are computed.
3. :func:`compare` computes everything else: means over the seeds of each group, with 95 % t-intervals, and differences
   between each run and the baseline's run of the same seed.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from fedsim.core.checks import check_accuracy, check_choice, check_int, check_number, suggest
from fedsim.core.costs import BACKHAUL, limited_costs, optional_costs
from fedsim.core.directions import DIRECTIONS, assume_direction, direction
from fedsim.core.errors import ConfigError, FedsimError
from fedsim.core.explosion import explosion
from fedsim.core.log import METRIC_COLUMNS, PERSONAL
from fedsim.runs import Run, main_metric, print_warning
from fedsim.runs.grouping.folds import of_each_seed, run_key
from fedsim.runs.grouping.groups import Groups, Interval, distinctions, over_seeds, without_references
from fedsim.runs.grouping.labels import present_label, strategy_name
from fedsim.runs.grouping.origins import named_groups
from fedsim.runs.grouping.paired import Value, bound_of
from fedsim.runs.guarantee import Guarantee, guarantee_of
from fedsim.runs.loading import Warn
from fedsim.runs.meanings import CLIENTS_TEST, DIFFERENT, examples_of, has_private_layers, validation_twin
from fedsim.runs.parts import METHOD_PARTS
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Floats

# ---- targets -------------------------------------------------------------------------------------------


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

    @property
    def larger_is_better(self) -> bool:
        """Whether larger values are better."""
        return (self.better or assume_direction(self.metric, None, print_warning)) == "larger"

    @property
    def best_name(self) -> str:
        """Heading of the column with the best value, which names the ``selection_column``."""
        if self.selection_column == self.metric:
            return f"best {self.metric}"
        return f"{self.metric} at best {self.selection_column}"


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
        warn: receives a line if it is unknown which values are better.

    Raises:
        ConfigError: if the runs do not share the metric, or the level is impossible.
    """
    if better is not None:
        check_choice("better", better, DIRECTIONS)
    all_runs = [run for runs in groups.values() for run in runs]
    runs = [run for run in all_runs if run.evaluated] or all_runs
    in_all = set.intersection(*(set(_metrics_of(run)) for run in runs))
    common = [name for name in _metrics_of(runs[0]) if name in in_all]
    if metric is not None and metric not in common:
        # The baseline of an attack may have no attack at all, and then no target class with which to measure it.
        if metric != "backdoor" or not any(run.has_metric(metric) for run in runs):
            raise ConfigError(f"metric={metric}: not in the metrics of every run, {suggest(metric, common)}")
        warn("some runs have no column backdoor; the baseline attack=backdoor attack.share=0 has it")
    main = main_metric(common)
    metric = metric or _like_with_like(main, runs, warn)
    if metric is None and runs[0].evaluated:
        known = ", ".join(name for name in common if name not in METRIC_COLUMNS) or "there is none"
        raise ConfigError(f"report: the runs have no metric in common; name one with --metric ({known})")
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
    groups = without_references(groups)  # they need no time to reach a target
    setting, *other_settings = {run.setting("target") for run in runs if not is_reference(run)} or {None}
    setting_refers_to = "distance" if "distance" in common else main
    if all(run.setting("problem.monitor") == "personal" for run in runs):
        setting_refers_to = f"{PERSONAL}{main}"
    if setting is not None and not other_settings and metric.replace("val_", "", 1) == setting_refers_to:
        return Target(metric, column, check_number("target", setting), is_automatic=False, better=better)
    level = _highest_common_level(groups, column) if better == "larger" else None
    return Target(metric, column, level, is_automatic=level is not None, better=better)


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


def _stated_directions(run: Run) -> dict[str, str]:
    """Return the directions that the problem of a run has stated, by metric."""
    stated = run.summary.get("better")  # the file of another person may contain anything
    return {name: each for name, each in stated.items() if each in DIRECTIONS} if isinstance(stated, dict) else {}


def _direction_in(runs: Sequence[Run], metric: str, warn: Warn) -> str:
    """Return which values of a metric are better. What some runs state holds for the others, which may be older."""
    remedy = "add --better larger or --better smaller"
    stated = {direction(metric, _stated_directions(run)) for run in runs} - {direction(metric)}
    if len(stated) > 1:
        warn(f"metric {metric}: the runs disagree on whether larger or smaller values are better")
    elif stated:
        return str(stated.pop())
    return assume_direction(metric, None, warn, remedy)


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


def _metrics_of(run: Run) -> dict[str, Floats]:
    """Return the numeric columns of a run's history that have a value. One call of pandas for each would be slow."""
    numbers = run.history.select_dtypes("number")
    columns = zip(map(str, numbers.columns), numbers.to_numpy(dtype=np.float64).T, strict=True)
    return {name: values for name, values in columns if not np.isnan(values).all()}


def how_diverged(run: Run) -> str | None:
    """Return a text that says how the loss of a run has exploded; None if it has not."""
    last = run.summary.get("metrics")
    metrics = {}
    for name, values in _metrics_of(run).items():
        if name not in METRIC_COLUMNS:
            # In the table, NaN also stands for an evaluation without this metric. The summary tells the two apart.
            ends_non_finite = isinstance(last, dict) and last.get(name, 0) is None
            metrics[name] = [*values[~np.isnan(values)], *([math.nan] if ends_non_finite else [])]
    return explosion(metrics, run.outcomes, _stated_directions(run))


def first_reaching(run: Run, target: Target) -> int | None:
    """Return the first row of the run's history in which the target is reached; None if there is no such row."""
    if target.level is None:
        return None
    values: Floats = run.column(target.selection_column)
    # NumPy compares in the precision of the stored values, so an accuracy of 0.7 in single precision reaches 0.7.
    measured = np.flatnonzero(~np.isnan(values))
    is_good = (values >= target.level if target.larger_is_better else values <= target.level)[measured]
    so_far = np.concatenate([[0], np.cumsum(is_good)])
    starts = np.flatnonzero(so_far[target.in_a_row :] - so_far[: -target.in_a_row] == target.in_a_row)
    return int(measured[starts[0]]) if starts.size else None


def cost_to_target(run: Run, target: Target, column: str) -> Value | None:
    """Return a cost, such as ``time`` or ``bytes``, until a run reached the target; None without such a number.

    For a miss, it is the cost of the whole run, or the budget if the run has given up earlier, as by ``patience``.
    """
    # The time and traffic of a reference mean nothing.
    has_costs = not is_reference(run) and (column not in optional_costs() or run.has_metric(column))
    if target.level is None or not has_costs or not run.has_metric(target.selection_column):
        return None
    costs, row = run.column(column), first_reaching(run, target)
    if row is not None:
        return Value(float(costs[row]), step=float(costs[row] - costs[max(0, row - 1)]))
    limits = limited_costs()
    budget = next((run.setting(name) for name, cost in limits.items() if cost.column == column), None)
    gave_up = run.finished and run.summary.get("stopped") not in (*limits, "target")
    least = budget if gave_up and isinstance(budget, (int, float)) else 0
    return Value(max(float(costs[-1]), float(least)), missed=True)


def late_mean(run: Run, column: str) -> float:
    """Return the mean of a metric over the evaluations in the last fifth of a run's time."""
    is_measured = ~np.isnan(run.column(column))
    values, times = run.column(column)[is_measured], run.column("time")[is_measured]
    # An evaluation at exactly four fifths is left out, however the product is rounded.
    return float(values[times >= min(0.8 * times[-1] * (1 + 1e-9), times[-1])].mean())


# ---- numbers of a group --------------------------------------------------------------------------------


class Summary(NamedTuple):
    """Results of a group, or differences between two groups, as means over seeds."""

    final: Interval
    """The metric at the end of the run."""
    best: Interval
    """The metric at the evaluation with the best value of :attr:`Target.selection_column`."""
    time: Interval
    """Seconds until the target was first reached. A seed that has missed it counts with its budget; the mean is then a
    bound without an interval. ``n`` counts the seeds that have reached it, or the pairs in which one has."""
    rounds: Interval
    """Rounds until the target was first reached, in the same way."""
    bytes: Interval
    """Bytes sent in both directions until the target was first reached, in the same way."""


def summarise(runs: Sequence[Run], target: Target) -> Summary:
    """Return the means over the runs of a group."""
    costs = (mean_cost(runs, target, column) for column in _COST_COLUMNS)
    return Summary(*_means({key: _results(run, target) for key, run in by_seed(runs).items()}), *costs)


def difference(runs: Sequence[Run], baseline: Sequence[Run], target: Target) -> Summary:
    """Return the mean differences between a group and a baseline, over pairs of runs with the same seed."""
    baseline_runs = {run_key(run): run for run in baseline}
    differences = {}
    for key, run in by_seed(runs).items():
        if run_key(run) in baseline_runs:
            ours, theirs = _results(run, target), _results(baseline_runs[run_key(run)], target)
            differences[key] = {name: ours[name] - theirs[name] for name in ours.keys() & theirs.keys()}
    costs = (cost_difference(runs, baseline, target, column)[0] for column in _COST_COLUMNS)
    return Summary(*_means(differences), *costs)


_COST_COLUMNS = ("time", "round", "bytes")


def mean_cost(runs: Sequence[Run], target: Target, column: str) -> Interval:
    """Return the mean of :func:`cost_to_target`, as described for :attr:`Summary.time`."""
    costs = list(_costs(runs, target, column).values())
    mean, reached = over_seeds([each.value for each in costs]), sum(not each.missed for each in costs)
    return mean if reached == len(costs) else Interval(mean.mean, math.nan, reached)


def backhaul_of(comparison: Comparison, label: str, target: Target) -> dict[str, Interval]:
    """Return a group's bytes on the backhaul until the target and in whole runs; nothing if no run has edge servers."""
    if not any(BACKHAUL in run.totals for runs in comparison.groups.values() for run in runs):
        return {}
    runs = [run for run in comparison.groups[label] if BACKHAUL in run.totals]
    total = over_seeds([run.totals[BACKHAUL] for run in runs])
    return {BACKHAUL: mean_cost(runs, target, BACKHAUL), f"total_{BACKHAUL}": total}


def cost_difference(runs: Sequence[Run], baseline: Sequence[Run], target: Target, column: str) -> tuple[Interval, str]:
    """Return the mean difference in a cost over the common seeds, and its sign as a bound, such as ``>``."""
    ours, theirs = _costs(runs, target, column), _costs(baseline, target, column)
    seeds = [seed for seed in ours if seed in theirs and not (ours[seed].missed and theirs[seed].missed)]
    mean = over_seeds([ours[seed].value - theirs[seed].value for seed in seeds])
    bound = bound_of([ours[seed] for seed in seeds], [theirs[seed] for seed in seeds])
    return mean._replace(half=math.nan) if bound else mean, bound


def _costs(runs: Sequence[Run], target: Target, column: str) -> dict[str, Value]:
    return {seed: cost for seed, run in by_seed(runs).items() if (cost := cost_to_target(run, target, column))}


def by_seed(runs: Sequence[Run]) -> dict[str, Run]:
    """Return runs by their seed and fold. In a group that the user has put together, these may occur twice."""
    result: dict[str, Run] = {}
    for run in runs:
        key = run_key(run)
        while key in result:
            key += "'"
        result[key] = run
    return result


def _results(run: Run, target: Target) -> dict[str, float]:
    """Return the fields ``final`` and ``best`` of :class:`Summary` for one run; none without the metric."""
    if not (run.has_metric(target.metric) and run.has_metric(target.selection_column)):
        return {}
    values, selection = run.column(target.metric), run.column(target.selection_column)
    best_row = np.nanargmax(selection) if target.larger_is_better else np.nanargmin(selection)
    return {"final": float(values[-1]), "best": float(values[best_row])}


def _means(results: Mapping[str, Mapping[str, float]]) -> tuple[Interval, Interval]:
    """Return the means of :func:`_results`, by the keys of :func:`by_seed`, over the seeds that have them."""

    def mean(name: str) -> Interval:
        folds = of_each_seed({key: each[name] for key, each in results.items() if name in each}).values()
        return over_seeds([sum(each) / len(each) for each in folds])

    return mean("final"), mean("best")


class Totals(NamedTuple):
    """Totals of a group from the start to the end of its runs, as means over seeds."""

    time: Interval
    """Duration in seconds of virtual time, or of real time for deployments."""
    rounds: Interval
    server_steps: Interval
    """Number of models that the server has published."""
    updates: Interval
    """Number of updates that have arrived at the server, including unused ones."""
    bytes: Interval
    """Bytes sent in both directions."""
    outcomes: dict[str, float]
    """Mean number of tasks by outcome, such as ``applied`` or ``late``."""
    weighting: str
    """The strategy's setting ``weighting``: ``samples`` or ``uniform``; empty if there is no such setting."""


def totals(runs: Sequence[Run]) -> Totals:
    """Return the totals of a group."""

    def mean(*names: str) -> Interval:
        return over_seeds([float(sum(run.totals.get(name, math.nan) for name in names)) for run in runs])

    outcomes = dict.fromkeys(name for run in runs for name, count in run.outcomes.items() if count)
    return Totals(
        time=mean("time"),
        rounds=mean("round"),
        server_steps=mean("version"),
        updates=mean("updates"),
        bytes=mean("up_bytes", "down_bytes"),
        outcomes={name: over_seeds([run.outcomes.get(name, 0) for run in runs]).mean for name in outcomes},
        weighting=str(runs[0].setting("strategy.weighting") or ""),
    )


# ---- comparisons of groups -----------------------------------------------------------------------------

SIMILAR_WORK = 1.1
"""If groups differ by more than this factor in examples per update, there is a warning about unequal local work."""

PAID_WORK = ("time_limit", "joules")
"""The budgets from which every local step is paid, so that more work per update gives a group no advantage."""

METHOD_SETTINGS = (*METHOD_PARTS, "cohort")
"""Settings and parts that are chosen for each method. All others are conditions, such as the partition."""


def unequal_conditions(groups: Groups) -> list[str]:
    """Return warnings if groups differ in their problem, weighting, batch size or local work.

    Such a difference may be the true reason for a result that is attributed to the method. Local work only counts if
    it is free, as with a budget of rounds or bytes.
    """
    groups = without_references(groups)
    firsts = [runs[0] for runs in groups.values()]  # the runs of a group have the same settings
    lines = []
    problems = sorted({str(run.setting("problem._target_")).rpartition(".")[2] for run in firsts} - {"None"})
    if len(problems) > 1:
        lines.append(f"groups learn different problems ({', '.join(problems)}), so their metrics cannot be compared")
    weightings = {str(run.setting("strategy.weighting")) for run in firsts} - {"None"}
    if len(weightings) > 1 and not _is_swept(groups, "strategy.weighting") and not all(map(_has_equal_clients, firsts)):
        lines.append(
            "some methods weight clients by their data, others equally; for a fair comparison, add "
            "strategy.weighting=uniform"
        )
    unasked = {
        BACKHAUL in run.totals
        for run in firsts
        if run.setting("edges.by") in ("random", "label") and not run.setting("edges.count")
    }
    if len(unasked) > 1:
        lines.append("only the methods that need edge servers have any; set edges.count, so that all use the backhaul")
    rules = [run.setting("local") or {} for run in firsts]
    sizes = {str(rule["batch_size"] or "all examples") for rule in rules if "batch_size" in rule}
    if len(sizes) > 1 and not _is_swept(groups, "local.batch_size"):
        lines.append(f"groups differ in batch size ({', '.join(sorted(sizes))}); give all the same local.batch_size")
    # Methods are compared within the columns of a table.
    keys = ["data._target_", *(key for key in ("local.steps", "local.epochs") if _is_swept(groups, key))]
    keys = keys if len(set(map(strategy_name, firsts))) > 1 else keys[:1]  # one method is ranked by these settings
    columns: dict[str, dict[str, Sequence[Run]]] = defaultdict(dict)
    for label, runs in groups.items():
        columns[str([runs[0].setting(key) for key in keys])][label] = runs
    return lines + next(filter(None, map(_unequal_work, columns.values())), [])


def _unequal_work(groups: Groups) -> list[str]:
    """Return a warning if groups differ in local work that their budget does not charge for."""
    examples_per_update, lines = {}, []
    for label, runs in groups.items():
        samples, updates = (sum(run.totals.get(name, 0) for run in runs) for name in ("samples", "updates"))
        examples_per_update[label] = samples / updates if updates else 0.0
    known = [examples for examples in examples_per_update.values() if examples > 0]
    stops = {run.summary.get("stopped") for runs in groups.values() for run in runs}
    is_paid = bool(stops & set(PAID_WORK)) and stops <= {*PAID_WORK, "target", "patience"}
    if known and max(known) > SIMILAR_WORK * min(known) and not is_paid:
        if len(examples_per_update) > 10:
            extremes = (choose(examples_per_update.items(), key=lambda each: each[1]) for choose in (min, max))
            examples_per_update = dict(extremes)
        texts = "; ".join(f"{label}: {examples:.0f}" for label, examples in examples_per_update.items())
        lines.append(
            f"groups differ in local work (examples per update: {texts}); for a fair comparison, set time_limit"
        )
    return lines


def _is_swept(groups: Groups, key: str) -> bool:
    """Return whether the labels name a setting, and all strategies have the same values of it, as in an ablation."""
    tried = defaultdict(set)
    for run, *_ in groups.values():
        tried[strategy_name(run)].add(str(run.setting(key)))
    is_named = all(f"{key.removeprefix('strategy.')}=" in label for label in groups)
    return is_named and len(set(map(frozenset, tried.values()))) == 1


def _has_equal_clients(run: Run) -> bool:
    """Return whether all clients have equally many examples, so that both weightings are the same."""
    try:
        return bool(run.clients["samples"].nunique() == 1)
    except (FedsimError, LookupError):
        return False


def reversed_metrics(run: Run) -> list[str]:
    """Return the metrics whose direction a run has taken the wrong way round, as fedsim 0.1.0 did for ``top1_error``.

    Such a run has stopped at a target that it had not reached, or has stored its best clients as the worst.
    """
    ends = {str(name): float(run.column(name)[-1]) for name in run.history.columns if run.has_metric(name)}
    # Pairs of a metric and a bound that its last value must reach.
    bounds = [(name, ends[f"{name}_worst"]) for name in ends if f"{name}_worst" in ends]
    level, name = run.setting("target"), f"val_{main_metric(ends)}"
    if run.summary.get("stopped") == "target" and isinstance(level, (int, float)) and name in ends:
        bounds.append((name, level))
    signs = {"larger": 1, "smaller": -1, None: 0}
    return [
        name
        for name, bound in bounds
        if signs[direction(name, _stated_directions(run))] * (bound - ends[name]) > 0
        and not math.isclose(bound, ends[name], rel_tol=1e-6)
    ]


def find_baselines(groups: Groups, name: str, warn: Warn = print_warning) -> dict[str, str]:
    """Return the label of the baseline for each group that has one.

    Args:
        groups: runs by label.
        name: the label of a group, which becomes the baseline of all other groups; or the name of a strategy. In this
            case, the baseline of a group is the group with this strategy and otherwise the same settings. Without such
            a group, settings that are tuned for each method may differ. If the strategy has only one group, that is
            the baseline of all.
        warn: receives one line for each group that cannot be compared.

    Raises:
        ConfigError: if no group has this name, or a group would have several baselines.
    """
    matches = _matching_baselines(groups, name, warn)
    others = [label for label in groups if matches.get(label) != label]  # groups that are no baseline
    baseline_of = {label: matches[label] for label in others if label in matches}
    for label in others:
        if label not in baseline_of:
            warn(f"group {label}: no group of {name} has the same other settings, so it has no baseline")
    for label, baseline in baseline_of.items():
        if not {run.seed for run in groups[label]} & {run.seed for run in groups[baseline]}:
            warn(f"group {label}: has no seed in common with {baseline}, so there are no differences")
    if not others:
        warn(f"baseline={name}: there is no other group to compare with it")
    return baseline_of


def _matching_baselines(groups: Groups, name: str, warn: Warn) -> dict[str, str]:
    """Return the label of the baseline for each group that has one. A group that is a baseline has its own label.

    Arguments and errors are those of :func:`find_baselines`.
    """
    if (whole := present_label(groups, name)) in groups:
        return dict.fromkeys(groups, whole)
    settings = distinctions(groups)  # for each group the settings in which the groups differ
    baselines = [label for label in groups if settings[label].get("strategy") == name.lower()]
    if not baselines:
        strategies = [values["strategy"] for values in settings.values() if "strategy" in values]
        known = dict.fromkeys([*groups, *strategies])
        raise ConfigError(f"baseline={name}: no such group, {suggest(name, known)}")
    # A reference has its own budget, which is no other condition.
    matches = {label: baselines[0] for label in groups if len(baselines) == 1 and is_reference(groups[label][0])}
    for ignored in (("strategy",), METHOD_SETTINGS):
        conditions = {
            label: frozenset(item for item in values.items() if item[0].partition(".")[0] not in ignored)
            for label, values in settings.items()
        }
        baselines_with = defaultdict(list)
        for baseline in baselines:
            baselines_with[conditions[baseline]].append(baseline)
        for label in groups:
            fitting = baselines_with[conditions[label]]
            if len(fitting) > 1 and ignored == ("strategy",):
                raise ConfigError(f"baseline={name}: fits several groups ({'; '.join(fitting)}), give the label of one")
            if len(fitting) == 1:
                matches.setdefault(label, fitting[0])
    if len(baselines) == 1 and (unlike := [label for label in groups if label not in matches]):
        warn(f"{named_groups(unlike)}: paired with {baselines[0]}, although more than the method differs")
        return dict.fromkeys(groups, baselines[0])
    return matches


@dataclass(frozen=True, repr=False)
class Comparison:
    """All numbers of a report."""

    groups: Groups
    targets: Sequence[Target]
    """One or several levels of the same metric."""
    summaries: Sequence[Mapping[str, Summary]]
    """For each target, the summary of each group."""
    baselines: Mapping[str, str]
    """The label of the baseline for each group that has one."""
    differences: Sequence[Mapping[str, Summary]]
    """For each target, the difference of each group from its baseline, if it has one."""
    totals: Mapping[str, Totals]
    worst: Mapping[str, Interval]
    """The final metric, averaged over the worst tenth of the clients, for groups with this metric."""
    diverged: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """For groups with runs whose loss has exploded: the result of :func:`how_diverged` by seed."""
    guarantees: Mapping[str, Guarantee] = field(default_factory=dict)
    """For groups with privacy: the guarantee of the run with the largest epsilon."""

    @property
    def target(self) -> Target:
        """The first target."""
        return self.targets[0]

    @property
    def time_unit(self) -> str:
        """The unit of times: ``virtual s`` for simulations, ``wall s`` for deployments, and ``s`` for both together."""
        clocks = {run.clock for runs in self.groups.values() for run in runs}
        return f"{clocks.pop()} s" if len(clocks) == 1 else "s"

    def __repr__(self) -> str:
        finals = (f"{label!r}: {each.final.mean:.4g}" for label, each in self.summaries[0].items())
        return f"Comparison(final {self.target.metric}: {{{', '.join(finals)}}})"


def compare(groups: Groups, targets: Sequence[Target], baselines: Mapping[str, str]) -> Comparison:
    """Compute all numbers of a report.

    Args:
        groups: runs by label.
        targets: one or several levels of the same metric.
        baselines: the result of :func:`find_baselines`.
    """
    worst = {label: _worst_tenth(runs, targets[0]) for label, runs in without_references(groups).items()}
    diverged = {
        label: {run_key(run): how for run in runs if (how := how_diverged(run))} for label, runs in groups.items()
    }
    return Comparison(
        groups,
        targets,
        summaries=[{label: summarise(runs, target) for label, runs in groups.items()} for target in targets],
        baselines=baselines,
        differences=[
            {label: difference(groups[label], groups[baseline], target) for label, baseline in baselines.items()}
            for target in targets
        ],
        totals={label: totals(runs) for label, runs in groups.items()},
        worst={label: interval for label, interval in worst.items() if interval.n},
        diverged={label: seeds for label, seeds in diverged.items() if seeds},
        guarantees={label: weakest for label, runs in groups.items() if (weakest := _weakest_guarantee(runs))},
    )


def _weakest_guarantee(runs: Sequence[Run]) -> Guarantee | None:
    """Return the guarantee with the largest epsilon, or one whose epsilon does not hold; None without privacy."""
    guarantees = [each for run in runs if (each := guarantee_of(run.config, run.summary))]
    return max(guarantees, key=lambda each: (each.neighbours is None, each.epsilon), default=None)


def _worst_tenth(runs: Sequence[Run], target: Target) -> Interval:
    """Return the final metric, averaged over the worst tenth of the clients; over 0 seeds if no run has this metric."""
    name, sign = f"{target.metric}_worst", 1 if target.larger_is_better else -1
    ends = [(run.column(name)[-1], run.column(target.metric)[-1]) for run in runs if run.has_metric(name)]
    # A run that has assumed the other direction has stored the best tenth.
    if any(sign * (worst - mean) > 0 and not math.isclose(worst, mean, rel_tol=1e-6) for worst, mean in ends):
        return over_seeds([])
    return over_seeds([float(worst) for worst, _ in ends])
