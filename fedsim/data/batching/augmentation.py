"""Changes the images of each training batch at random."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.data.batching.batches import moved
from fedsim.data.preprocessing.labels import IGNORED

AUGMENTATIONS = ("crop", "flip")

BORDER = 8
"""``crop`` moves an image by up to this fraction of its size: 4 pixels of 32, as is usual for CIFAR."""

SLICED_FROM = 700
"""On a CPU, images with at least so many numbers are cut one by one. For CIFAR, ``gather`` takes twice as long."""


def check_augment(augment: Any) -> tuple[str, ...] | None:
    """Check the setting ``augment``, one name or a list, and return the names; None if there are none."""
    if augment is None:
        return None
    names = augment if isinstance(augment, Sequence) and not isinstance(augment, str) else [augment]
    checked = tuple(check_choice("augment", each, AUGMENTATIONS) for each in names)
    if len(set(checked)) < len(checked):
        raise ConfigError(f"augment={list(checked)}: has a name twice")
    return checked or None


def augmented(images: Tensor, targets: Tensor, names: Sequence[str], seed: int) -> tuple[Tensor, Tensor]:
    """Return a changed copy of a batch. Each image gets its own random numbers, which depend only on ``seed``.

    ``crop`` pads an image with zeros, the mean colour of standardised images, and cuts out a part of the old size.
    ``flip`` mirrors half of the images from left to right.

    Args:
        images: ``[n, channels, height, width]``.
        targets: ``[n, ...]``. Masks ``[n, ..., height, width]`` are moved and mirrored with their images.
        names: some of ``AUGMENTATIONS``.
        seed: seed of the random numbers, which are drawn on the CPU, so that they are the same for all devices.
    """
    return augmented_together(images, targets, names, [(len(images), seed)])


def augmented_together(
    images: Tensor, targets: Tensor, names: Sequence[str], batches: Sequence[tuple[int, int]]
) -> tuple[Tensor, Tensor]:
    """Return :func:`augmented` of several consecutive batches, given the length and the seed of each."""
    n, size = len(images), images.shape[-2:]
    borders = [max(1, each // BORDER) if "crop" in names else 0 for each in size]
    tops, lefts, coins = _draws(batches, borders)
    # The rows [n, height] and columns [n, width] of the padded image that each result has.
    rows, columns = torch.arange(size[0]) + tops, torch.arange(size[1]) + lefts
    if "flip" in names:
        columns = columns.where(coins < 0.5, columns.flip(1))
    rows, columns = moved((rows, columns), images.device)

    def cut(batch: Tensor, padding: int = 0) -> Tensor:
        is_plain = type(batch) is Tensor and batch.is_cpu and batch.dtype is torch.float32 and not batch.requires_grad
        if is_plain and batch.numel() >= n * SLICED_FROM:
            return _sliced(batch, rows, columns, borders)
        pixels = (rows[:, :, None] * (size[1] + 2 * borders[1]) + columns[:, None, :]).view(n, 1, -1)
        padded = functional.pad(batch, (borders[1], borders[1], borders[0], borders[0]), value=padding)
        channels = padded.reshape(n, -1, padded.shape[-2] * padded.shape[-1])
        return channels.gather(2, pixels.expand(-1, channels.shape[1], -1)).view(batch.shape)

    if targets.ndim < 3:
        return cut(images), targets
    if targets.shape[-2:] != size:
        raise ConfigError(
            f"data.augment: masks {list(targets.shape[1:])} must have the size of their images, {list(size)}"
        )
    return cut(images), cut(targets, padding=IGNORED if targets.dtype is torch.int64 else 0)


def _draws(batches: Sequence[tuple[int, int]], borders: Sequence[int]) -> list[Tensor]:
    """Return the first row, the first column and a uniform number for each image of some batches, each ``[n, 1]``."""
    generator, drawn = torch.Generator(), []
    for length, seed in batches:
        generator.manual_seed(seed)
        corners = [torch.randint(2 * border + 1, (length, 1), generator=generator) for border in borders]
        drawn.append((*corners, torch.rand(length, 1, generator=generator)))
    return [torch.cat(parts) for parts in zip(*drawn, strict=True)]


def _sliced(batch: Tensor, rows: Tensor, columns: Tensor, borders: Sequence[int]) -> Tensor:
    """Return these rows and columns of each image, padded with zeros. The one padded image stays in the cache."""
    height, width = batch.shape[-2:]
    padded = np.zeros((*batch.shape[1:-2], height + 2 * borders[0], width + 2 * borders[1]), np.float32)
    middle = padded[..., borders[0] : borders[0] + height, borders[1] : borders[1] + width]
    result = batch.new_empty(batch.shape)  # by torch, whose last bits depend on the alignment
    corners = zip(rows[:, 0].tolist(), columns[:, 0].tolist(), columns[:, -1].tolist(), strict=True)
    for image, target, (top, first, last) in zip(batch.numpy(), result.numpy(), corners, strict=True):
        middle[...] = image
        if first <= last:
            target[...] = padded[..., top : top + height, first : last + 1]
        else:
            target[..., ::-1] = padded[..., top : top + height, last : first + 1]
    return result
