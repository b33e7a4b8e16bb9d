"""The sizes that a pilot cannot read from its own process: the files of its run, and the memory of workers."""

from __future__ import annotations

import contextlib
from typing import NamedTuple

from fedsim.core.state_dicts import packed
from fedsim.problems.torch_modules.frozen import is_huggingface
from fedsim.runs.storage.checkpoint import CheckpointSchedule
from fedsim.simulation.engine import Simulation

SMALL_FILES = 30_000
"""The bytes of a run's settings, manifest and log, and of its empty tables."""

ROW_BYTES = 60
"""The usual size of a row in a compressed table."""


def result_bytes(sim: Simulation, checkpoint: CheckpointSchedule, rows: float, state: float) -> float:
    """Return the size of a complete run's folder without :func:`base_model_bytes`.

    ``rows`` are those of its tables, and ``state`` is the size of a checkpoint.
    """
    model = sum(each.nbytes for each in packed(sim.problem.saved_tensors(sim.current.cpu())).tensors.values())
    versions = 2 if sim.evaluation.every and sim.evaluation.best.metric else 1  # the final model and the best one
    models = versions * (1 + sim.clients if checkpoint.own_models else 1)
    size: float = SMALL_FILES + ROW_BYTES * (rows + sim.clients) + models * model
    size += versions * _pretrained_bytes(sim).own
    return size + state if checkpoint.keep_final else size


def base_model_bytes(sim: Simulation) -> int:
    """Return the size of the weights below peft's adapters, which all folders ``pretrained`` of a sweep share."""
    return _pretrained_bytes(sim).shared


class _Weights(NamedTuple):
    own: int
    shared: int


def _pretrained_bytes(sim: Simulation) -> _Weights:
    """Return the size of the weights in a folder ``pretrained``, which only a model of Hugging Face gets."""
    module = sim.problem.loaded_module(sim.current.cpu())
    if module is None or not is_huggingface(module):
        return _Weights(0, 0)
    total = sum(each.nbytes for each in module.parameters())
    if not getattr(module, "peft_config", None) or getattr(module, "trains_below_adapters", False):
        return _Weights(total, 0)
    frozen = sum(each.nbytes for each in module.parameters() if not each.requires_grad)
    return _Weights(total - frozen, frozen)


def memory_of_workers() -> int:
    """Return the present memory of all processes that this one has started."""
    import psutil

    total = 0
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):  # it may have exited
            total += child.memory_info().rss
    return total
