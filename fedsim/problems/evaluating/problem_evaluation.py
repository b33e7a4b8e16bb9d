"""What a supervised problem measures, which column its runs follow, and how large its evaluated batches are."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from torch import nn

from fedsim.core.records.directions import check_better, direction
from fedsim.problems.evaluating.evaluation_batches import BatchLimit
from fedsim.problems.evaluating.evaluator import Assistance, ForwardCost
from fedsim.problems.evaluating.module_metrics import ModuleMetric
from fedsim.problems.scoring.entities import ENTITY_F1, entity_measure
from fedsim.problems.scoring.label_fit import LabelFit
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.scoring.metric_values import values_by_column

EVALUATED_AT_ONCE = 500
"""Maximum number of examples that are evaluated together: enough to keep a core busy. Large models get fewer."""

_ONE_EXAMPLE = BatchLimit(1, 1)
_UNKNOWN_COST = ForwardCost(0, 1, 0, 0, is_separate=False)


@dataclass(frozen=True, eq=False)
class ProblemEvaluation:
    """The state of a problem's evaluations. An ``Evaluator`` computes them, with the module and the examples.

    Attributes:
        loss: the loss; after the preparation, the one that the module is trained with.
        metrics: the metrics of the setting ``metrics``, by their names.
        has_default_metrics: whether this setting was left out.
        evaluates_train: the argument ``evaluate_train``. A user's subclass may use that name for something else.
        added_metrics: the metrics of ``add_metric`` and of ``evaluate_fn``, by their names.
        label_fit: the positive class, and the unit of the metrics.
        doubts_about_forms: lines about the user's functions whose values depend on the form of their tensors.
        entries: the columns of each metric that returns a mapping; None until the preparation has tried the metrics.
        derived_target: the ``target_metric`` that follows from the settings; None if there is none.
        stored_directions: in a resumed run, the directions with which it has begun, where they differ from today's.
        limit: how many examples fit into memory.
        cost: the cost of one example.
        evaluates_singly: whether evaluations take one example at a time, because they would pad what training does not.
        assistance: what the pool of the latest run contributes.
    """

    # What is measured.
    loss: Measure
    metrics: dict[str, Measure]
    has_default_metrics: bool
    evaluates_train: bool = False
    added_metrics: dict[str, Callable[..., float] | ModuleMetric] = field(default_factory=dict)
    label_fit: LabelFit = field(default_factory=LabelFit)
    doubts_about_forms: Sequence[str] = ()

    # The columns, and the one that a run follows.
    entries: Mapping[str, list[str]] | None = None
    derived_target: tuple[str, str] | None = None
    stored_directions: dict[str, str] | None = None

    # How the forward passes are computed.
    limit: BatchLimit = _ONE_EXAMPLE
    cost: ForwardCost = _UNKNOWN_COST
    evaluates_singly: bool = False
    assistance: Assistance = field(default_factory=Assistance)

    # ---- what is measured ------------------------------------------------------------------------

    def measures(self) -> dict[str, Measure]:
        """Return the loss and the metrics, by their names."""
        measures = {"loss": self.loss, **self.metrics}
        if self.label_fit.adds_entity_f1 and self.has_default_metrics:
            measures[ENTITY_F1] = entity_measure()
        return measures

    def functions(self) -> list[object]:
        """Return the functions of the loss and the metrics."""
        return [each.function for each in (self.loss, *self.metrics.values())]

    @property
    def example_metrics(self) -> dict[str, Callable[..., float]]:
        """The added metrics that call the model on examples, by their names."""
        return {name: each for name, each in self.added_metrics.items() if not isinstance(each, ModuleMetric)}

    @property
    def module_metrics(self) -> list[ModuleMetric]:
        """The added metrics that get a copy of the module."""
        return [each for each in self.added_metrics.values() if isinstance(each, ModuleMetric)]

    # ---- columns and directions ------------------------------------------------------------------

    def columns_of(self, metrics: Iterable[str]) -> list[str]:
        """Return the columns of some metrics. One that returns a mapping has a column for each entry."""
        entries = self.entries or {}
        return [column for name in metrics for column in entries.get(name, [name])]

    @property
    def first_column(self) -> str:
        """The column of the first metric, or the loss if there is no metric."""
        return next(iter(self.columns_of(self.metrics)), "loss")

    def directions(self, better: Mapping[str, str] | str | None, may_have_others: bool) -> dict[str, str]:
        """Return ``larger`` or ``smaller`` for the columns whose direction is stated anywhere.

        Args:
            better: the setting, which takes precedence. The direction of a metric also holds for its entries.
            may_have_others: whether evaluations may have further columns than those of these metrics.

        Raises:
            ConfigError: if ``better`` is malformed, or names a column that cannot exist.
        """
        known: list[str] | None = [*self.columns_of(self.metrics), *self.metrics, "loss"]
        is_untried = self.entries is None and not all(each.is_named for each in self.metrics.values())
        if (may_have_others or is_untried or self.module_metrics) and not isinstance(better, str):
            known = None
        stated = check_better(better, known)
        entries = self.entries or {}
        of_entries = {column: each for name, each in stated.items() for column in entries.get(name, ())}
        return self._declared_directions() | (self.stored_directions or {}) | of_entries | stated

    def _declared_directions(self) -> dict[str, str]:
        """The directions that metrics declare by ``higher_is_better``, as those of torchmetrics do, by column."""
        directions = {}
        for name, measure in self.metrics.items():
            members = _members_by_column(name, measure.function)
            for column in self.columns_of([name]):
                is_higher = getattr(members.get(column, measure.function), "higher_is_better", None)
                if isinstance(is_higher, bool):
                    directions[column] = "larger" if is_higher else "smaller"
        return directions

    def first_target(self, directions: Mapping[str, str], monitor: str) -> tuple[str, str]:
        """Return the ``target_metric`` for the first column, or for the loss if that column has no direction."""
        better = direction(self.first_column, directions)
        if better is None:
            return monitored("loss", monitor), "below"
        side = "above" if better == "larger" else "below"
        return monitored(self.first_column, monitor), side

    # ---- batches ---------------------------------------------------------------------------------

    @property
    def at_once(self) -> int:
        """The largest number of examples in a batch."""
        return min(EVALUATED_AT_ONCE, self.limit.examples)

    @property
    def batch_limit(self) -> BatchLimit:
        """The largest batch that an evaluation may take."""
        if self.evaluates_singly:
            return self.limit._replace(examples=1)
        return self.limit

    def for_model_of(self, other: ProblemEvaluation) -> ProblemEvaluation:
        """Return a copy that evaluates the model of ``other``, which is one of the problem's architectures."""
        # The workers and the GPU have the module of the whole problem.
        assistance = replace(self.assistance, workers=None, on_gpu=[])
        return replace(self, loss=other.loss, limit=other.limit, cost=other.cost, assistance=assistance)


def monitored(metric: str, monitor: str) -> str:
    """Return the column with a metric on the validation examples that the setting ``monitor`` names."""
    if monitor == "personal":
        return f"personal_val_{metric}"
    return f"val_{metric}"


def _members_by_column(name: str, function: Any) -> dict[str, Any]:
    """Return the metrics within a ``MetricCollection`` of torchmetrics; nothing for another function."""
    if not isinstance(function, nn.ModuleDict):
        return {}
    return values_by_column(name, dict(function.items()))
