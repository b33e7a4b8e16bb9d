"""Keeps tensors on a GPU while it has room, then in main memory up to a budget, and further ones in files.

A file is written once and never changed, so checkpoints can refer to it by name instead of containing its tensor. It
has the bytes of one tensor, followed by their CRC-32.
"""

from __future__ import annotations

import contextlib
import math
import os
import re
import secrets
import shutil
import tempfile
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from fedsim.core.disk.files import open_plain, shown, write_new
from fedsim.core.errors import SimulationError, error_text
from fedsim.core.tensors.gpu_memory import DeviceShare

FILE_NAME = re.compile(r"state-[0-9a-f]{32}")

SMALLEST = 4096
"""Tensors with fewer bytes always stay in memory, because a file takes at least this much space."""

CHECKSUM_BYTES = 4


class KeptTensor:
    """A tensor that is in memory, in a file, or both. It never changes.

    Args:
        folder: the folder of the file.
        name: name of the file.
        shape: shape of the tensor.
        dtype: type of its numbers.

    Raises:
        ValueError: if the name is not one of ``FILE_NAME``, which a crafted checkpoint could use to read other files.
    """

    def __init__(self, folder: str, name: str, shape: tuple[int, ...], dtype: torch.dtype) -> None:
        if not FILE_NAME.fullmatch(name):
            raise ValueError(f"{name!r} is not the name of a client's state")
        self.folder, self.name, self.shape, self.dtype = folder, name, shape, dtype
        self.tensor: Tensor | None = None
        """The tensor, if it is in main memory or on a GPU."""
        self.has_file = True
        self.deletion: weakref.finalize[Any, Any] | None = None
        """Deletes the file together with this object; None if a checkpoint refers to the file."""

    @property
    def path(self) -> Path:
        """The path of the file."""
        return Path(self.folder, self.name)

    def write(self) -> None:
        """Write the file, unless it exists; raises OSError."""
        if not self.has_file:
            assert self.tensor is not None
            content = _bytes_of(self.tensor.contiguous().cpu())
            self.path.parent.mkdir(exist_ok=True)
            write_new(self.path, [content, zlib.crc32(content).to_bytes(CHECKSUM_BYTES)])
            self.has_file = True

    def keep_file(self) -> None:
        """Write the file for a checkpoint, whose folder deletes it later; raises OSError."""
        self.write()
        if self.deletion is not None:
            self.deletion.detach()
            self.deletion = None

    def load(self) -> Tensor:
        """Return the tensor, which must not be changed.

        Raises:
            SimulationError: if the file is missing or damaged.
        """
        if self.tensor is not None:
            return self.tensor
        try:
            with open_plain(self.path) as file:
                # The size is compared first, because a crafted checkpoint may state any shape.
                if os.fstat(file.fileno()).st_size == math.prod(self.shape) * self.dtype.itemsize + CHECKSUM_BYTES:
                    tensor = torch.empty(self.shape, dtype=self.dtype)
                    file.readinto(_bytes_of(tensor))
                    if zlib.crc32(_bytes_of(tensor)) == int.from_bytes(file.read()):
                        return tensor
        except OSError as error:
            raise SimulationError(f"{shown(self.path)}: cannot be read: {error.strerror}") from None
        raise SimulationError(f"{shown(self.path)}: is damaged")


def _bytes_of(tensor: Tensor) -> memoryview:
    return tensor.detach().view(-1).view(torch.uint8).numpy().data  # NumPy has no bfloat16


def tensor_of(value: Tensor | KeptTensor) -> Tensor:
    """Return the tensor of a :class:`KeptTensor`, and a tensor itself."""
    return value.load() if isinstance(value, KeptTensor) else value


