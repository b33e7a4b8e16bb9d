"""Measures one forward pass of a module: how many examples fit into a batch, and what one of them costs."""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor, nn

from fedsim.data.batching.batches import tensors_in
from fedsim.problems.evaluating.evaluation_batches import BatchLimit, batch_limit, largest_bytes
from fedsim.problems.evaluating.evaluator import ForwardCost
from fedsim.problems.gradients.winograd import LayerShape, is_plain_3x3
from fedsim.problems.torch_modules.calls import ModuleCall
from fedsim.problems.torch_modules.modules import evaluation_mode
from fedsim.problems.torch_modules.scripted import is_scripted


class PassSizes(NamedTuple):
    """What a forward pass has shown."""

    limit: BatchLimit
    cost: ForwardCost
    returns_outputs: bool
    """Whether ``module(inputs)`` itself is the tensor of outputs."""


def measure_pass(module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor) -> PassSizes:
    """Evaluate some examples, and measure what the layers return. Only shapes count, and no values."""
    record = _Record()
    layers = [each for each in module.modules() if not is_scripted(each)]  # these take no hooks
    hooks = [each.register_forward_hook(record) for each in layers]
    try:
        with evaluation_mode(module):
            forward = call(module, inputs, targets)
    finally:
        for hook in hooks:
            hook.remove()
    n = len(targets)
    cost = ForwardCost(
        multiplications=record.multiplications // n,
        layers=len(record.sizes),
        bytes=sum(record.sizes) // n,
        largest_bytes=max(record.sizes) // n,
        is_separate=not call.own_loss,
        trained_multiplications=record.trained_multiplications // n,
        convolutions=tuple(record.convolutions),
    )
    limit = batch_limit(inputs, n, record.largest, largest_bytes(forward.outputs))
    return PassSizes(limit, cost, forward.outputs is forward.returned)


class _Record:
    """A hook for all layers."""

    def __init__(self) -> None:
        self.sizes = [0]
        """The bytes of the first tensor that each call has returned."""
        self.largest = 1
        """The bytes of the largest tensor among all that were returned."""
        self.multiplications = self.trained_multiplications = 0
        self.convolutions: list[LayerShape] = []

    def __call__(self, layer: Any, _: Any, returned: Any) -> None:
        self.largest = max(self.largest, largest_bytes(returned))
        output = next(tensors_in(returned), None)
        if output is None or output.is_nested:
            return
        self.sizes.append(output.numel() * output.element_size())
        if not isinstance(layer, nn.Embedding):
            self._count_products(layer, output)
        is_convolution = isinstance(layer, nn.Conv2d) and output.ndim == 4
        if is_convolution and is_plain_3x3(layer.kernel_size, layer.stride, layer.dilation, layer.groups):
            (height, width), is_same_size = output.shape[2:], layer.padding in ("same", (1, 1))
            self.convolutions.append(LayerShape(layer.out_channels, layer.in_channels, height, width, is_same_size))

    def _count_products(self, layer: nn.Module, output: Tensor) -> None:
        for weight in layer.parameters(recurse=False):
            if weight.ndim > 1 and len(weight):
                count = weight.numel() // len(weight) * output.numel()  # each row makes one number of the output
                self.multiplications += count
                if weight.requires_grad:
                    self.trained_multiplications += count
