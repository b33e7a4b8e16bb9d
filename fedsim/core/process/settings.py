"""The settings of torch and NumPy that hold for a whole process and may change its results."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial, reduce
from typing import Any, NamedTuple

_FLAGS = (
    "fp32_precision", "cudnn.fp32_precision", "cudnn.conv.fp32_precision", "cudnn.rnn.fp32_precision",
    "cuda.matmul.fp32_precision", "mkldnn.matmul.fp32_precision", "mkldnn.conv.fp32_precision",
    "mkldnn.rnn.fp32_precision", "cuda.matmul.allow_fp16_accumulation", "mkldnn.enabled", "mkldnn.deterministic",
    "cudnn.enabled", "cudnn.benchmark", "cudnn.benchmark_limit", "cudnn.deterministic", "cudnn.depthwise_kernel",
    "opt_einsum.enabled", "opt_einsum.strategy",
)  # fmt: skip
"""Attributes below ``torch.backends``. A general ``fp32_precision`` comes before those that inherit from it."""

_REDUCTIONS = ("allow_fp16_reduced_precision_reduction", "allow_bf16_reduced_precision_reduction")
"""Attributes of ``torch.backends.cuda.matmul`` that are assigned as a pair, and read as two attributes."""


class _Accessor(NamedTuple):
    get: Callable[[], Any]
    assign: Callable[[Any], Any]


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


def _accessors() -> dict[str, _Accessor]:
    """Return the accessors of all settings by name, in the order in which they must be assigned."""
    import numpy as np
    import torch
    import torch.utils.deterministic

    backends: Any = torch.backends
    cuda = backends.cuda
    found = {
        "default dtype": _Accessor(torch.get_default_dtype, torch.set_default_dtype),
        "deterministic": _Accessor(torch.get_deterministic_debug_mode, torch.set_deterministic_debug_mode),
        "filled memory": _attribute(torch.utils.deterministic, "fill_uninitialized_memory"),
        "anomalies": _Accessor(torch.is_anomaly_enabled, torch.set_anomaly_enabled),
        "denormals": _Accessor(flushes_denormals, torch.set_flush_denormal),
        "fast attention": _Accessor(backends.mha.get_fastpath_enabled, backends.mha.set_fastpath_enabled),
        "sums of attention": _Accessor(
            cuda.fp16_bf16_reduction_math_sdp_allowed, cuda.allow_fp16_bf16_reduction_math_sdp
        ),
        "errors of NumPy": _Accessor(np.geterr, lambda errors: np.seterr(**errors)),
        # These two older flags also assign some `fp32_precision`, so they come first. Torch stores them separately,
        # and rejects their queries if they disagree with the newer flags.
        "matmul precision": _Accessor(_matmul_precision, torch.set_float32_matmul_precision),
        "TF32 of cuDNN": _Accessor(_cudnn_allows_tf32, partial(setattr, backends.cudnn, "allow_tf32")),
    }
    for flag in _FLAGS:
        *path, name = flag.split(".")
        owner = reduce(getattr, path, backends)
        if hasattr(owner, name):  # older releases of torch lack some
            found[flag] = _attribute(owner, name)
    for name in _REDUCTIONS:
        found[name] = _Accessor(partial(_reduction, cuda.matmul, name), partial(setattr, cuda.matmul, name))
    for kind in ("flash", "mem_efficient", "math", "cudnn"):  # a CPU follows them, too
        found[kind] = _Accessor(getattr(cuda, f"{kind}_sdp_enabled"), getattr(cuda, f"enable_{kind}_sdp"))
    for device in ("cpu", "cuda"):
        get, assign = partial(torch.get_autocast_dtype, device), partial(torch.set_autocast_dtype, device)
        found[f"autocast on {device}"] = _Accessor(get, assign)
    if cuda.is_built():  # other builds reject the names of these libraries
        for choose in (cuda.preferred_blas_library, cuda.preferred_linalg_library):
            found[choose.__name__] = _Accessor(partial(_library_name, choose), choose)
    return found


def _attribute(owner: Any, name: str) -> _Accessor:
    return _Accessor(partial(getattr, owner, name), partial(setattr, owner, name))


def _reduction(matmul: Any, name: str) -> tuple[bool, bool]:
    return getattr(matmul, name), getattr(matmul, f"{name}_split_k")


def _library_name(choose: Callable[[], Any]) -> str:
    return str(choose().name).lower()


def _matmul_precision() -> str:
    """Return the value of ``torch.get_float32_matmul_precision``, also where torch rejects this query."""
    import torch

    with suppress(RuntimeError):
        return torch.get_float32_matmul_precision()
    matmul = torch.backends.cuda.matmul
    try:
        allows_tf32 = matmul.allow_tf32  # another view of the same flag
    except RuntimeError:  # it disagrees with the newer flag
        allows_tf32 = matmul.fp32_precision != "tf32"
    return "high" if allows_tf32 else "highest"


def _cudnn_allows_tf32() -> bool:
    """Return the value of ``torch.backends.cudnn.allow_tf32``, also where torch rejects this query."""
    import torch

    cudnn: Any = torch.backends.cudnn
    try:
        return bool(cudnn.allow_tf32)
    except RuntimeError:  # it disagrees with one of the newer flags
        return (cudnn.conv.fp32_precision, cudnn.rnn.fp32_precision) != ("tf32", "tf32")
