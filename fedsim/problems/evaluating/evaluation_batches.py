"""Divides the examples of an evaluation into batches whose tensors have a limited size."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.randomness import seeded
from fedsim.data.batching.batches import Inputs, tensors_in
from fedsim.data.batching.examples import Examples
from fedsim.problems.pretrained.huggingface_inputs import Tokenize
from fedsim.problems.scoring.measures import label_counts
from fedsim.problems.torch_modules.calls import ModuleCall
from fedsim.problems.torch_modules.heap import release_after

BATCH_BYTES = 2**27
"""Size of the largest tensor of a batch. With this size, a ResNet still evaluates 500 images of CIFAR at once."""

COPIES_OF_OUTPUTS = 4
"""Number of tensors of the size of the outputs that exist while losses and metrics are computed."""

COPIES_OF_LOGITS = 2
"""The same for the labelled logits of a language model, which only fedsim's own loss and metrics get."""

READ_AT_ONCE = 64
"""Maximum number of lazy examples in a batch. Larger batches are no faster, and have more padding."""

SORTED_AT_ONCE = 32
"""The same for texts that are sorted by length."""

_ORDERS: WeakKeyDictionary[Examples, Tensor] = WeakKeyDictionary()
"""The rows of texts, sorted by their lengths."""


class BatchLimit(NamedTuple):
    """The size of a batch of ``BATCH_BYTES``."""

    examples: int
    numbers: int
    """Number of items in all tensors of the inputs, for examples of different lengths."""

    def read_at_once(self) -> int:
        """Return the number of lazy examples in a batch."""
        return min(self.examples, READ_AT_ONCE)


UNPADDED_LIMIT = BatchLimit(SORTED_AT_ONCE, 2 * 2048)
"""The batch of a language model that computes few of its logits: 2,048 tokens and their mask."""


class ChosenSize(BatchLimit):
    """The size of a batch that the user has set."""

    @override
    def read_at_once(self) -> int:
        return self.examples


def batch_limit(inputs: Any, count: int, layer_bytes: int, output_bytes: int) -> BatchLimit:
    """Return how large a batch may be, given the largest tensor of any layer and the outputs for ``count`` examples."""
    factor = BATCH_BYTES / max(largest_bytes(inputs), layer_bytes, COPIES_OF_OUTPUTS * output_bytes)
    return BatchLimit(max(1, int(factor * count)), int(factor * _numbers(inputs)))


def labels_at_once(vocabulary: int) -> int:
    """Return for how many positions of a batch a language model may compute logits of float32."""
    return max(1, BATCH_BYTES // (COPIES_OF_LOGITS * 4 * vocabulary))


def pads_without_mask(examples: Examples, call: ModuleCall, count: int) -> bool:
    """Return whether ``count`` of the examples would be padded in one batch, with no mask for the module to tell."""
    if examples.collate is not None:
        return False
    shapes = set()
    for row in torch.split(examples.some_rows(count), 1):
        inputs = examples.read(row)[0]
        if isinstance(inputs, Inputs) and "attention_mask" in inputs.kwargs.keys() - call.unused:
            return False
        shapes.add(tuple(each.shape for each in tensors_in(inputs)))
        if len(shapes) > 1:
            return True
    return False


def batch_rows(examples: Examples, limit: BatchLimit, may_sort: bool) -> list[Tensor]:
    """Return the rows of each batch of lazy examples, for :func:`read_batches`.

    With ``may_sort``, texts for a pretrained model share a batch with texts of like length, which saves padding. Other
    examples keep their order, because a user's module may compute with its padding.
    """
    if not (may_sort and isinstance(examples.collate, Tokenize)):
        return list(torch.split(torch.arange(len(examples)), limit.read_at_once()))
    if examples not in _ORDERS:
        with seeded(0), examples.naming_errors():
            parts = np.array_split(examples.rows, -(-len(examples) // READ_AT_ONCE))
            lengths = [length for part in parts for length in examples.collate.lengths(examples.items(part))]
        _ORDERS[examples] = torch.tensor(lengths).argsort(stable=True)
    batches = torch.split(_ORDERS[examples], min(limit.examples, SORTED_AT_ONCE))
    # Steps of the golden ratio mix short and long batches evenly, so that the shares of workers take equally long.
    return [batches[each] for each in sorted(range(len(batches)), key=lambda each: each * 0.618034 % 1)]


def read_batches(
    read: Callable[[Tensor], tuple[Any, Tensor]], rows: Tensor, limit: BatchLimit, labels: int | None = None
) -> Iterator[tuple[Any, Tensor]]:
    """Read lazy examples in their order.

    A batch is divided if its examples are longer than those of ``limit``, or if it has more ``labels`` of positions.
    """
    for part in torch.split(rows, limit.read_at_once()):
        batch = read(part)
        examples = len(part)
        if (numbers := _numbers(batch[0])) > limit.numbers:
            examples = len(part) * limit.numbers // numbers
        if labels is not None:  # the logits are padded to the example with the most labels
            examples = min(examples, labels // max(1, int(label_counts(batch[1]).max())))
        if len(part) > max(1, examples):
            del batch
            yield from read_batches(read, part, limit._replace(examples=max(1, examples)), labels)
        else:
            yield batch
            release_after(largest_bytes(batch))


def largest_bytes(value: Any) -> int:
    """Return the size of the largest tensor in a value."""
    return max((each.numel() * each.element_size() for each in tensors_in(value)), default=0)


def _numbers(inputs: Any) -> int:
    return sum(each.numel() for each in tensors_in(inputs))
