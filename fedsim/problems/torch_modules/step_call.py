"""Calls a user's ``step(model, batch)`` in place of the module, and checks what it returns."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import Inputs, copied, plain
from fedsim.problems.torch_modules.calls import Forward, ModuleCall
from fedsim.problems.torch_modules.module_checks import buffer_values, changed_tensors


class StepResult(NamedTuple):
    """What a step has returned beside its loss. Missing outputs and targets are None."""

    outputs: Any
    targets: Any
    numbers: dict[Any, Any]


@dataclass(frozen=True, kw_only=True)
class StepCall(ModuleCall):
    """The call whose ``Forward.returned`` is a :class:`StepResult`.

    Attributes:
        step: the user's function.
        to_labels: returns the labels of a batch, given its targets; None if the only input is the whole batch.
        has_outputs: whether the step's ``outputs`` stand for those of the module, as for finding its head.
        enters_training: whether the step changes the mode or running statistics in evaluations, as for a detector.
    """

    step: Callable[[Any, Any], Any]
    to_labels: Callable[[Tensor], Tensor] | None
    has_outputs: bool = True
    enters_training: bool = False
    own_loss: bool = True

    @override
    def __call__(self, module: Any, inputs: Any, targets: Tensor) -> Forward:
        if not self.own_loss:
            raise ConfigError("problem.step: is no loss of outputs, as this method needs; take problem=classification")
        returned = self.returned(module, inputs, targets)
        entries = dict(returned) if isinstance(returned, Mapping) else {"loss": returned}
        if "loss" not in entries:
            raise TypeError(f"must return the loss as a tensor, or a mapping with it as 'loss', got {list(entries)}")
        loss = entries.pop("loss")
        if not isinstance(loss, Tensor):
            raise TypeError(
                f"must return the loss as a tensor, or a mapping with it as 'loss', got {type(loss).__name__}"
            )
        if loss.squeeze().ndim > 1:
            raise ValueError(f"its loss is {list(loss.shape)}, must be one number, or one for each example")
        result = StepResult(entries.pop("outputs", None), entries.pop("targets", None), entries)
        return Forward(result.outputs if self.has_outputs else None, targets, plain(loss).mean(), result)

    @override
    def returned(self, module: Any, inputs: Any, targets: Tensor) -> Any:
        batch = copied(self._batch(inputs, targets))
        if not self.enters_training or torch.is_grad_enabled() or module.training:
            return self.step(module, batch)
        buffers = buffer_values(module)
        try:
            return self.step(module, batch)
        finally:  # so that the next batch of the evaluation meets the same model
            module.eval()
            for name, each in changed_tensors(module, buffers).items():
                if each.shape == buffers[name].shape:  # a cache may have grown
                    each.data.copy_(buffers[name])

    def _batch(self, inputs: Any, targets: Tensor) -> Any:
        if self.to_labels is None:
            return inputs[0]
        labels = self.to_labels(targets)
        if not isinstance(inputs, Inputs):
            return [inputs, labels]
        return {**inputs.kwargs, "labels": labels} if inputs.kwargs else [*inputs.args, labels]
