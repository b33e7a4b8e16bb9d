"""Lets the runs of one command load and hash equal data once.

The first process that needs a data set saves it in a temporary folder. The others map this file into their memory, copy
on write: they share its pages, and a run that changes its examples changes only its own. So the runs also get the
version that the command has read first, if the user replaces the files meanwhile.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import torch

from fedsim.configuration.assemble import Assembly
from fedsim.core.errors import warn_once
from fedsim.core.messages.repeats import run_warnings
from fedsim.core.process import usable_memory
from fedsim.core.process.settings import process_settings
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.data.dataset import Dataset
from fedsim.data.loading import LOADER, load_and_hash
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.fitting import FIT
from fedsim.data.tables.reading.folders import matches
from fedsim.sweeps.one_run.temporary import temporary_folder

DATA_FOLDER: ContextVar[Path | None] = ContextVar("data_folder", default=None)
"""The temporary folder of the present command; None if it shares no data."""

LARGEST_SHARE = 0.25
"""The share of the free disk space that the folder may take; also of the memory, in which it may lie."""


@contextlib.contextmanager
def sharing_data() -> Iterator[None]:
    """Context of a command whose runs share their data."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # each run then loads its own
            folder = stack.enter_context(temporary_folder("fedsim-data-"))
            stack.callback(DATA_FOLDER.reset, DATA_FOLDER.set(folder))
        yield


@contextlib.contextmanager
def with_shared_data(assembly: Assembly) -> Iterator[None]:
    """Context in which the problem of a run gets the shared data.

    A user's source gets none, because it may read any file, or the seed. Nor does a user's problem, whose hash depends
    on which of its attributes are the same object.
    """
    folder = DATA_FOLDER.get()
    if folder is None or not all(is_fedsim(assembly.config[each]["_target_"]) for each in ("problem", "data")):
        yield
        return
    token = LOADER.set(_SharedLoader(folder, getattr(assembly.problem, "data", None), assembly.config["data"]))
    try:
        yield
    finally:
        LOADER.reset(token)


class _SharedLoader:
    """Reads one source, which was built from ``settings``, through a folder."""

    def __init__(self, folder: Path, source: Any, settings: Any) -> None:
        self._folder, self._source, self._settings = folder, source, settings

    def __call__(self, source: Any, targets: str, encoding: Encoding | None) -> tuple[Dataset, str]:
        if source is not self._source or encoding is not None or getattr(source, "lazy", False):
            return load_and_hash(source, targets, encoding)
        key = repr([self._settings, targets, FIT.get(), process_settings()])
        path = self._folder / hashlib.sha256(key.encode()).hexdigest()
        if path.exists():
            data, sha256, warned = torch.load(path, mmap=True, weights_only=False)  # only this user can write here
            for text in warned:
                warn_once(text)
            return data, sha256
        with run_warnings() as warned:
            data, sha256 = load_and_hash(source, targets, encoding)
        if data.is_lazy:  # texts, which take about as much as their files
            size = _size_of_files(source)
        else:
            size = data.train_x.nbytes + data.test_x.nbytes
        with contextlib.suppress(OSError, RuntimeError):  # torch raises the second for a full disk
            if self._has_room(size):
                draft = path.with_suffix(f".{os.getpid()}")
                torch.save((data, sha256, list(warned)), draft)
                draft.replace(path)
        return data, sha256

    def _has_room(self, size: int) -> bool:
        size += sum(each.stat().st_size for each in self._folder.iterdir())
        return size <= LARGEST_SHARE * min(shutil.disk_usage(self._folder).free, usable_memory())


def _size_of_files(source: Any) -> int:
    """Return the bytes of the files that a source reads."""
    places = [each for name in ("path", "images") if (place := getattr(source, name, None)) for each in matches(place)]
    files = [file for each in map(Path, places) for file in (each, *each.rglob("*")) if file.is_file()]
    return sum(each.stat().st_size for each in files)