def loaded(tensors: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return named tensors, with each :class:`KeptTensor` replaced by its tensor."""
    return {name: tensor_of(each) for name, each in tensors.items()}


class MemoryBudget:
    """Decides which tensors stay in memory: each that fits when it is added, until it is no longer used.

    Clients are drawn at random, so moving the least recently used tensors to the disk would save no reads.

    Args:
        limit: bytes of all tensors in main memory.
        folder: where files are written; None for a temporary folder.
        gpu: the device on which tensors stay while it has room; None moves all to main memory.
    """

    def __init__(self, limit: float, folder: Path | None, gpu: torch.device | None = None) -> None:
        self.limit = limit
        self._on_gpu = None if gpu is None else DeviceShare(gpu)
        self.used = 0
        """Bytes of the tensors in main memory."""
        self.added = 0
        """Bytes of all tensors that were ever added."""
        self.has_files = False
        """Whether a tensor has not fitted into memory."""
        self.make_room: Callable[[OSError], bool] = lambda error: False
        """Called if a file cannot be written; returns whether to try again."""
        self._is_temporary = folder is None
        self._folder = tempfile.mkdtemp(prefix="fedsim-state-") if folder is None else str(folder)

    def keep(self, tensors: Mapping[str, Any]) -> dict[str, Any]:
        """Return named tensors, with a :class:`KeptTensor` in place of each but the smallest; see :func:`loaded`.

        Raises:
            SimulationError: if a file cannot be written.
        """
        return {name: self._keep(each) if _fits_file(each) else each for name, each in tensors.items()}

    def _keep(self, tensor: Tensor) -> KeptTensor:
        # A random name is never that of a file of an earlier checkpoint, or of an earlier run in the same folder.
        kept = KeptTensor(self._folder, f"state-{secrets.token_hex(16)}", tuple(tensor.shape), tensor.dtype)
        kept.tensor, kept.has_file = tensor, False
        self.added += tensor.nbytes
        if self._on_gpu is not None and not tensor.is_cpu and self._on_gpu.admit(tensor.nbytes):
            weakref.finalize(kept, self._on_gpu.release, tensor.nbytes)
            return kept
        kept.tensor = tensor.cpu()
        if self.used + tensor.nbytes <= self.limit:
            self._count(tensor.nbytes)
            weakref.finalize(kept, self._count, -tensor.nbytes)
            return kept
        self.has_files = True
        while not kept.has_file:
            try:
                kept.write()
            except OSError as error:
                if not self.make_room(error):
                    raise SimulationError(
                        f"{shown(kept.path.parent)}: the state of a client cannot be written "
                        f"({error.strerror or error_text(error)}); make room there, or raise "
                        "checkpoint.client_gigabytes"
                    ) from error
        kept.tensor, kept.deletion = None, weakref.finalize(kept, _delete, kept.path, os.getpid())
        return kept

    @property
    def outside_files(self) -> int:
        """Bytes of the tensors in main memory and on the GPU."""
        return self.used + (0 if self._on_gpu is None else self._on_gpu.used)

    def _count(self, change: int) -> None:
        self.used += change

    def close(self) -> None:
        """Delete the folder if it is temporary, and drop :attr:`make_room`, which would keep the run in memory."""
        self.make_room = lambda error: False
        if self._is_temporary:
            shutil.rmtree(self._folder, ignore_errors=True)


def _fits_file(value: Any) -> bool:
    return isinstance(value, Tensor) and value.layout is torch.strided and value.nbytes >= SMALLEST


def _delete(path: Path, owner: int) -> None:
    if os.getpid() == owner:  # otherwise this is a forked process, such as that of a data loader
        with contextlib.suppress(OSError):
            path.unlink()


class OnDemand(Mapping[int, Tensor]):
    """Tensors by client, of which each is loaded when it is read, and is not kept.

    Args:
        clients: the keys.
        load: returns the tensor of a client.
    """

    def __init__(self, clients: list[int], load: Callable[[int], Tensor]) -> None:
        self._clients, self._load = dict.fromkeys(clients), load

    def __getitem__(self, client: int) -> Tensor:
        if client not in self._clients:
            raise KeyError(client)
        return self._load(client)

    def __iter__(self) -> Iterator[int]:
        return iter(self._clients)

    def __len__(self) -> int:
        return len(self._clients)
