"""The sizes that a pilot cannot read from its own process: the files of its run, and the memory of workers."""

from __future__ import annotations

import contextlib

from fedsim.core.state_dicts import packed
from fedsim.runs.storage.checkpoint import CheckpointSchedule
from fedsim.simulation.engine import Simulation

SMALL_FILES = 30_000
"""The bytes of a run's settings, manifest and log, and of its empty tables."""

ROW_BYTES = 60
"""The usual size of a row in a compressed table."""


def result_bytes(sim: Simulation, checkpoint: CheckpointSchedule, rows: float, state: float) -> float:
    """Return the size of a complete run's folder, given the rows of its tables and the size of a checkpoint."""
    model = sum(each.nbytes for each in packed(sim.problem.saved_tensors(sim.current.cpu())).tensors.values())
    versions = 2 if sim.evaluation.every and sim.evaluation.best.metric else 1  # the final model and the best one
    models = versions * (1 + sim.clients if checkpoint.own_models else 1)
    size: float = SMALL_FILES + ROW_BYTES * (rows + sim.clients) + models * model
    return size + state if checkpoint.keep_final else size


def memory_of_workers() -> int:
    """Return the present memory of all processes that this one has started."""
    import psutil

    total = 0
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):  # it may have exited
            total += child.memory_info().rss
    return total
