"""The mini-batches of the plain loops, which are put together on the device."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import islice

import torch
from torch import Tensor
from torch.nn import functional

Inputs = Tensor | Mapping[str, Tensor]
"""One tensor ``[n, ...]``, or the named arguments of a model of transformers."""

BORDER = 4
"""Pixels by which a crop moves an image at most."""


class Batches:
    """All examples on one device, and the rows that belong to each client.

    Args:
        inputs: the inputs of all examples.
        labels: their classes, ``[n]``.
        rows: the positions of each client's examples.
        size: examples in a mini-batch.
        device: where the loop trains.
    """

    def __init__(self, inputs: Inputs, labels: Tensor, rows: Sequence[Tensor], size: int, device: str) -> None:
        if isinstance(inputs, Tensor):
            self.inputs: Inputs = inputs.to(device)
        else:
            self.inputs = {name: each.to(device) for name, each in inputs.items()}
        self.labels, self.size, self.device = labels.to(device), size, device
        self.rows = [each.to(device) for each in rows]

    def of(self, client: int, steps: int) -> Iterator[tuple[Inputs, Tensor]]:
        """Yield the inputs and labels of each step of a task. Each epoch has a new order."""
        for rows in islice(self._epochs(self.rows[client]), steps):
            yield self.inputs_at(rows), self.labels[rows]

    def inputs_at(self, rows: Tensor) -> Inputs:
        """Return the inputs of one batch."""
        if isinstance(self.inputs, Tensor):
            return self.inputs[rows]
        return {name: each[rows] for name, each in self.inputs.items()}

    def _epochs(self, rows: Tensor) -> Iterator[Tensor]:
        while True:
            yield from rows[torch.randperm(len(rows), device=self.device)].split(self.size)


class AugmentedBatches(Batches):
    """Square images with random crops and flips. They are padded once, and one indexing operation cuts out a batch."""

    def __init__(self, images: Tensor, labels: Tensor, rows: Sequence[Tensor], size: int, device: str) -> None:
        super().__init__(functional.pad(images.to(device), [BORDER] * 4), labels, rows, size, device)
        _, channels, _, width = images.shape
        self._channels = torch.arange(channels, device=device).view(1, -1, 1, 1)
        windows = torch.arange(2 * BORDER + 1).unsqueeze(1) + torch.arange(width)
        self._vertical = windows[:, None, :, None].to(device)
        self._horizontal = torch.cat([windows, windows.flip(1)])[:, None, None, :].to(device)

    def inputs_at(self, rows: Tensor) -> Tensor:
        """Return the images of one batch, each with a crop and a flip of its own."""
        assert isinstance(self.inputs, Tensor)
        vertical, horizontal = (
            windows[torch.randint(len(windows), rows.shape, device=self.device)]
            for windows in (self._vertical, self._horizontal)
        )
        return self.inputs[rows.view(-1, 1, 1, 1), self._channels, vertical, horizontal]
