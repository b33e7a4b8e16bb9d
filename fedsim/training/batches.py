"""Mini-batches: which examples several clients train on in each local step.

Clients are trained together in a **stack**, whose tensors have one row per client. :class:`StackBatches` yields the
batches of a stack, one step at a time or in blocks of many steps.

In one step, the batches of all clients must have the same size. Therefore smaller batches are **padded**: one of their
examples is repeated, with weight 0. Which examples a client uses in a step depends only on the client, on how many
tasks it had before, and on the step. It never depends on the other clients of the stack.
"""

from __future__ import annotations

import copy
import itertools
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedsim.client.context import ExampleChoice
from fedsim.core.process.threads import stop_if_cancelled
from fedsim.core.randomness import Randomness
from fedsim.core.tensors.device_copies import moved

Integers: TypeAlias = NDArray[np.int64]

ExamplesOf: TypeAlias = Callable[[Integers], Tensor]
"""A function that returns the examples of clients, given their ids ``[k]``: all examples of the first client, then all
of the second, and so on. Each example is given by its position in the data set."""

EXAMPLES_AT_ONCE = 2**16
"""How many examples are looked up at once, roughly: few enough for the processor's cache, and so many that the fixed
cost of a lookup does not matter."""


class Batch(NamedTuple):
    """The examples of one local step, for the first ``k`` clients of a stack."""

    examples: Tensor
    """``[k, size]``: positions in the data set."""
    scale: Tensor
    """``[k, size, 1]``: the factor of each example's loss in the mean loss of its client; 0 for padding."""

    @property
    def client_count(self) -> int:
        """The number ``k`` of clients."""
        return len(self.examples)


class Block(NamedTuple):
    """The examples of ``t`` consecutive local steps, for all ``n`` clients of a stack."""

    examples: Tensor
    """``[t, n, size]``, as in :class:`Batch`."""
    scale: Tensor
    """``[t, n, size, 1]``, as in :class:`Batch`."""
    running: Tensor
    """``[t]``: how many clients still train in each step. They are the first rows of the stack."""


def padded_size(batch_size: int | None, samples: int) -> int:
    """Return the size to which the batches of a client are padded.

    This is the batch size, or the client's number of examples if that is less. The number of examples is rounded up: to
    a multiple of 2, from 16 examples on to a multiple of 4, from 32 on to a multiple of 8, and so on. So there are few
    sizes, and clients with different numbers of examples can share a stack. From 4 examples on, padding adds less than
    a quarter. The result is at least 2.

    Args:
        batch_size: batch size of the local rule; None if each step takes all examples of the client.
        samples: number of examples of the client.
    """
    if batch_size is not None and samples >= batch_size:
        return max(batch_size, 2)
    unit = 1 << max(samples.bit_length() - 3, 1)
    size = math.ceil(max(samples, 1) / unit) * unit
    return size if batch_size is None else max(min(size, batch_size), 2)


