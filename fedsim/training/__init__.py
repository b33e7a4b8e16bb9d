"""Local training: the inputs and results of tasks, and the interfaces of trainers and engines.

A **task** is one piece of local training of one client. The pool gives groups of tasks to a **trainer**, which
:func:`fedsim.training.backend.trainer_for` chooses for the problem. The trainer puts tasks of equal shapes into a
**stack**: row ``i`` of each tensor ``[n, ...]`` belongs to the ``i``-th task, so that one call computes a step of all
``n`` tasks. An **engine** computes the gradients of a stack, in torch (``engines``) or in C (``native``).
"""

from fedsim.training.interfaces import Engine, EqualBits, ProblemWithTrainer, Trainer
from fedsim.training.tasks import Measurements, TaskInput, TaskResult, out_of_memory_message

__all__ = [
    "Engine",
    "EqualBits",
    "Measurements",
    "ProblemWithTrainer",
    "TaskInput",
    "TaskResult",
    "Trainer",
    "out_of_memory_message",
]
