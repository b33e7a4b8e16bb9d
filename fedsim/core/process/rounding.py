"""Describes the arithmetic of this process, on which the last bits of results depend."""

from __future__ import annotations

import hashlib
import platform
from collections.abc import Iterator, Sequence
from functools import cache

from fedsim.core import __version__
from fedsim.core.process.products import TORCH, multiplying_by
from fedsim.core.process.settings import process_settings

PRODUCTS = ((10, 784, 200), (50, 200, 10), (128, 784, 512))
"""Rows, inputs and outputs of the matrix products that :func:`arithmetic` computes."""

LARGE_PRODUCTS = ((128, 784, 512), (100, 384, 200))
"""The same for another library than torch's default. It gets only large products, and rounds their number of rows."""


def arithmetic(library: str = TORCH) -> dict[str, str]:
    """Return versions and properties of the machine: processes with equal values compute bit-identical results.

    ``matrix_products`` is a hash of some results, because the instruction set alone does not determine which algorithm
    a library uses. It also covers the ``library`` for large products, which must be usable in this process.
    """
    return _arithmetic(repr(process_settings()), library)


@cache
def _arithmetic(settings: str, library: str) -> dict[str, str]:
    import numpy as np
    import torch

    total, threads = hashlib.sha256(), torch.get_num_threads()
    torch.set_num_threads(1)
    total.update(b"".join(_results(PRODUCTS)))
    if library != TORCH:
        with multiplying_by(library):
            total.update(b"".join([library.encode(), *_results(LARGE_PRODUCTS)]))
    torch.set_num_threads(threads)
    return {
        "fedsim": __version__,
        "python": platform.python_version(),
        "torch": torch.__version__,
        "numpy": np.__version__,
        "machine": platform.machine(),
        "instruction_set": torch.backends.cpu.get_cpu_capability(),
        "matrix_products": total.hexdigest()[:12],
    }


def _results(products: Sequence[tuple[int, int, int]]) -> Iterator[bytes]:
    import torch

    for rows, inputs, outputs in products:
        x = torch.linspace(-1, 1, rows * inputs).sin().reshape(rows, inputs)
        y = x @ torch.linspace(-2, 2, outputs * inputs).cos().reshape(outputs, inputs).T
        for each in (y, y.tanh(), y.log_softmax(1), y.sum(0), y.T @ x):
            yield each.numpy().tobytes()
