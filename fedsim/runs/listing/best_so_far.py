"""The best values of a study that is under way. They come from summaries, because curves take too long to read."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from fedsim.core.errors import FedsimError
from fedsim.core.records.directions import direction
from fedsim.runs.grouping.study_plan import FINAL, TUNING, MethodPlan, StudyPlan
from fedsim.runs.listing.plan_table import by_label, joined, wrapped
from fedsim.runs.meanings import validation_twin
from fedsim.runs.results import main_metric, read_mapping
from fedsim.runs.status import DONE

NOT_CHOSEN = "*"
"""Follows the values that lead a tuning which has not ended."""


class _Mean(NamedTuple):
    column: str
    value: float
    better: str | None


def best_so_far(
    plan: StudyPlan, path_of: Callable[[str], Path], statuses: Mapping[str, str]
) -> dict[tuple[str, str], str]:
    """Return the chosen or leading values of each tuning, and the mean of the final runs, by label and stage."""
    texts = {}
    for label, folds in by_label(plan).items():
        texts[label, TUNING] = joined(each.chosen or _leading(plan, each, path_of, statuses) for each in folds)
        done = [path_of(run) for each in folds for run in each.final if statuses[run] == DONE]
        if mean := _last_mean(done, plan.metric, on_validation=False):
            value = f"{mean.value:.4g}" if math.isfinite(mean.value) else "diverged"
            texts[label, FINAL] = f"{mean.column} {value}"
    return texts


def legend(plan: StudyPlan, statuses: Mapping[str, str], best: Mapping[tuple[str, str], str]) -> list[str]:
    """Return the lines that explain a table with these values."""
    notes = []
    if sum(len({*each.tuning, *each.final}) for each in plan.methods) > len(plan.runs):
        notes.append("The total counts the runs that rows share once.")
    if pruned := {run for each in plan.methods for run in each.pruned if statuses.get(run) == DONE}:
        notes.append(f"Done includes {len(pruned)} pruned.")
    if any(each.unchosen and best[each.label, TUNING] for each in plan.methods):
        notes.append(f"{NOT_CHOSEN}: not chosen yet; leads in the last validation value.")
    if any(stage == FINAL for _, stage in best):
        notes.append("Final: the last value of the metric, averaged over the complete runs.")
    return wrapped(" ".join(notes))


def _leading(plan: StudyPlan, method: MethodPlan, path_of: Callable[[str], Path], statuses: Mapping[str, str]) -> str:
    losses, stated = {}, "" if plan.tuning_metric else plan.better
    for values, runs in method.trials.items():
        if all(statuses[run] == DONE and run not in method.pruned for run in runs):
            mean = _last_mean([path_of(run) for run in runs], plan.tuning_metric or plan.metric, on_validation=True)
            if mean and math.isfinite(mean.value) and (better := stated or mean.better):
                losses[values] = -mean.value if better == "larger" else mean.value
    return min(losses, key=losses.__getitem__) + NOT_CHOSEN if losses else ""


def _last_mean(paths: Sequence[Path], metric: str, on_validation: bool) -> _Mean | None:
    """Return the mean of the last values of some runs; NaN if one has diverged, and None without such values."""
    try:
        summaries = [read_mapping(path / "summary.json") for path in paths]
        column = metric or str(main_metric(summaries[0]["metrics"]))
        better = direction(column, summaries[0].get("better"))
        if on_validation:  # without a twin, the study has checked that the metric needs no test data
            column = validation_twin(column, summaries[0]["metrics"]) or column
        values = [None if each.get("diverged") else each["metrics"][column] for each in summaries]
        return _Mean(column, sum(math.nan if each is None else each for each in values) / len(values), better)
    except (FedsimError, LookupError, TypeError, ArithmeticError):
        return None
