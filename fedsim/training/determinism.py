"""Trains groups of tasks on a GPU as deterministically as torch can, and reports where it cannot.

- Fused attention is deterministic only in torch's strict mode, so clients then use this mode. If it rejects another
  operation, the task is repeated without it. The run is marked, and keeps this choice in resumes.
- Reports and resumes compare the GPU model and the versions of CUDA and cuDNN. Ray workers that differ in these from
  the first worker are not used, unless ``pool.mixed=true``.
- With ``pool=ray``, a checkpoint waits for the tasks that the workers have, so that a resume forms the same stacks.
- From version 5.27, transformers downloads GPU kernels from the hub. fedsim disables this, also in its copy of a model,
  unless the user has passed a ``kernel_config``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeVar

import torch

from fedsim.core.records.special_cases import NOT_DETERMINISTIC, NOT_STRICT
from fedsim.core.tensors.gpu import GpuFlags
from fedsim.core.tensors.gpu_errors import forget_shown_warnings, is_rejection, on_alert, strict_mode
from fedsim.training.tasks import TaskInput, TaskResult

Train = Callable[[Sequence[TaskInput]], list[TaskResult]]
_Result = TypeVar("_Result")

_WARN_ONLY = 1
"""A result of ``torch.get_deterministic_debug_mode``."""


class Determinism:
    """Applies the flags of a pool to the training on a GPU.

    With fused attention, tasks are trained in torch's strict mode. If it rejects an operation, their group is trained
    again in the mode that only warns. Training does not write to its inputs, and draws keyed random numbers, so the
    first attempt leaves no trace. The run keeps this choice, and passes it on as ``TaskInput.is_strict``.
    """

    def __init__(self, device: torch.device, flags: GpuFlags) -> None:
        self.device, self.flags = device, flags
        self.cases: set[str] = set()
        """The special cases so far. All later results have them, because the run may discard the first."""
        if device.type != "cpu":
            forget_shown_warnings()

    def train(self, train: Train, group: Sequence[TaskInput]) -> list[TaskResult]:
        """Return the results of ``train`` for a group, with their ``special_cases``."""
        if self.device.type == "cpu":
            return train(group)
        results = self.computed(partial(train, group), all(task.is_strict for task in group))
        for result in results:
            result.special_cases = tuple(sorted(self.cases))
        return results

    def holds(self) -> bool:
        """Return whether all operations so far repeat their bits."""
        return self.flags.deterministic and NOT_DETERMINISTIC not in self.cases

    def computed(self, compute: Callable[[], _Result], is_strict: bool = True) -> _Result:
        """Return the result of ``compute`` under the pool's flags. It may be called twice, and must not return None."""
        with self.flags.applied(self.device), on_alert(partial(self.cases.add, NOT_DETERMINISTIC)):
            result = self._strictly(compute) if is_strict else None
            return compute() if result is None else result

    def _strictly(self, compute: Callable[[], _Result]) -> _Result | None:
        """Return the result in the strict mode; None if it is not wanted, or has rejected an operation."""
        if not (self.flags.fused_attention and self.flags.deterministic):
            return None
        if torch.get_deterministic_debug_mode() != _WARN_ONLY:  # the program itself has asked for errors
            return None
        if NOT_STRICT in self.cases:
            return None
        with strict_mode():
            try:
                result = compute()
            except Exception as error:
                if not is_rejection(error):
                    raise
                self.cases |= {NOT_STRICT, NOT_DETERMINISTIC}
                return None
        return result