class StackBatches:
    """The batches of all local steps of a stack.

    In each epoch, a client goes through its examples in a new random order; the last batch may be smaller. If a batch
    holds all examples of a client, they stay in their stored order: shuffling would take time and change nothing.

    All clients must have the same :func:`padded_size`, and must be sorted by their number of steps, largest first.

    Args:
        clients: client ids, ``[n]``.
        earlier_tasks: how many tasks each client had before, ``[n]``.
        samples: number of examples of each client, ``[n]``.
        steps: number of local steps of each client, ``[n]``; 0 for clients without examples.
        batch_size: batch size of the local rule; None if each step takes all examples of a client.
        examples_of: looks up the examples of clients; None if nothing is trained, so that there are no batches.
        randomness: source of the run's random numbers.
    """

    def __init__(
        self, clients: Integers, earlier_tasks: Integers, samples: Integers, steps: Integers, batch_size: int | None,
        examples_of: ExamplesOf | None, randomness: Randomness,
    ) -> None:  # fmt: skip
        self.clients, self.earlier_tasks, self.samples, self.steps = clients, earlier_tasks, samples, steps
        self.examples_of = examples_of
        self.randomness = randomness
        self.batch_sizes = samples if batch_size is None else np.full(len(clients), batch_size)
        """``[n]``: number of examples in each batch of an epoch except the last, which has the remaining examples."""
        self.batches_per_epoch = np.maximum(-(-samples // np.maximum(self.batch_sizes, 1)), 1)  # the division rounds up
        """``[n]``: number of batches in an epoch."""
        self.padded_size = padded_size(batch_size, int(samples[0]))
        self.choose: ExampleChoice | None = None
        """Chooses the examples for each pass of a client over its data; None if a pass has all examples."""
        self.keeps_rows = False
        """Whether the examples of a batch stay in main memory, for ``Engine.reads_main_memory``."""
        self.drop_last = False
        """Whether a pass over chosen examples leaves out its smaller last batch, unless it is the only one."""
        self._all_steps: tuple[Integers, Integers] | None = None
        """The result of :meth:`_padded_batches` for all steps, if :meth:`split` has computed it in advance."""

    def split(self, size: int) -> Iterator[StackBatches]:
        """Divide the stack into smaller stacks of ``size`` consecutive clients, and yield the batches of each.

        The last stack may have fewer clients.
        """
        if self.examples_of is not None:
            total_steps = int(self.steps[0])  # the first client has the most steps
            if 0 < total_steps * self.padded_size * len(self.clients) <= EXAMPLES_AT_ONCE:
                # Look up the examples of all stacks at once: for short tasks, a lookup takes longer than the training.
                step_numbers = np.arange(total_steps)[:, None]
                self._all_steps = self._padded_batches(step_numbers, self.examples_of(self.clients).numpy())
        for first in range(0, len(self.clients), size):
            rows = slice(first, first + size)
            part = copy.copy(self)
            for name in ("clients", "earlier_tasks", "samples", "steps", "batch_sizes", "batches_per_epoch"):
                setattr(part, name, getattr(self, name)[rows])
            if self._all_steps is not None:
                examples, counts = self._all_steps
                part._all_steps = examples[:, rows], counts[:, rows]
            yield part

    def first_steps(self, count: int) -> StackBatches:
        """Return the same batches, but at most ``count`` for each client."""
        shorter = copy.copy(self)
        shorter.steps = np.minimum(self.steps, count)
        return shorter

    def batches(self, like: Tensor) -> Iterator[Batch]:
        """Yield the batch of each step for the clients that still train, with the device and dtype of ``like``."""
        for examples, scale, running in self.blocks(like):
            for step, k in enumerate(running.tolist()):
                stop_if_cancelled()
                yield Batch(examples[step, :k], scale[step, :k])

    def blocks(self, like: Tensor) -> Iterator[Block]:
        """Yield all steps in blocks of consecutive steps, with the device and dtype of ``like``."""
        for examples, counts, running in self._array_blocks():
            stop_if_cancelled()
            scale = self._scale(counts, like)
            rows = torch.from_numpy(examples)
            yield Block(rows if self.keeps_rows else moved(rows, like.device), scale, torch.from_numpy(running))

    def unpadded(self) -> Iterator[Tensor]:
        """Yield the examples of each step without padding, for a stack of one client."""
        for examples, counts, _ in self._array_blocks():
            for batch, count in zip(torch.from_numpy(examples[:, 0]), counts[:, 0].tolist(), strict=True):
                stop_if_cancelled()
                yield batch[:count]

    def unpadded_rows(self) -> Iterator[list[Integers]]:
        """Yield for each step the examples of each client that still trains, without padding."""
        for examples, counts, running in self._array_blocks():
            for rows, lengths, k in zip(examples, counts.tolist(), running.tolist(), strict=True):
                stop_if_cancelled()
                yield [row[:length] for row, length in zip(rows[:k], lengths, strict=False)]

    def _array_blocks(self) -> Iterator[tuple[Integers, Integers, Integers]]:
        """Yield for each block the result of :meth:`_padded_batches`, and how many clients train in each step."""
        total_steps = int(self.steps[0])  # the first client has the most steps
        if self.examples_of is None or not total_steps:
            return
        if self.choose is not None:
            yield from self._chosen_blocks(total_steps, self.examples_of(self.clients).numpy(), self.choose)
            return
        if self._all_steps is not None:
            examples, counts = self._all_steps
            running = (self.steps > np.arange(total_steps)[:, None]).sum(axis=1)
            yield examples[:total_steps], counts[:total_steps], running
            return
        all_examples = self.examples_of(self.clients).numpy()
        # An epoch that spans two blocks must be shuffled twice. So each block ends together with an epoch of the client
        # that has the longest epochs.
        longest_epoch = int(self.batches_per_epoch.max())
        epochs_per_block = max(1, EXAMPLES_AT_ONCE // (len(self.clients) * self.padded_size * longest_epoch))
        steps_per_block = longest_epoch * epochs_per_block
        for first in range(0, total_steps, steps_per_block):
            step_numbers = np.arange(first, min(first + steps_per_block, total_steps))[:, None]
            yield *self._padded_batches(step_numbers, all_examples), (self.steps > step_numbers).sum(axis=1)

    def _chosen_blocks(
        self, total_steps: int, all_examples: Integers, choose: ExampleChoice
    ) -> Iterator[tuple[Integers, Integers, Integers]]:
        """Yield the result of :meth:`_array_blocks` for batches from the examples that ``choose`` returns."""
        begins = _begins(self.samples)
        examples_of = [all_examples[begin : begin + n] for begin, n in zip(begins, self.samples, strict=True)]
        batches_of = [self._chosen_batches(row, examples, choose) for row, examples in enumerate(examples_of)]
        steps_per_block = max(1, EXAMPLES_AT_ONCE // (len(self.clients) * self.padded_size))
        for first in range(0, total_steps, steps_per_block):
            step_numbers = np.arange(first, min(first + steps_per_block, total_steps))
            examples = np.zeros((len(step_numbers), len(self.clients), self.padded_size), dtype=np.int64)
            counts = np.ones((len(step_numbers), len(self.clients)), dtype=np.int64)
            for row, batches in enumerate(batches_of):
                for step, batch in zip(range(min(len(step_numbers), self.steps[row] - first)), batches, strict=False):
                    counts[step, row] = len(batch)
                    examples[step, row, : len(batch)] = batch
                    examples[step, row, len(batch) :] = batch[-1]
            yield examples, counts, (self.steps > step_numbers[:, None]).sum(axis=1)

    def _chosen_batches(self, row: int, examples: Integers, choose: ExampleChoice) -> Iterator[Integers]:
        """Yield the batches of one client without end. If all examples are chosen, they are the usual batches.

        Args:
            row: the client's row in the stack.
            examples: all examples of the client.
            choose: chooses the examples of each pass.
        """
        client, earlier_tasks, size = self.clients[row], self.earlier_tasks[row], self.batch_sizes[row]
        step = 0
        for epoch in itertools.count():
            chosen = choose(row, step)
            if len(chosen) > size:
                chosen = chosen[self.randomness("batches", client, earlier_tasks, epoch).permutation(len(chosen))]
                chosen = chosen[: len(chosen) // size * size] if self.drop_last else chosen
            for begin in range(0, len(chosen), size)[: self.batches_per_epoch[row]]:
                yield examples[chosen[begin : begin + size]]
                step += 1

    def _padded_batches(self, step_numbers: Integers, all_examples: Integers) -> tuple[Integers, Integers]:
        """Return the padded batches of consecutive steps.

        Args:
            step_numbers: numbers of the steps, ``[t, 1]``.
            all_examples: the examples of all clients, one client after another.

        Returns:
            The examples ``[t, n, padded_size]``, and how many of them are no padding, ``[t, n]``. For steps after the
            last step of a client, its examples are arbitrary.
        """
        # In which epochs each client makes these steps, [n]. A client that has made all its steps needs no epoch.
        first_epoch = step_numbers[0] // self.batches_per_epoch
        last_epoch = np.minimum(step_numbers[-1], self.steps - 1) // self.batches_per_epoch
        epoch_counts = np.where(self.steps > step_numbers[0], last_epoch - first_epoch + 1, 0)
        shuffled, epoch_begins = self._shuffle(first_epoch, epoch_counts, all_examples)
        # For each step and client, [t, n]: the epoch; which batch of this epoch it is; and where the epoch is among all
        # epochs, and the batch in `shuffled`.
        is_running = self.steps > step_numbers
        epoch, batch_in_epoch = np.divmod(step_numbers, self.batches_per_epoch)
        epoch_index = np.where(is_running, _begins(epoch_counts) + epoch - first_epoch, 0)
        examples_before = batch_in_epoch * self.batch_sizes
        batch_begins = np.where(is_running, epoch_begins[epoch_index] + examples_before, 0)
        counts = np.where(is_running, np.minimum(self.samples - examples_before, self.batch_sizes), 1)
        # Padding repeats the last example of the batch. An example of another client could contain NaN, which would
        # spread to this client, because 0 * NaN is NaN.
        offsets = np.minimum(np.arange(self.padded_size), counts[:, :, None] - 1)
        return shuffled[batch_begins[:, :, None] + offsets], counts

    def _shuffle(
        self, first_epoch: Integers, epoch_counts: Integers, all_examples: Integers
    ) -> tuple[Integers, Integers]:
        """Return the clients' examples in the order of each epoch.

        Args:
            first_epoch: the first epoch that each client needs, ``[n]``.
            epoch_counts: how many epochs each client needs, ``[n]``.
            all_examples: the examples of all clients, one client after another.

        Returns:
            The examples of all these epochs, sorted by client and then by epoch; and the index at which each epoch
            begins.
        """
        row = np.repeat(np.arange(len(epoch_counts)), epoch_counts)  # the client of each epoch, as a row of the stack
        epoch = first_epoch[row] + _positions_in_parts(epoch_counts)
        sizes = self.samples[row]
        positions = _positions_in_parts(sizes)  # of each example among the examples of its client
        needs_shuffling = (self.samples > self.batch_sizes)[row]
        if needs_shuffling.any():
            rows = row[needs_shuffling]
            keys = self.randomness("batches", self.clients[rows], self.earlier_tasks[rows], epoch[needs_shuffling])
            positions[np.repeat(needs_shuffling, sizes)] = keys.permutations(sizes[needs_shuffling])
        client_begins = _begins(self.samples)[row]
        return all_examples[np.repeat(client_begins, sizes) + positions], _begins(sizes)

    def _scale(self, counts: Integers, like: Tensor) -> Tensor:
        """Return ``scale [t, n, padded_size, 1]`` for batches with ``counts [t, n]`` examples that are no padding."""
        shape = (*counts.shape, self.padded_size, 1)
        if counts.min() == counts.max() == self.padded_size:
            return like.new_full((1, 1, 1, 1), 1.0 / self.padded_size).expand(shape)
        scale = np.where(np.arange(self.padded_size) < counts[:, :, None], 1.0 / counts[:, :, None], 0.0)
        return moved(torch.from_numpy(scale).to(like.dtype), like.device).unsqueeze(3)


def _begins(sizes: Integers) -> Integers:
    """Return the index at which each part begins in an array that consists of parts of these sizes."""
    begins: Integers = np.cumsum(sizes) - sizes
    return begins


def _positions_in_parts(sizes: Integers) -> Integers:
    """Return ``0 .. size - 1`` for each size, one after another."""
    return np.arange(sizes.sum()) - np.repeat(_begins(sizes), sizes)
