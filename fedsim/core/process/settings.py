"""The settings of torch and NumPy that hold for a whole process and may change its results."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial, reduce
from typing import Any

_FLAGS = (
    "fp32_precision", "mkldnn.matmul.fp32_precision", "mkldnn.conv.fp32_precision", "mkldnn.rnn.fp32_precision",
    "cuda.matmul.fp32_precision", "mkldnn.enabled", "mkldnn.deterministic", "cudnn.enabled", "opt_einsum.enabled",
    "opt_einsum.strategy", "cudnn.benchmark", "cudnn.deterministic", "cudnn.fp32_precision",
    "cudnn.conv.fp32_precision", "cudnn.rnn.fp32_precision",
)  # fmt: skip
"""Attributes below ``torch.backends``. The first five also hold what ``set_float32_matmul_precision`` has set."""


def flushes_denormals() -> bool:
    """Return whether ``torch.set_flush_denormal`` is on, which is a state of each thread."""
    return sys.float_info.min / 2 == 0


@contextmanager
def flushing_denormals() -> Iterator[None]:
    """A context in which this thread treats subnormal numbers as zero."""
    import torch

    before = flushes_denormals()
    torch.set_flush_denormal(True)
    try:
        yield
    finally:
        torch.set_flush_denormal(before)


def process_settings() -> dict[str, Any]:
    """Return the settings of this process, for :func:`adopt_settings` in another."""
    return {name: get() for name, (get, _) in _accessors().items()}


def adopt_settings(settings: Mapping[str, Any]) -> None:
    """Give this process the :func:`process_settings` of another."""
    for name, (get, assign) in _accessors().items():
        if settings.get(name) is not None and get() != settings[name]:  # some assignments import large parts of torch
            assign(settings[name])


def _allows_tf32(cudnn: Any) -> bool | None:
    try:
        return bool(cudnn.allow_tf32)
    except RuntimeError:  # torch rejects this older flag once a program has set `fp32_precision`
        return None


def _accessors() -> dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]]:
    import numpy as np
    import torch

    backends: Any = torch.backends
    found: dict[str, tuple[Callable[[], Any], Callable[[Any], Any]]] = {
        "default dtype": (torch.get_default_dtype, torch.set_default_dtype),
        "deterministic": (torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        "anomalies": (torch.is_anomaly_enabled, torch.set_anomaly_enabled),
        "denormals": (flushes_denormals, torch.set_flush_denormal),
        "fast attention": (backends.mha.get_fastpath_enabled, backends.mha.set_fastpath_enabled),
        "errors of NumPy": (np.geterr, lambda errors: np.seterr(**errors)),
        "TF32 of cuDNN": (partial(_allows_tf32, backends.cudnn), partial(setattr, backends.cudnn, "allow_tf32")),
    }
    for kind in ("flash", "mem_efficient", "math", "cudnn"):  # a CPU follows them, too
        found[kind] = getattr(backends.cuda, f"{kind}_sdp_enabled"), getattr(backends.cuda, f"enable_{kind}_sdp")
    for flag in _FLAGS:
        *path, name = flag.split(".")
        owner = reduce(lambda outer, inner: getattr(outer, inner, None), path, backends)
        if hasattr(owner, name):  # older releases of torch lack some
            found[flag] = partial(getattr, owner, name), partial(setattr, owner, name)
    return found
