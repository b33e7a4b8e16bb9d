"""Decides whether larger or smaller values of a metric are better, for targets, reports, searches and ``_worst``.

:func:`direction` uses what is stated (``problem.better``, or a metric's ``higher_is_better``), and otherwise the words
in the metric's name. If neither decides, each use that needs a direction is rejected.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from fedsim.core.checks import check_choice, suggest
from fedsim.core.errors import ConfigError

DIRECTIONS = ("larger", "smaller")
"""The values that say which values of a metric are better."""

RISING = {"accuracy", "acc", "auc", "auroc", "dice", "f1", "iou", "precision", "r2", "recall", "score", "top1", "top5"}
RISING |= {"sensitivity", "specificity"}
"""Words in the names of metrics that are better if they are larger."""

FALLING = {"brier", "distance", "err", "error", "errors", "loss", "mae", "mse", "nll", "perplexity", "rmse"}
"""Words in the names of metrics that are better if they are smaller."""

_WEAK = {"score", "top1", "top5"}
"""Words of ``RISING`` that only count if there is no other known word: ``top1_error`` and ``mse_score`` fall."""

_MODIFIERS = {
    "neg", "negated", "negative", "minus", "inv", "inverse", "not", "drop", "gap", "diff", "difference", "decrease",
    "reduction", "gain", "improvement", "variance", "deviation", "spread", "disparity", "to", "free", "no", "non",
    "without",
}  # fmt: skip
"""Words that may reverse the other words of a name, as in ``neg_mse``, ``accuracy_drop`` or ``rounds_to_accuracy``."""

_CONDITIONS = {"at", "on", "of", "for", "in", "with", "under", "per"}
"""The words after one of these may name another quantity, as in ``recall_at_low_error``."""

_OWN_COLUMNS = {
    "round": "larger", "reward": "larger", "backdoor": "smaller", "consensus": "smaller", "epsilon": "smaller",
    "gap": "smaller", "residual": "smaller", "c_index": "larger",
}  # fmt: skip
"""Directions of the columns of fedsim whose names have none of these words."""

_SHARES = {
    "accuracy", "auc", "average_precision", "balanced_accuracy", "c_index", "entity_f1", "macro_f1", "precision",
    "recall", "sensitivity", "specificity", "dice", "iou",
}  # fmt: skip

TRAIN_SET = "train_set_"
"""Prefix of the metrics of ``problem.evaluate_train``."""

_PREFIXES = re.compile(r"^(?:(?:own|personal|client|nodes|average|model_\d+|val|train_set)_)+")
"""The beginning of a column that says on which models and examples a metric is computed."""


def direction(column: str, stated: Mapping[str, str] | None = None) -> str | None:
    """Return ``"larger"`` or ``"smaller"``, the better values of a column of ``metrics``; None if this is unknown.

    Args:
        column: name of a metric, or of a column that is derived from it, such as ``client_val_NAME_worst``.
        stated: directions by metric, see :attr:`fedsim.Problem.metric_directions`. They override the words of the name.
    """
    stated = stated or {}
    metric = _PREFIXES.sub("", column).removesuffix("_worst")
    for name in (column, column.removeprefix("val_"), metric):
        if name in stated:
            return stated[name]
    if metric.endswith("_std"):
        return "smaller"
    return _OWN_COLUMNS.get(metric) or _direction_of_words(words_in(metric))


def _direction_of_words(words: list[str]) -> str | None:
    if _MODIFIERS.intersection(words):
        return None
    rises, falls = (not known.isdisjoint(words) for known in (RISING - _WEAK, FALLING))
    if rises and falls:  # dice_loss is a loss, but the other mixtures can mean either
        return "smaller" if words[-1] in FALLING and _CONDITIONS.isdisjoint(words) else None
    if falls:
        return "smaller"
    # A weak word beside an unknown one says little: top1_miss, anomaly_score.
    return "larger" if rises or (not _WEAK.isdisjoint(words) and words[-1] in _WEAK) else None


def words_in(metric: str) -> list[str]:
    """Return the words of a name, in lower case."""
    return re.split("[^a-z0-9]+", metric.lower())


def is_error(column: str) -> bool:
    """Whether a metric is a loss or an error according to its name."""
    return direction(column) == "smaller" and not FALLING.isdisjoint(words_in(column))


def largest_difference(column: str, values: Iterable[float]) -> float:
    """Return by how much two values of a column can differ: 1 for a metric of fedsim in [0, 1], else infinity.

    ``values`` are some of the column, because a user's own accuracy may be in per cent.
    """
    is_share = any(f"_{column}".removesuffix("_worst").endswith(f"_{name}") for name in _SHARES)
    return 1.0 if is_share and not any(each < 0 or each > 1 for each in values) else math.inf


def unknown_direction(column: str, remedy: str | None = None) -> str:
    """Return the message for a column without a direction. The default ``remedy`` is the setting ``problem.better``."""
    metric = _PREFIXES.sub("", column)
    remedy = remedy or f"set 'problem.better={{{metric}: larger}}' or smaller"
    return f"is a larger or a smaller '{metric}' better? To say so, {remedy}"


def check_better(better: Any, metrics: Collection[str] | None = None) -> dict[str, str]:
    """Return the directions by metric for the setting ``better``.

    Args:
        better: directions by metric, a direction for the first of ``metrics``, or None.
        metrics: the names of the metrics; None if any name is allowed.

    Raises:
        ConfigError: for an unknown metric or direction.
    """
    if better is None:
        return {}
    if isinstance(better, str) and metrics:
        return {next(iter(metrics)): check_choice("better", better, DIRECTIONS)}
    if not isinstance(better, Mapping):
        raise ConfigError(f"better={better}: must be larger or smaller for each metric, such as {{kappa: larger}}")
    for name in better:
        if metrics is not None and name not in metrics:
            raise ConfigError(f"better={name}: is not one of the metrics, {suggest(name, metrics)}")
    return {str(name): check_choice(f"better.{name}", each, DIRECTIONS) for name, each in better.items()}


def direction_of_target(target_metric: tuple[str, str] | None) -> dict[str, str]:
    """Return the direction that a :attr:`fedsim.Problem.target_metric` states, by metric."""
    if target_metric is None:
        return {}
    column, side = target_metric
    return {column.removeprefix("val_"): "larger" if side == "above" else "smaller"}
