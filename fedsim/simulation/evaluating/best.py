"""Keeps the model of the evaluation with the best validation metric."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor

from fedsim.problems import Problem


def validation_metric(problem: Problem) -> tuple[str, str] | None:
    """Return the metric that chooses the best model, and ``above`` or ``below``; None if only test data are evaluated.

    This is the problem's ``target_metric``. If that is measured on test examples, it is replaced by the same metric on
    validation examples.
    """
    if problem.target_metric is None:
        return None
    name, side = problem.target_metric
    has_test_examples = hasattr(problem, "test_y") or hasattr(problem, "test_targets")
    if "val_" in name or name == "distance" or not has_test_examples:
        return name, side
    return (f"val_{name}", side) if getattr(problem, "validation", 0) else None


class BestModel:
    """The first evaluation with the best validation value so far, and its model.

    Args:
        metric: result of :func:`validation_metric`; with None, no evaluation is the best.
    """

    SAVED = ("row", "model", "own_models")

    def __init__(self, metric: tuple[str, str] | None) -> None:
        self.metric = metric
        self.row: dict[str, float] = {}
        """The row of the table ``metrics``; empty before the first finite value."""
        self.model: Tensor | None = None
        """The model ``[d]``, which is never changed; None if there is none, or it was not kept."""
        self.own_models: dict[int, Any] | None = None
        """What :attr:`copy_own_models` returned at this evaluation."""
        self.since = 0
        """Number of evaluations of new models since the best one."""
        self.unchanged = 0
        """Number of evaluations since the last one of a new model; several in one round count as one."""
        self.last_round: float | None = None
        """Round of the last evaluation."""
        self._last: tuple[float | None, float | None] | None = None
        """Version of the model and value of the metric in the last evaluation."""
        self.copy_own_models: Callable[[], dict[int, Any]] | None = None
        """Returns copies of the personal models; None if they are not kept."""

    def offer(self, row: Mapping[str, float], model: Callable[[], Tensor | None]) -> None:
        """Count an evaluation, and keep it if it is better than all earlier ones; ``model`` is only called then."""
        if self.metric is None:
            return
        name, side = self.metric
        value, sign = row.get(name, math.nan), 1 if side == "above" else -1
        # The value is compared, too, because the models of peers and other views can change without a server step.
        before, self._last = self._last, (row.get("version"), value if math.isfinite(value) else None)
        is_new = before != self._last or "version" not in row
        earlier, self.last_round = self.last_round, row.get("round")
        self.unchanged = 0 if is_new else self.unchanged + (earlier is None or earlier != self.last_round)
        if not math.isfinite(value) or (self.row and sign * value <= sign * self.row[name]):
            self.since += is_new
            return
        self.model = self.own_models = None  # frees their memory before the copies are made
        self.row, self.model, self.since = dict(row), model(), 0
        if self.model is not None and self.copy_own_models is not None:
            self.own_models = self.copy_own_models()

    def snapshot(self) -> dict[str, Any]:
        """Return the state for :meth:`restore`."""
        return {name: getattr(self, name) for name in self.SAVED}

    def restore(self, snapshot: Mapping[str, Any]) -> None:
        """Load a state returned by :meth:`snapshot`, after the run's rows were offered again to restore the counts."""
        vars(self).update({name: snapshot[name] for name in self.SAVED if name in snapshot})
