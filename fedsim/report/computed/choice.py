"""Scores and ranks several tried settings on validation data, for studies and for ``fedsim report --best``.

A *candidate* is one combination of the tried values, with a run for each seed. Its *score* is the mean over these runs
of a number that a :class:`Criterion` computes from one column. No column with test data is read.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.core.records.directions import TRAIN_SET
from fedsim.core.records.explosion import explosion
from fedsim.core.records.log import METRIC_COLUMNS
from fedsim.report.computed.late import late_mean, share_text
from fedsim.report.computed.measures import COSTS, WORDS, cost_of_budget, spans_decades
from fedsim.report.computed.run_metrics import mean_or_nan
from fedsim.report.computed.targets import Target, choose_target, cost_at_target
from fedsim.runs import Run
from fedsim.runs.grouping.cases import LATE_SHARE
from fedsim.runs.grouping.paired import Value
from fedsim.runs.loading import Warn
from fedsim.runs.meanings import validation_twin
from fedsim.runs.reference import is_reference
from fedsim.runs.results import Floats

CRITERIA = ("final", "late", "best", "mean", "time", "speed")
"""What a run is judged by: the last value, the mean of those in the last part of its budget, the best one, the mean
over virtual time, the time to the target, or its speed.

By ``speed``, the candidates that reach the target with all seeds come first, and the mean of the curve along the ranked
cost decides. The first crossing of one curve would be noisier. However, the mean of a metric that falls by orders of
magnitude only reflects its start, so for such a metric the cost to the target decides."""

NEED_TARGET = ("time", "speed")

NO_VALUES = "unchanged settings"
"""The text for the combination of an empty grid."""


def validation_column(
    metric: str, columns: Collection[str], config: Mapping[str, Any], known_solution: bool = False
) -> str:
    """Return the column by which a choice for ``metric`` is made, such as ``val_accuracy`` or ``nodes_val_loss``.

    Problems with a known solution hold no examples out, so their metric itself is the result. So is a metric on the
    training set.

    Args:
        metric: name of the metric.
        columns: names of the metrics of a run.
        config: settings of this run.
        known_solution: True if its problem has one, regardless of the class in ``config`` is.

    Raises:
        ConfigError: if the metric is only measured on test data.
    """
    if twin := validation_twin(metric, columns):
        return twin
    words = metric.split("_")
    is_convex = str((config.get("problem") or {}).get("_target_")).startswith("fedsim.problems.convex")
    has_no_test_data = "val" in words or TRAIN_SET in metric
    if metric in columns and (has_no_test_data or words[-1] == "distance" or is_convex or known_solution):
        return metric
    others = [name.removeprefix("val_") for name in columns if name.startswith("val_")]
    if words[0] == "personal":
        remedy = "add problem.client_validation=0.1"
    elif others:
        remedy = f"take the metric {' or '.join(others)}"
    elif (config.get("problem") or {}).get("private", "none") != "none":  # the server has no complete model
        remedy = f"take the metric personal_{metric}, and add problem.client_validation=0.1"
    else:
        remedy = "hold some out, as by problem.validation=0.1"
    raise ConfigError(f"metric={metric}: is not measured on validation data, and test data must not decide; {remedy}")


class Rank(NamedTuple):
    """Sorts candidates, the best first. The values break ties, so that the order of the candidates does not matter."""

    has_diverged: bool
    has_missed: bool
    loss: float
    final_loss: float
    values: list[tuple[str, int, Any]]

    def ties_with(self, other: Rank) -> bool:
        """Return whether two candidates have an equal score and an equal final value, and neither has diverged."""
        are_equal = (self.has_missed, self.loss, self.final_loss) == (other.has_missed, other.loss, other.final_loss)
        return are_equal and not (self.has_diverged or other.has_diverged)


@dataclass(frozen=True)
class Criterion:
    """The number by which runs are ranked.

    Attributes:
        column: the result of :func:`validation_column`.
        larger_is_better: which values of the column are better.
        by: one of ``CRITERIA``.
        level: the target, for ``time`` and ``speed``.
        in_a_row: the number of evaluations in a row that must reach it.
        cost: the key in ``COSTS`` along which ``speed`` measures.
        horizon: for ``speed``, the cost of the longest run that is compared. A shorter run keeps its last value.
        late_share: for ``late``, the last part of the budget over which it averages.
    """

    column: str
    larger_is_better: bool
    by: str = "final"
    level: float | None = None
    in_a_row: int = 1
    cost: str = "time"
    horizon: float = 0.0
    late_share: float = LATE_SHARE

    def __str__(self) -> str:
        if self.by == "time":
            return f"seconds to {self.column} {self.level:g}"
        if self._scores_cost:
            return f"speed ({WORDS[self.cost].word} to {self.column} {self.level:g})"
        if self.by == "speed":
            return f"speed (mean {self.column} over {WORDS[self.cost].word})"
        if self.by == "late" and self.late_share != LATE_SHARE:
            return f"late {self.column} (last {share_text(self.late_share)})"
        return f"{self.by} {self.column}"

    @property
    def _scores_cost(self) -> bool:
        return self.by == "time" or (self.by == "speed" and spans_decades(self.column))

    def score(self, run: Run) -> float:
        """Return the number of a run: NaN if it has no values, and an infinite cost if it has missed the target."""
        if not run.has_metric(self.column):
            return math.nan
        is_measured = ~np.isnan(run.column(self.column))
        if self.by == "speed" and self.cost == "rounds":
            is_measured &= ~run.within_rounds
        values, times = run.column(self.column)[is_measured], run.column("time")[is_measured]
        if self._scores_cost:
            reached = self._cost_at_target(run)
            return math.inf if reached is None else reached.value
        if self.by == "speed":
            costs = self._costs(run)[is_measured]
            spans = np.diff(costs, append=max(self.horizon, costs[-1]))
            if spans.any():
                return float(np.average(values[spans > 0], weights=spans[spans > 0]))
        if self.by == "late":
            return late_mean(run, self.column, self.late_share)
        if self.by == "best":
            return float(values.max() if self.larger_is_better else values.min())
        if self.by == "mean" and times[-1] > times[0]:  # a value holds until the next evaluation
            return float(np.average(values[:-1], weights=np.diff(times)))
        return float(run.column(self.column)[-1])

    def _costs(self, run: Run) -> Floats:
        return run.column(COSTS[self.cost].column)

    def _cost_at_target(self, run: Run) -> Value | None:
        better = "larger" if self.larger_is_better else "smaller"
        target = Target(self.column, self.column, self.level, False, better, self.in_a_row)
        return cost_at_target(run, target, COSTS[self.cost].column)

    def has_missed(self, run: Run) -> bool:
        """Return whether ``speed`` puts a run behind those that reach the target."""
        return self.by == "speed" and (not run.has_metric(self.column) or self._cost_at_target(run) is None)

    def loss(self, runs: Sequence[Run]) -> float:
        """Return the mean score of runs, with a sign such that smaller is better; infinity if it is not finite."""
        mean = mean_or_nan(map(self.score, runs))
        sign = -1 if self.larger_is_better and not self._scores_cost else 1
        return sign * mean if math.isfinite(mean) else math.inf

    def for_candidates(self, candidates: Iterable[Candidate]) -> Criterion:
        """Return the criterion for one method. Of a reference line, only the final value is shown, and counts."""
        return self.for_runs([run for each in candidates for run in each.runs])

    def for_runs(self, runs: Sequence[Run]) -> Criterion:
        """Return :meth:`for_candidates`, given all their runs."""
        if any(map(is_reference, runs)):
            return replace(self, by="final")
        if self.by == "speed":
            return replace(self, horizon=max((float(self._costs(run)[-1]) for run in runs), default=0.0))
        return self

    def rank(self, candidate: Candidate) -> Rank:
        """Return the key by which candidates are sorted."""
        runs = candidate.runs
        pairs = sorted(candidate.values.items())
        values = [(key, 0, value) if is_number(value) else (key, 1, str(value)) for key, value in pairs]
        has_diverged, has_missed = any(map(self.has_diverged, runs)), any(map(self.has_missed, runs))
        return Rank(has_diverged, has_missed, self.loss(runs), replace(self, by="final").loss(runs), values)

    def has_diverged(self, run: Run) -> bool:
        """Return whether a run has diverged according to its validation data."""
        names = [str(name) for name in run.history.columns if name not in METRIC_COLUMNS and run.has_metric(str(name))]
        usable = [
            name for name in names if "val" in name.split("_") and {"client", "personal"}.isdisjoint(name.split("_"))
        ]
        # `explosion` skips columns with "val" in their names. Other than the last one, NaNs are missing evaluations.
        metrics = {
            name.replace("val_", ""): [*run.history[name][:-1].dropna(), run.column(name)[-1]]
            for name in usable or [name for name in names if name == self.column]
        }
        last = replace(self, by="final").score(run)
        return not math.isfinite(last) or explosion(metrics, run.outcomes, {}) is not None


def criterion_for(
    runs: Sequence[Run],
    by: str | None,
    metric: str | None,
    better: str | None,
    level: float | None,
    warn: Warn,
    in_a_row: int = 1,
    rank_by: str = "",
    late_share: float = LATE_SHARE,
) -> Criterion:
    """Return the criterion for complete runs. ``metric`` and ``better`` have the defaults of a report.

    Without ``by``, it is ``speed`` if there is a target, which the runs may state themselves, and otherwise ``final``.

    Raises:
        ConfigError: if the runs have no validation data for the metric, or ``time`` or ``speed`` has no target.
    """
    if by is not None:
        check_choice("by", by, CRITERIA)
    target = choose_target({"": runs}, metric=metric, level=level, better=better, warn=warn)
    if by in (None, "speed") and not target.is_automatic:
        level = target.level
    if by is None:
        by = "final" if level is None else "speed"
    if by in NEED_TARGET and level is None:
        raise ConfigError(f"by={by}: needs a target, such as 0.7")
    columns = {str(name): None for run in runs for name in run.history.columns}
    column = validation_column(target.metric, columns, runs[0].config, runs[0].manifest.get("known_solution") is True)
    criterion = Criterion(column, target.larger_is_better, by, level, in_a_row, late_share=late_share)
    if by != "speed":
        return criterion
    ranked = [run for run in runs if not is_reference(run)]
    cost = rank_by if rank_by in COSTS else cost_of_budget(ranked)
    if not all(run.has_cost(COSTS[cost].column) for run in ranked):
        return replace(criterion, by="late")  # which then ranks the methods, too
    return replace(criterion, cost=cost)


class Candidate(NamedTuple):
    """One combination of tried values by key, and its complete runs. ``failed`` counts its other runs."""

    values: Mapping[str, Any]
    runs: Sequence[Run]
    failed: int = 0


@dataclass(frozen=True)
class Choice:
    """The candidates of one method, and the best of them."""

    candidates: Sequence[Candidate]
    criterion: Criterion
    best: Candidate | None
    """None if every candidate has a run that has failed."""
    edge_warnings: Sequence[str] = ()
    """The warnings that a best value is the smallest or the largest of those tried."""
    added: Sequence[Mapping[str, Any]] = ()
    """The values of the candidates that ``tuning.extend`` has added."""
    pruned: Sequence[Mapping[str, Any]] = ()
    """The values of the candidates that ``tuning.prune`` has stopped. These have no complete runs."""
    at_pause: Mapping[str, Sequence[Run]] = field(default_factory=dict)
    """The runs of each candidate as they were when ``tuning.prune`` compared them, by the text of its values."""
    method: str = ""
    """In a study, the label of the method. ``case`` and ``fold`` say where it was tuned."""
    case: str = ""
    fold: int | None = None

    def rows(self) -> list[tuple[str, float, str]]:
        """Return for each candidate its values as a text, its score, and a remark such as ``chosen``."""
        rows = []
        for each in self.candidates:
            latest = each.runs or self.at_pause.get(values_text(each.values), ())
            remarks = {
                "chosen": each is self.best,
                "added": each.values in self.added,
                "stopped early (pruned)": each.values in self.pruned,
                "diverged": any(map(self.criterion.has_diverged, latest)),
                "misses the target": any(map(self.criterion.has_missed, each.runs)),
                "failed": each.failed,
            }
            score = mean_or_nan(map(self.criterion.score, each.runs))
            rows.append((values_text(each.values), score, ", ".join(name for name in remarks if remarks[name])))
        return rows


def edges(best: Mapping[str, Any], grids: Sequence[Sequence[Mapping[str, Any]]]) -> dict[str, str]:
    """Return the side of each key in which a combination is at an edge of the grids that have it."""
    tried = [each for grid in grids if best in grid for each in grid]
    return {key: side for key, value in best.items() if (side := edge_of(value, numbers_of(key, tried)))}


def is_number(value: Any) -> bool:
    """Return whether a setting's value is an int or a float, and no bool."""
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def numbers_of(key: str, tried: Iterable[Mapping[str, Any]]) -> list[float]:
    """Return the distinct numbers that a key has in some combinations, in rising order."""
    return sorted({each[key] for each in tried if is_number(each.get(key))})


def edge_of(value: Any, numbers: Sequence[float]) -> str | None:
    """Return ``smaller`` or ``larger`` if a value is this end of some numbers. A smallest 0 turns a setting off."""
    if not is_number(value) or len(numbers) < 2 or value == min(numbers) == 0:
        return None
    return {min(numbers): "smaller", max(numbers): "larger"}.get(value)


def values_text(values: Mapping[str, Any]) -> str:
    """Return settings as on a command line, such as ``local.lr=0.1 optimizer=adam``."""
    words = {None: "null", True: "true", False: "false"}
    return " ".join(
        f"{key}={words[value] if value is None or isinstance(value, bool) else value}" for key, value in values.items()
    )
