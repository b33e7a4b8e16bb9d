"""Divides the examples of an evaluation into batches whose tensors have a limited size."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedsim.data.batches import tensors_in
from fedsim.problems.calls import ModuleCall
from fedsim.problems.heap import release_after
from fedsim.problems.modules import evaluation_mode

BATCH_BYTES = 2**27
"""Size of the largest tensor of a batch. With this size, a ResNet still evaluates 500 images of CIFAR at once."""

COPIES_OF_OUTPUTS = 4
"""Number of tensors of the size of the outputs that exist while losses and metrics are computed."""

READ_AT_ONCE = 64
"""Maximum number of lazy examples in a batch. Larger batches are no faster, and have more padding."""


class BatchLimit(NamedTuple):
    """The size of a batch of ``BATCH_BYTES``."""

    examples: int
    numbers: int
    """Number of items in all tensors of the inputs, for examples of different lengths."""


def try_evaluation(module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor) -> tuple[BatchLimit, bool]:
    """Evaluate some examples, and measure the largest tensor that a layer returns.

    Returns:
        How large a batch may be, and whether ``module(inputs)`` itself is the tensor of outputs.
    """
    sizes = [_largest(inputs), 1]

    def record(_: nn.Module, __: Any, outputs: Any) -> None:
        sizes.append(_largest(outputs))

    layers = [each for each in module.modules() if not isinstance(each, torch.jit.ScriptModule)]  # these take no hooks
    hooks = [each.register_forward_hook(record) for each in layers]
    try:
        with evaluation_mode(module):
            forward = call(module, inputs, targets)
    finally:
        for hook in hooks:
            hook.remove()
    factor = BATCH_BYTES / max(*sizes, COPIES_OF_OUTPUTS * _largest(forward.outputs))
    limit = BatchLimit(max(1, int(factor * len(targets))), int(factor * _numbers(inputs)))
    return limit, forward.outputs is forward.returned


def read_batches(
    read: Callable[[Tensor], tuple[Any, Tensor]], rows: Tensor, limit: BatchLimit
) -> Iterator[tuple[Any, Tensor]]:
    """Read lazy examples in their order. A batch is divided if its examples are longer than those of ``limit``."""
    for part in torch.split(rows, min(limit.examples, READ_AT_ONCE)):
        batch = read(part)
        if len(part) > 1 and (numbers := _numbers(batch[0])) > limit.numbers:
            del batch
            examples = max(1, len(part) * limit.numbers // numbers)
            yield from read_batches(read, part, limit._replace(examples=examples))
        else:
            yield batch
            release_after(_largest(batch))


def _largest(value: Any) -> int:
    return max((each.numel() * each.element_size() for each in tensors_in(value)), default=0)


def _numbers(inputs: Any) -> int:
    return sum(each.numel() for each in tensors_in(inputs))
