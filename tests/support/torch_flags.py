"""The ways in which a script can set the precision of torch, and the queries that show it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from operator import attrgetter
from typing import Any

import torch
from torch import backends

from fedsim.core.process.settings import adopt_settings, process_settings

MATMUL, CUDNN = backends.cuda.matmul, backends.cudnn
FP16, BF16 = "allow_fp16_reduced_precision_reduction", "allow_bf16_reduced_precision_reduction"


def _setting(owner: Any, name: str, value: Any) -> Callable[[], None]:
    return partial(setattr, owner, name, value)


def _precision(value: str) -> Callable[[], None]:
    return partial(torch.set_float32_matmul_precision, value)


def _both(first: Callable[[], None], second: Callable[[], None]) -> Callable[[], Any]:
    return lambda: (first(), second())


CHANGES = {
    "high": _precision("high"),
    "medium": _precision("medium"),
    "highest": _precision("highest"),
    "older flag of cuBLAS": _setting(MATMUL, "allow_tf32", True),
    "newer flag of cuBLAS": _setting(MATMUL, "fp32_precision", "tf32"),
    "older flag of cuDNN": _setting(CUDNN, "allow_tf32", False),
    "newer flag of cuDNN": _setting(CUDNN.conv, "fp32_precision", "ieee"),
    "all of CUDA": _setting(CUDNN, "fp32_precision", "ieee"),
    "all backends": _setting(backends, "fp32_precision", "tf32"),
    "medium, then TF32": _both(_precision("medium"), _setting(MATMUL, "allow_tf32", True)),
    "high, then no TF32": _both(_precision("high"), _setting(MATMUL, "allow_tf32", False)),
    "high, then ieee": _both(_precision("high"), _setting(MATMUL, "fp32_precision", "ieee")),
    "cuDNN off and on": _both(_setting(CUDNN, "allow_tf32", False), _setting(CUDNN, "fp32_precision", "tf32")),
    "sums of float16": _setting(MATMUL, FP16, False),
    "sums of bfloat16": _setting(MATMUL, BF16, (False, False)),
    "accumulation": _setting(MATMUL, "allow_fp16_accumulation", True),
    "attention": partial(backends.cuda.allow_fp16_bf16_reduction_math_sdp, True),
    "autocast": partial(torch.set_autocast_dtype, "cuda", torch.bfloat16),
}

_OWNERS = ("cudnn", "cudnn.conv", "cudnn.rnn", "cuda.matmul", "mkldnn.matmul", "mkldnn.conv", "mkldnn.rnn")
_OF_MATMUL = ("allow_tf32", "allow_fp16_accumulation", FP16, BF16, f"{FP16}_split_k", f"{BF16}_split_k")
_ATTRIBUTES = (
    "fp32_precision", "cudnn.allow_tf32", *(f"{each}.fp32_precision" for each in _OWNERS),
    *(f"cuda.matmul.{each}" for each in _OF_MATMUL),
)  # fmt: skip


def answers() -> dict[str, Any]:
    """Return what each query of torch gives in this process."""
    queries = {name: partial(attrgetter(name), backends) for name in _ATTRIBUTES}
    queries["matmul"] = torch.get_float32_matmul_precision
    queries["attention"] = backends.cuda.fp16_bf16_reduction_math_sdp_allowed
    queries["autocast"] = lambda: str(torch.get_autocast_dtype("cuda"))
    found = {}
    for name, query in queries.items():
        try:
            found[name] = query()
        except RuntimeError:
            found[name] = "rejected"
    return found


@contextmanager
def restored_flags() -> Iterator[None]:
    before = process_settings()
    try:
        yield
    finally:
        adopt_settings(before)
