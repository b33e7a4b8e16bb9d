"""Warns of comparisons by time in which the clock takes no time for a larger batch or model."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from fedsim.runs import Run
from fedsim.runs.grouping.compared_settings import comparable_settings
from fedsim.runs.grouping.run_values import ComparedSettings
from fedsim.runs.provenance.python_models import WEIGHTS
from fedsim.runs.reference import is_reference

__all__: list[str] = []

_BATCH_KEYS = ("local.batch_size", "strategy.batch_size")


def unpriced_work(groups: Sequence[Sequence[Run]]) -> list[str]:
    """Return a warning if groups of runs have the same seconds per step, but different batches or models."""
    timed = [runs[0] for runs in groups if runs and _has_fixed_steps(runs[0])]
    if len(timed) < 2:
        return []
    seen: dict[tuple[str, str], set[str]] = defaultdict(set)
    for run, settings in zip(timed, comparable_settings(timed, [run for runs in groups for run in runs]), strict=True):
        # Groups with other compute settings may have got them to make up for the difference.
        compute = _compute_of_clients(settings)
        for kind, value in _work_of_step(run, settings).items():
            seen[kind, compute].add(value)
    unlike = " or ".join(sorted({kind for (kind, _), values in seen.items() if len(values) > 1}))
    line = f"a step takes the same time with every {unlike}, so times favour the larger one; set compute=devices"
    return [line] if unlike else []


def _has_fixed_steps(run: Run) -> bool:
    return run.clock == "virtual" and "flops" not in run.manifest and not is_reference(run)


def _compute_of_clients(settings: ComparedSettings) -> str:
    keys = [key for key in settings.values if key.startswith("compute.") and not key.startswith("compute.server_")]
    return _as_text(settings, keys)


def _work_of_step(run: Run, settings: ComparedSettings) -> dict[str, str]:
    """Return the model and the batch size as texts, if the run has used them."""
    unused, keys, work = run.manifest.get("unused"), settings.values, {}
    if not isinstance(unused, list):
        unused = []
    model = [key for key in keys if key.startswith("model.") and key != WEIGHTS and "dropout" not in key]
    if model and "model" not in unused:
        work["model"] = _as_text(settings, model)
    batches = [key for key in _BATCH_KEYS if key in keys and key not in unused and key.split(".")[0] not in unused]
    if batches:
        work["batch size"] = settings.as_json(batches[-1])
    return work


def _as_text(settings: ComparedSettings, keys: Sequence[str]) -> str:
    return repr([(key, settings.as_json(key)) for key in sorted(keys)])
