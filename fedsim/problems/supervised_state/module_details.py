"""What the simulator needs of a supervised problem beyond its public methods."""

from __future__ import annotations

import copy
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn
from typing_extensions import override

from fedsim.core.randomness import Draw
from fedsim.data.partitions import DisjointSpread
from fedsim.problems.architecture_table import Architecture, ArchitectureTable
from fedsim.problems.architectures import each_model
from fedsim.problems.base import BatchStatistics, Details, JointLoss, Problem
from fedsim.problems.checks.batch_statistics import batch_statistics
from fedsim.problems.evaluating.measured_statistics import sampled_batches, with_measured_statistics
from fedsim.problems.gradients.narrowing import Narrowing
from fedsim.problems.labelled import CLIENTS_AT_ONCE
from fedsim.problems.scoring.survival import INSTEAD_OF_COX
from fedsim.problems.supervised_state.held_objects import (
    architectures_table,
    copy_check_of,
    evaluation_of,
    evaluator_of,
    examples_of,
    gradients_of,
    is_prepared,
    redefines_any,
    set_architectures,
    set_evaluation,
    set_model,
)
from fedsim.problems.torch_modules.frozen import frozen_parameters

if TYPE_CHECKING:
    from fedsim.problems.supervised import Supervised


class ModuleDetails(Details):
    """The details of a problem with a torch module."""

    problem: Supervised

    @override
    def has_module(self) -> bool:
        return True

    @override
    def architectures(self) -> ArchitectureTable:
        return architectures_table(self.problem)

    @override
    def set_architectures(self, table: ArchitectureTable) -> None:
        set_architectures(self.problem, table)

    @override
    def keep_only(self, architecture: Architecture) -> None:
        problem, alone = self.problem, architecture.alone
        vars(problem).update(alone.attributes)
        set_model(problem, alone.model)
        set_evaluation(problem, evaluation_of(problem).for_model_of(alone.evaluation))
        set_architectures(problem, ArchitectureTable())

    @override
    def evaluates_train(self) -> bool:
        return evaluation_of(self.problem).evaluates_train

    @override
    def has_module_metrics(self) -> bool:
        return bool(evaluation_of(self.problem).module_metrics)

    @override
    def module_metrics(self, x: Tensor) -> dict[str, float]:
        evaluation, numbers = evaluation_of(self.problem), dict[str, float]()
        for metric in evaluation.module_metrics:
            numbers |= metric.measure(partial(self.problem.module_at, x), evaluation.assistance.device)
        return numbers

    @override
    def batch_statistics(self) -> BatchStatistics | None:
        if not is_prepared(self.problem):
            return None
        return batch_statistics(gradients_of(self.problem).flat)

    @override
    def frozen_parameters(self) -> list[tuple[str, Tensor]]:
        modules = []
        for own, _ in each_model(self.problem):
            modules += [gradients_of(own).flat.module, own.model]
        given = (each for each in modules if isinstance(each, nn.Module))
        return [pair for module in given for pair in frozen_parameters(module).items()]

    @override
    def has_own_gradients(self) -> bool:
        return redefines_any(self.problem, "gradient", "gradient_at", "descend")

    @override
    def joint_loss(self) -> JointLoss | None:
        if self.problem.loss != "cox":
            return None
        return JointLoss("Cox's loss", INSTEAD_OF_COX)

    @override
    def absent_classes(self) -> Callable[[int], int] | None:
        problem = self.problem
        if problem.targets != "classes":
            return None
        return lambda client: problem.outputs - len(torch.unique(problem.train_y[problem.rows(client)]))

    @override
    def test_set(self) -> tuple[Any, Tensor, int]:
        return self.problem.test_x, self.problem.test_y, self.problem.outputs

    @override
    def measuring(self, draw: Draw) -> Callable[[Tensor], Tensor]:
        problem = self.problem
        rows = problem.training_rows(np.flatnonzero(problem.samples))
        batches = sampled_batches(rows, evaluator_of(problem).at_once, draw)

        def measured(x: Tensor) -> Tensor:
            examples = map(examples_of(problem).training.read, batches)
            return with_measured_statistics(x, problem.layout, problem.module_at(x), problem.call, examples)

        return measured

    @override
    def pooled(self) -> Problem | None:
        problem = self.problem
        if redefines_any(problem, "examples", "rows", "training_rows"):
            return None
        holder = np.full(len(problem.train_y), -1)
        for first in range(0, problem.clients, CLIENTS_AT_ONCE):  # clients may share examples, which count once
            holder[problem.training_rows(np.arange(first, min(first + CLIENTS_AT_ONCE, problem.clients))).numpy()] = 0
        other = copy.copy(problem)
        other.spread = DisjointSpread(holder[problem.distributed_rows], problem.clients)
        other.samples, other.client_parts = other.spread.sizes, ()
        return other

    @override
    def narrowed(self, rate: float, scaled: bool) -> Narrowing:
        gradients = gradients_of(self.problem)
        if (rate, scaled) not in gradients.narrowings:
            _, example = self.problem.network(self.problem.initial())
            if not isinstance(example, Tensor):
                return super().narrowed(rate, scaled)  # raises ConfigError
            if not gradients.narrowings:
                copy_check_of(self.problem).check()
            gradients.narrowings[rate, scaled] = Narrowing(gradients, example, rate, scaled)
        narrowing: Narrowing = gradients.narrowings[rate, scaled]
        return narrowing
