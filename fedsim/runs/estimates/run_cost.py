"""What one run costs, as its pilot has found."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import fmean
from typing import Any, NamedTuple


class RunCost(NamedTuple):
    """The costs of a whole run. Times are real seconds, and sizes are bytes.

    Attributes:
        steps: the local steps of all clients.
        seconds: its time.
        start: the part of this time that a resumed run needs again: loading, the warm-up and the end.
        memory, gpu_memory: the peaks.
        files: the size of its results.
        state: the size of one checkpoint.
        checkpoints: the further disk space while it runs.
        base_model: the size of the saved weights below its adapters, which are not among the ``files``, because the
            runs of a sweep share them.
        ends_by: the setting that may end it earlier, such as ``target``; empty if there is none.
        is_open: whether its length is unknown, so that the costs are the least possible.
    """

    steps: float
    seconds: float
    start: float = 0.0
    memory: float = 0.0
    gpu_memory: float = 0.0
    files: float = 0.0
    state: float = 0.0
    checkpoints: float = 0.0
    base_model: float = 0.0
    ends_by: str = ""
    is_open: bool = False

    @classmethod
    def mean(cls, costs: Sequence[RunCost]) -> RunCost:
        """Return the mean of some costs, with the bounds of all."""
        means: dict[str, Any] = {name: fmean(getattr(each, name) for each in costs) for name in cls._fields[:-2]}
        return cls(**means, ends_by=max(each.ends_by for each in costs), is_open=any(each.is_open for each in costs))
