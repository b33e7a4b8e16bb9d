"""Copies the model of a prepared problem for an optimizer of torch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from torch import Tensor, nn

from fedsim.client.sgd import LocalSGD, has_default_rate
from fedsim.core.errors import ConfigError
from fedsim.optimizers.from_torch import TorchOptimizer, try_steps
from fedsim.problems.architectures import each_model
from fedsim.problems.base import Problem
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.torch_modules.frozen import shared_weights
from fedsim.problems.torch_modules.modules import copy_marks, copy_with


class OptimizedCopies:
    """The :class:`~fedsim.optimizers.base.ModelCopies` of a problem. Without a module, they are a list."""

    def __init__(self, problem: Problem) -> None:
        self._problem = problem

    def _originals(self) -> Sequence[Tensor]:
        if isinstance(self._problem, Supervised):
            return gradients_of(self._problem).flat.parameters
        return list(self._problem.layout.split(self._problem.layout.zeros()).values())

    def parameters_at(self, x: Tensor) -> list[nn.Parameter]:
        """Return new trained parameters with the values ``x [d]``, or reject a vector of another size."""
        originals = self._originals()
        sizes = [each.numel() for each in originals]
        if len(x) != sum(sizes):
            raise ConfigError(
                f"local.optimizer=TorchOptimizer: needs the model's {sum(sizes)} parameters, but the local rule trains "
                f"{len(x)} numbers; take another optimizer, such as adamw"
            )
        parameters = []
        for original, values in zip(originals, x.detach().split_with_sizes(sizes), strict=True):
            parameters.append(nn.Parameter(values.view(original.shape).clone()))
            copy_marks(original, parameters[-1])
        return parameters

    def module_with(self, parameters: Sequence[nn.Parameter]) -> nn.Module:
        """Return a copy of the model that has these parameters."""
        if not isinstance(self._problem, Supervised):
            return nn.ParameterList(parameters)
        module = gradients_of(self._problem).flat.module
        replaced = dict(zip(map(id, self._originals()), parameters, strict=True))
        return copy_with(module, shared_weights(module) | replaced)


def try_optimizer(rule: LocalSGD, problem: Problem) -> None:
    """Reject a rule's optimizer of torch, if it has one, that cannot train the model."""
    if not (isinstance(rule.optimizer, TorchOptimizer) and problem.trains):
        return
    for own, _ in each_model(problem):
        x = own.initial()
        if own.sharing is not None:
            x = own.sharing.whole(x)[: own.sharing.parameter_count]
        try_steps(rule.optimizer, OptimizedCopies(own), x[None], float(np.max(rule.lr)), not has_default_rate(rule))
