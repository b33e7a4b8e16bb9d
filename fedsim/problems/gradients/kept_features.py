"""Keeps the features of a frozen backbone, so that it is computed once for each example.

The last bits of torch's results depend on the batch. Therefore features are always computed in the same *block* of
examples, whichever batch needs them: in training some neighbouring examples of one client, in evaluations the batch
itself. A block that was not kept is computed again with the same bits, so results do not depend on the memory.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from functools import partial
from operator import itemgetter
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from fedsim.core.process import cores, usable_memory
from fedsim.core.randomness import has_drawn, seeded
from fedsim.data.batching.batches import Inputs, map_tensors, moved, tensors_in
from fedsim.data.batching.examples import Examples
from fedsim.data.hashing import content_sha256
from fedsim.problems.gradients.backbone import Backbone, Features, NotKeptError, find_backbone
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.text_models.text_batches import shortened, text_arguments
from fedsim.problems.torch_modules.calls import Forward, ModuleCall
from fedsim.problems.torch_modules.frozen import huggingface_packages
from fedsim.problems.torch_modules.modules import computing_in
from fedsim.problems.torch_modules.trial_batch import for_shapes

_Read = Callable[[Tensor], tuple[Any, Tensor]]

BLOCK = 32
"""The largest number of examples in a block of training."""

CLIENT_BYTES = 2**28
"""The blocks of the client that trains are kept beyond the budget. If they are larger than this, each block is one
example, so that a batch never computes more than its own examples."""

_TRIED = 5
"""Number of examples in the trial; a prime, so that a reshaping that mixes up the rows fails."""

_BLOCK_OVERHEAD = 1000
"""Bytes of the Python objects of a block."""


def budget() -> int:
    """Return the bytes that a process keeps for training, and again for evaluations. Each core may have a process."""
    return int(usable_memory() / (6 * cores()))


class _Block(NamedTuple):
    features: Features | None
    shapes: list[tuple[int, ...]]
    """Shapes of the inputs of one example, which include any padding."""


class _Store:
    """Blocks in main memory. The first ones stay, because runs visit their examples in cycles."""

    def __init__(self) -> None:
        self._kept: dict[Hashable, _Block] = {}
        self._free = budget()
        self._outer_state: list[Any] = []

    def forgets(self, backbone: Backbone) -> bool:
        """Drop all blocks if a variable has changed on which they may depend, and return whether it has."""
        if (state := backbone.outer_state()) == self._outer_state:
            return False
        self._kept, self._free, self._outer_state = {}, budget(), state
        return True

    def __reduce__(self) -> tuple[Any, ...]:
        return _Store, ()

    def __call__(self, key: Hashable, compute: Callable[[], _Block]) -> _Block:
        """Return the block of a key."""
        if (block := self._kept.get(key)) is None:
            block = compute()
            if (size := _BLOCK_OVERHEAD + sum(each.nbytes for each in block.features or ())) <= self._free:
                self._kept[key], self._free = block, self._free - size
        return block


def _block(backbone: Backbone, module: nn.Module, call: ModuleCall, inputs: Any, targets: Tensor) -> _Block:
    features = backbone.features(module, partial(call, module, inputs, targets))
    if features and len(features[0]) != len(targets):  # as for a chat of several sequences, which a trial may miss
        features = None
    return _Block(features and tuple(each.cpu() for each in features), _shapes(inputs))


def _shapes(inputs: Any) -> list[tuple[int, ...]]:
    return [tuple(each.shape[1:]) for each in tensors_in(inputs)]


class FrozenBackbone:
    """Tries whether the features of a module can be kept, and computes evaluations with them.

    Args:
        flat: the module, in main memory and with its initial values.
        examples: all training examples.
        read: returns the inputs and targets in some rows of them.
        why_not: a reason for which training cannot keep features; empty if none is known.
        takes_short_texts: whether the trials may shorten the examples.

    Attributes:
        remarks: lines for ``run.log``.
    """

    def __init__(
        self, flat: FlatModule, examples: Tensor | Examples, read: _Read, why_not: str, takes_short_texts: bool
    ) -> None:
        self.in_training: Backbone | None = None
        self.in_evaluation: Backbone | None = None
        self._store = _Store()
        rows = torch.linspace(0, len(examples) - 1, _TRIED).long()
        batch = tried = read(rows)
        if takes_short_texts:
            tried = shortened(flat.module, *batch, count=_TRIED)
        find = partial(find_backbone, flat.module, flat.call, flat.changed_buffers, tried)
        values = tree_leaves((batch[0].args, dict(batch[0].kwargs)) if isinstance(batch[0], Inputs) else batch[0])
        try:
            if not all(isinstance(each, Tensor) for each in values):
                raise NotKeptError("some inputs are no tensors")
            with suppress(NotKeptError):
                self.in_evaluation = find(None)
            if why_not := why_not or _why_not_lazy(examples, rows):
                raise NotKeptError(why_not)
            singles = [read(each) for each in torch.split(rows, 1)]
            if takes_short_texts:
                singles = _single_texts(tried, is_padded=any(_shapes(x) != _shapes(batch[0]) for x, _ in singles))
            self.in_training = find(singles)
        except NotKeptError as error:
            why_not = str(error)
        self.remarks: tuple[str, ...] = ()
        if why_not:
            self.remarks += (f"features of the frozen backbone are not kept in training: {why_not}",)
        if self.in_evaluation is not None:
            self.remarks += (f"evaluations keep the inputs of '{self.in_evaluation.head}', the frozen features",)
        self.ignores_padding, self.example_bytes = False, 0
        if self.in_training is not None:
            with seeded(0), for_shapes(flat.module):
                features = _block(self.in_training, flat.module, flat.call, *batch).features or ()
            has_mask = isinstance(batch[0], Inputs) and "attention_mask" in batch[0].kwargs
            is_pooled = [each.ndim for each in features] == [2]
            self.ignores_padding = has_mask and is_pooled and bool(huggingface_packages(flat.module))
            self.example_bytes = sum(each[0].nbytes for each in features)

    def evaluate(self, flat: FlatModule, inputs: Any, targets: Tensor) -> Forward:
        """Return the forward pass of a module in evaluation mode, on any device, for a batch in main memory."""
        assert self.in_evaluation is not None
        device = flat.values.device
        self._store.forgets(self.in_evaluation)
        tensors = list(tensors_in(inputs))
        if flat.call.labels:  # a decoder reads them
            tensors.append(targets)
        key = device, content_sha256(tensors)
        inputs, targets = moved((inputs, targets), device)
        features = self._store(key, partial(_block, self.in_evaluation, flat.module, flat.call, inputs, targets))[0]
        forward = partial(flat.call, flat.module, inputs, targets)
        if features is None:
            return forward()
        copies = tuple(each.to(device, copy=True) for each in features)  # the head may overwrite its inputs
        return self.in_evaluation.using(flat.module, forward, inputs, copies)


def _single_texts(batch: tuple[Any, Tensor], is_padded: bool) -> list[tuple[Any, Tensor]]:
    """Return each text of a short batch alone; without padding if the data pad only to the longest text of a batch."""
    singles = []
    for row in range(len(batch[1])):
        inputs, targets = map_tensors(batch, itemgetter(slice(row, row + 1)))
        mask = (text_arguments(inputs) or {}).get("attention_mask")
        if is_padded and mask is not None:
            without_padding = itemgetter((slice(None), slice(int(mask.count_nonzero()))))
            inputs = map_tensors(inputs, without_padding)
            if targets.shape == mask.shape:
                targets = without_padding(targets)
        singles.append((inputs, targets))
    return singles


def _why_not_lazy(examples: Tensor | Examples, rows: Tensor) -> str:
    """Return why lazy examples may differ between two readings, or have another order in a batch; empty if not."""
    if not isinstance(examples, Examples):
        return ""
    package = str(getattr(examples.collate, "__module__", "")).partition(".")[0]
    if examples.collate is not None and package not in ("fedsim", "transformers"):
        return "the data have a collate function"
    with seeded(0), examples.naming_errors():
        examples.joined(examples.items(examples.rows[rows.numpy()]))
        if has_drawn(0, torch.device("cpu")):
            return "the data have random transformations (augmentation)"
        return ""


class TrainingFeatures:
    """Computes the loss of batches from kept features.

    Args:
        frozen: a backbone whose features can be kept in training.
        samples: number of examples of each client, ``[clients]``.
        read_by_task: how many examples a task of each client processes, ``[clients]``.
    """

    def __init__(self, frozen: FrozenBackbone, samples: NDArray[np.int64], read_by_task: NDArray[np.int64]) -> None:
        assert frozen.in_training is not None
        self.backbone, self._ignores_padding = frozen.in_training, frozen.ignores_padding
        # A task that reads few of its client's examples would compute a block for each of them.
        has_blocks = (2 * read_by_task >= samples) & (samples * frozen.example_bytes <= CLIENT_BYTES)
        blocks = np.maximum(-(-samples // BLOCK), 1)
        self._samples, self._sizes = samples, np.where(has_blocks, -(-samples // blocks), 1)
        self.client_bytes = int((samples * has_blocks).max(initial=0)) * frozen.example_bytes
        """The size of the blocks that are kept beyond the budget."""
        self._store = _Store()
        self._client, self._of_client = -1, dict[int, _Block]()

    def __copy__(self) -> TrainingFeatures:
        """Return an object for another thread, which shares the kept blocks."""
        other = object.__new__(TrainingFeatures)
        vars(other).update(vars(self), _client=-1, _of_client={})
        return other

    def has(self, client: int) -> bool:
        """Return whether the first block of a client is kept."""
        return (client, 0) in self._store._kept

    def loss(
        self, flat: FlatModule, client: int, positions: Tensor | None, read: _Read,
        module: nn.Module, batch: Batch,
    ) -> Tensor:  # fmt: skip
        """Return the mean loss of a batch.

        Args:
            flat: the module on the device of the batch.
            client: the client's id.
            positions: the batch among the client's examples; None for all.
            read: returns the inputs and targets at any such positions.
            module: the module of ``flat``.
            batch: the examples at ``positions``.
        """
        count, size, device = int(self._samples[client]), int(self._sizes[client]), batch.targets.device
        if self._store.forgets(self.backbone) or client != self._client or size == 1:
            self._client, self._of_client = client, {}
        places = [divmod(each, size) for each in (range(count) if positions is None else positions.tolist())]

        def compute(number: int) -> _Block:
            examples = read(torch.arange(number * size, min(count, (number + 1) * size)))
            with computing_in(flat.precision, device):
                return _block(self.backbone, module, flat.call, *examples)

        shapes = _shapes(batch.inputs)
        for number in dict(places):
            if number not in self._of_client:
                self._of_client[number] = self._store((client, number), partial(compute, number))
            block = self._of_client[number]
            if block.features is None or not (self._ignores_padding or block.shapes == shapes):
                return batch.loss(module)
        blocks: list[Any] = [self._of_client[number].features for number, _ in places]
        features = tuple(
            moved(torch.stack([block[at][row] for block, (_, row) in zip(blocks, places, strict=True)]), device)
            for at in range(len(blocks[0]))
        )
        return batch.loss_of(self.backbone.using(module, partial(batch.forward, module), batch.inputs, features))
