"""Computes the forward passes of an evaluation quickly: by the kernel, in threads, and in batches that fit the cache.

The batches depend on the model and the data only, so every number of threads and workers gives the same bits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.process.products import TORCH
from fedsim.core.process.threads import Threads
from fedsim.core.randomness import needs_seeding
from fedsim.core.tensors.device_copies import Uploads
from fedsim.core.tensors.gpu import DEFAULT_FLAGS, GpuFlags
from fedsim.problems.gradients.winograd import LayerShape
from fedsim.problems.manual_layers.conversion import is_altered
from fedsim.problems.manual_layers.layers import ManualLayer, Views, _Dropout
from fedsim.problems.torch_modules.calls import Forward, ModuleCall

BATCH_MULTIPLICATIONS, FEW_EXAMPLES = 2**26, 64
"""A batch with more multiplications is halved for threads and workers, unless it has few examples: each batch reads all
weights."""

CACHED_BYTES, FEWEST_EXAMPLES = 2**23, 16
"""The same for a batch with a larger tensor, which would not stay in the processor's cache."""

THREAD_MULTIPLICATIONS = 2**22
"""A batch keeps one thread busy for every so many multiplications. The rest of its time needs Python's lock."""

BATCHES_PER_THREAD = 4
"""How many batches for each thread are read before their forward passes."""


@dataclass(frozen=True)
class Assistance:
    """What the pool of a run contributes to its evaluations.

    Attributes:
        kernel: replaces layers by those of the C kernel.
        library: computes large matrix products.
        threads: compute batches at the same time.
        workers: given a model, returns ``Evaluator.measure_share`` of each of some workers. Its second argument
            computes all batches as one share in this process.
        device: the GPU that computes the forward passes; None for the CPU.
        on_gpu: the problem's module on this GPU from its first use, and the ``Snapshot`` of its original.
        is_thread_safe: whether the user has stated that the module is safe for threads.
        copies: for a module, its copies for other threads; None if it must stay on one thread.
        flags: the pool's settings for a GPU.
        uploads: by the name of a set, what keeps its inputs on the GPU; None if they are too large.
    """

    kernel: Callable[[list[ManualLayer]], list[ManualLayer]] = list
    library: str = TORCH
    threads: Threads = field(default_factory=Threads)
    workers: Callable[[Tensor, Callable[[], Any]], list[Any]] | None = None
    device: torch.device | None = None
    on_gpu: list[Any] = field(default_factory=list)
    is_thread_safe: bool = False
    copies: dict[Any, list[Any] | None] = field(default_factory=dict)
    flags: GpuFlags = DEFAULT_FLAGS
    uploads: dict[str, Uploads | None] = field(default_factory=dict)

    def __reduce__(self) -> tuple[Any, ...]:
        return Assistance, (self.kernel, self.library)  # threads, workers and devices belong to one process


@dataclass(frozen=True)
class ForwardCost:
    """Estimates for the forward pass of one example. They decide about speed only."""

    multiplications: int
    layers: int
    """Number of calls of layers."""
    bytes: int
    """Size of the outputs of all layers."""
    largest_bytes: int
    """Size of the largest of them."""
    is_separate: bool
    """Whether batches may be divided. The loss that a module computes itself may relate the examples of a batch."""
    trained_multiplications: int = 0
    """Those of the ``multiplications`` whose weights are trained."""
    convolutions: tuple[LayerShape, ...] = ()
    """The layers to which Winograd's algorithm applies."""

    def batch_size(self, largest: int) -> int:
        """Return the number of examples in a batch of an evaluation, at most ``largest``."""
        size = largest
        while self.is_separate and (
            (size > FEW_EXAMPLES and size * self.multiplications > BATCH_MULTIPLICATIONS)
            or (size > FEWEST_EXAMPLES and size * self.largest_bytes > CACHED_BYTES)
        ):
            size = -(-size // 2)
        return size


def has_only_known_layers(module: nn.Module) -> bool:
    """Return whether a module runs only layers of ``torch.nn`` and fedsim, which keep nothing from a forward pass."""
    return all(
        type(part).__module__.startswith(("torch.nn.modules.", "fedsim.problems.models"))
        and not is_altered(part)
        and not needs_seeding(*filter(callable, vars(part).values()), *map(type, part.parameters(recurse=False)))
        and getattr(part, "max_norm", None) is None  # such an embedding changes its weights
        for part in module.modules()
    )


def layers_forward(layers: Sequence[ManualLayer], views: Views) -> Callable[[Tensor], Tensor]:
    """Return the function from images to outputs that manual layers compute in evaluation mode."""
    used = [each for each in layers if not isinstance(each, _Dropout)]

    def forward(images: Tensor) -> Tensor:
        outputs = used[0].arranged(images)
        for layer in used:
            outputs = layer.forward(views, outputs, None)[0]
        return outputs.contiguous()

    return forward


def forwards_in_threads(
    module: Any, call: ModuleCall, batches: Iterable[tuple[Any, Tensor]], threads: Threads, cost: ForwardCost
) -> Iterator[Forward]:
    """Yield the forward pass of each batch, for a module without user code. Only the calling thread reads batches."""

    def forward(batch: tuple[Any, Tensor]) -> Forward:
        with call.without_gradients():
            outputs, targets = call(module, *batch)[:2]
        # A user's metric could neither change nor differentiate tensors of inference mode.
        return Forward(outputs.clone(), targets.clone(), None, None)

    remaining = iter(batches)
    for first in remaining:
        size = len(first[1])
        count = threads.usable(size * cost.multiplications // THREAD_MULTIPLICATIONS, size * cost.bytes)
        window = [first, *islice(remaining, BATCHES_PER_THREAD * count - 1 if count > 1 else 0)]
        yield from threads.map([forward] * count, window)
