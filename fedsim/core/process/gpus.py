"""The GPUs that this process may use, and how it gives some of them to another process."""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

VISIBLE = "CUDA_VISIBLE_DEVICES"

SLICE_PREFIX = "MIG-"
"""How the name of a MIG slice begins. A process can use only one slice, however many :data:`VISIBLE` lists."""

LISTING_SECONDS = 30.0
"""How long ``nvidia-smi`` may take."""

_OF_SWEEP = [0]
"""The argument of :func:`note_gpus_of_sweep`."""


def numbered_gpus() -> list[str]:
    """Return the names of ``cuda:0``, ``cuda:1`` and so on, as entries of :data:`VISIBLE`."""
    import torch

    count = torch.cuda.device_count()
    if VISIBLE not in os.environ:
        return [str(number) for number in range(count)]
    # Torch keeps its count if the program changes the variable after its first use of CUDA. New processes do not.
    return _listed()[:count]


def visible_gpus() -> list[str]:
    """Return the names of all GPUs or MIG slices among which this process may divide its child processes."""
    gpus = numbered_gpus()
    if not gpus:
        return []
    if VISIBLE not in os.environ:
        return _slices_of_machine() or gpus
    return [name for name in _listed() if name.startswith(SLICE_PREFIX)] or gpus


def _listed() -> list[str]:
    return [name.strip() for name in os.environ[VISIBLE].split(",") if name.strip()]


def _slices_of_machine() -> list[str]:
    try:
        listing = subprocess.run(
            ["nvidia-smi", "-L"], capture_output=True, text=True, timeout=LISTING_SECONDS, check=True
        )
    except (OSError, subprocess.SubprocessError):  # AMD's GPUs and some containers lack this program
        return []
    return re.findall(rf"\(UUID: ({SLICE_PREFIX}[^)]+)\)", listing.stdout)


@contextmanager
def showing_gpus(names: Sequence[str]) -> Iterator[None]:
    """Within the block, new processes see only these GPUs. Without any names, nothing changes."""
    before = os.environ.get(VISIBLE)
    if names:
        os.environ[VISIBLE] = ",".join(names)
    try:
        yield
    finally:
        if before is None:
            os.environ.pop(VISIBLE, None)
        else:
            os.environ[VISIBLE] = before


def note_gpus_of_sweep(count: int) -> None:
    """In the process of a run that sees only its share, store how many GPUs its whole sweep has."""
    _OF_SWEEP[:] = [count]


def gpus_of_sweep() -> int:
    """Return the number of :func:`note_gpus_of_sweep`; 0 if this process has no share of a sweep's GPUs."""
    return _OF_SWEEP[0]
