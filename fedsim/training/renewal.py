"""Lets a GPU's copies of a module, and their graphs, follow what the user changes between rounds."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
from typing_extensions import override

from fedsim.client import LocalSGD
from fedsim.core.process.settings import process_settings
from fedsim.problems import Problem
from fedsim.problems.gradients.thread_copies import Snapshot
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.modules import global_hooks
from fedsim.problems.uses.trainer_copies import sharing_examples
from fedsim.training.interfaces import Trainer
from fedsim.training.tasks import TaskInput, TaskResult

_Make = Callable[[Problem, Mapping[str, LocalSGD]], Trainer]


def renewed_trainer(make: _Make, problem: Problem, jobs: Mapping[str, LocalSGD], device: torch.device) -> Trainer:
    """Return ``make(problem, jobs)`` for a GPU, within a :class:`RenewedTrainer` if the problem has a module."""
    if isinstance(problem, Supervised):
        return RenewedTrainer(make, problem, jobs, device)
    return make(problem, jobs)


class RenewedTrainer(Trainer):
    """Makes a new trainer when the module, the loss or torch's flags have changed, such as a temperature.

    Args:
        make: returns a trainer for a problem and local rules.
        problem: the problem in main memory, whose module the user may hold.
        jobs: the local rules, by the names of their jobs.
        device: the GPU.
    """

    def __init__(self, make: _Make, problem: Supervised, jobs: Mapping[str, LocalSGD], device: torch.device) -> None:
        self._make, self._jobs = make, jobs
        self._problem = sharing_examples(problem, device)  # so that the examples are uploaded once
        self._flat = gradients_of(problem).flat
        self._renew()

    def _renew(self) -> None:
        self._trainer = self._make(self._problem, self._jobs)
        self.how_trained, self.makes_stacks = self._trainer.how_trained, self._trainer.makes_stacks
        self._snapshot, self._settings = Snapshot(self._flat), (process_settings(), global_hooks())

    @override
    def train(self, group: Sequence[TaskInput]) -> list[TaskResult]:
        if self._settings != (process_settings(), global_hooks()) or self._snapshot.is_outdated():
            del self._trainer  # its memory is needed
            self._flat.loss.forget_copy()
            self._renew()
        return self._trainer.train(group)
