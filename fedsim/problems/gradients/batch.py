"""A batch together with the way to compute a module's outputs and loss for it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, TypeAlias

import torch
from torch import Tensor, nn

from fedsim.core.errors import ConfigError
from fedsim.data.preprocessing.labels import IGNORED
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.torch_modules.calls import Forward, ModuleCall


@dataclass
class Batch:
    """The examples of one local step.

    Attributes:
        inputs: a tensor ``[n, ...]``, or :class:`~fedsim.data.batching.batches.Inputs` if there are several.
        targets: the targets ``[n, ...]``.
    """

    inputs: Any
    targets: Tensor
    _call: ModuleCall
    _loss: Measure
    _dtype: torch.dtype
    _norms: Sequence[str] = ()
    """Names of the layers with running statistics."""

    def __len__(self) -> int:
        return len(self.targets)

    def forward(self, module: nn.Module) -> Forward:
        """Call the problem's module, or a copy of it; for a single example, BatchNorm uses its running statistics."""
        try:
            return self._call(module, self.inputs, self.targets)
        except ValueError:
            if len(self) > 1 or not self._norms:
                raise
        # BatchNorm has raised the error, because one example has no variance.
        training = [part for part in map(module.get_submodule, self._norms) if part.training]
        for part in training:
            part.training = False
        try:
            return self._call(module, self.inputs, self.targets)
        finally:
            for part in training:
                part.training = True

    def outputs(self, module: nn.Module) -> Tensor:
        """Return the module's logits or predicted numbers, ``[n, ...]``."""
        outputs = self.forward(module).outputs
        if not isinstance(outputs, Tensor):
            raise ConfigError(
                "model: this run needs its outputs or its head, but gets only a loss; let the module also return "
                "'logits', or problem.step 'outputs'; problem.private can name layers instead"
            )
        return outputs.to(self._dtype)

    def loss(self, module: nn.Module) -> Tensor:
        """Return the problem's mean loss of the module."""
        return self.loss_of(self.forward(module))

    def loss_of(self, forward: Forward) -> Tensor:
        """Return the problem's mean loss of a forward pass: ``forward.loss``, or if that is None, of its outputs."""
        if forward.loss is not None:
            # The mean over no labels is NaN, while torch's cross-entropy gives it the gradient 0.
            if forward.targets.dtype is not torch.int64:
                return forward.loss
            is_empty = (forward.targets == IGNORED).all()  # stays a tensor, because reading it would wait for a GPU
            return torch.where(is_empty, forward.loss.nan_to_num() * 0, forward.loss)
        outputs = forward.outputs.to(self._dtype)
        if outputs.is_meta or not torch.is_autocast_enabled(outputs.device.type):
            return self._loss.mean(outputs, forward.targets)
        with torch.autocast(outputs.device.type, enabled=False):
            return self._loss.mean(outputs, forward.targets)


Objective: TypeAlias = Callable[[nn.Module, Batch], Tensor]
"""Returns the number that a local step reduces, for the module in training mode and a batch."""
