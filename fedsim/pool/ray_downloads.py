"""Hands a large model or message to the workers of this machine once, however many tasks download it."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedsim.core.process.memory import LARGE_MODEL
from fedsim.pool.transport import Places, Region, pack
from fedsim.training import TaskInput

MAXIMUM_DOWNLOADS = 3
"""The number of tensors that are shared at a time. Each takes the memory of one more copy."""


@dataclass(slots=True, eq=False)
class Download:
    """A region with one packed tensor. Workers open it only for reading."""

    region: Region
    places: Places
    tensor: Callable[[], Tensor | None]
    """A weak reference to the tensor."""


class SharedDownloads:
    """The downloads of one run. As their tensors never change, the same object has the same content."""

    def __init__(self) -> None:
        self._downloads: list[Download] = []
        """The least recently used one comes first."""

    def share(self, tasks: Sequence[TaskInput], in_use: Collection[Download]) -> tuple[list[Tensor], list[Download]]:
        """Share as many large tensors of a group as there is room for, and return them and their downloads.

        Args:
            tasks: the group.
            in_use: the downloads that a worker may still read.
        """
        tensors: list[Tensor] = []
        shared: list[Download] = []
        for tensor in downloaded_tensors(tasks, LARGE_MODEL):
            download = next((each for each in self._downloads if each.tensor() is tensor), None)
            if download is not None:
                self._downloads.remove(download)
            else:
                download = self._write(tensor, [*in_use, *shared])
            if download is not None:
                self._downloads.append(download)
                tensors.append(tensor)
                shared.append(download)
        return tensors, shared

    def _write(self, tensor: Tensor, in_use: Collection[Download]) -> Download | None:
        """Return a new download; None if all regions are in use, or there is no memory."""
        unused = [each for each in self._downloads if each not in in_use]
        if len(self._downloads) < MAXIMUM_DOWNLOADS:  # there is room to keep those that later tasks may need
            unused = [each for each in unused if each.tensor() is None]
        elif not unused:
            return None
        try:
            if unused:
                self._downloads.remove(unused[0])
                region = unused[0].region
            else:
                region = Region()
            return Download(region, region.write(pack(tensor)), weakref.ref(tensor))
        except OSError:
            return None


def downloaded_tensors(tasks: Sequence[TaskInput], smallest: int) -> list[Tensor]:
    """Return the dense models and messages of tasks that have at least ``smallest`` bytes, each once."""
    tensors = [tensor for task in tasks for tensor in (task.start, *task.message.values())]
    large = [tensor for tensor in tensors if tensor.layout is torch.strided and tensor.nbytes >= smallest]
    return list({id(tensor): tensor for tensor in large}.values())
