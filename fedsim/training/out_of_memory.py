"""Says what helps if memory runs out in the training of a task.

Three cases need no remedy, and only warn. A training set that exceeds half of a GPU's free memory is copied batch by
batch, with the same results. Clients that do not fit together are trained one by one, and a batch of an evaluation is
halved; both change the rounding.
"""

from __future__ import annotations

from fedsim.core.errors import error_text
from fedsim.core.tensors.gpu_errors import SMALLER_MODEL, is_gpu_full
from fedsim.problems import Problem
from fedsim.problems.base import details_of
from fedsim.problems.supervised import Supervised


def is_memory_error(error: BaseException) -> bool:
    """Return whether the error means that memory ran out. On a CPU, torch raises a plain RuntimeError for this."""
    if isinstance(error, MemoryError) or is_gpu_full(error):
        return True
    text = error_text(error)
    return isinstance(error, RuntimeError) and ("can't allocate memory" in text or "not enough memory" in text)


def remedy_on_gpu(problem: Problem, client: int, batch_size: int | None) -> str:
    """Return what helps if a step of a single task does not fit into the memory of a GPU."""
    key, size = "local.batch_size", int(problem.samples[client])
    size = min(size, batch_size or size)
    is_divisible = details_of(problem).joint_loss() is None and not details_of(problem).has_own_gradients()
    if isinstance(problem, Supervised) and is_divisible:
        key, size = "problem.micro_batch", min(size, problem.micro_batch or size)
    has_statistics = problem.sharing is not None and len(problem.sharing.initial) > problem.sharing.parameter_count
    smallest = 2 if has_statistics else 1  # BatchNorm needs two examples
    return f"try {key}={max(smallest, size // 2)}" if size > smallest else SMALLER_MODEL
