"""Names of torch's devices, and the settings with which a GPU repeats its results."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
import torch.utils.deterministic
from torch.nn.attention import SDPBackend, sdpa_kernel

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.core.process.settings import adopt_settings, process_settings
from fedsim.core.records.gpu_keys import GPU_KEYS, PRECISION_KEYS

DEVICES = ("cpu", "cuda")

_HALF_SUMS = {
    "fp16 reduction": "allow_fp16_reduced_precision_reduction",
    "bf16 reduction": "allow_bf16_reduced_precision_reduction",
    "fp16 accumulation": "allow_fp16_accumulation",
}
"""Flags of ``torch.backends.cuda.matmul``."""


def check_device(key: str, value: Any) -> str:
    """Return the name of a device: ``cpu``, ``cuda``, or ``cuda:N`` for the GPU with the number ``N``.

    Raises:
        ConfigError: for any other value; the message begins with ``key``.
    """
    name = str(value) if isinstance(value, torch.device) else value
    if not (isinstance(name, str) and name.startswith("cuda:")):
        return check_choice(key, name, DEVICES)
    if not re.fullmatch(r"cuda:(0|[1-9][0-9]?)", name):
        raise ConfigError(f"{key}={name}: must be cpu, cuda, or cuda with the number of a GPU, such as cuda:1")
    return name


def available_device(key: str, value: Any) -> str:
    """As :func:`check_device`, and also reject a GPU that this machine does not have."""
    name = check_device(key, value)
    if name != "cpu" and not torch.cuda.is_available():
        line = f"{key}={name}: torch finds no GPU here"
        if torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]
            raise ConfigError(f"{line}; use {key}=cpu")
        raise ConfigError(
            f"{line}, because its build {torch.__version__} has no CUDA; install one with CUDA from pytorch.org, or "
            f"use {key}=cpu"
        )
    if (number := torch.device(name).index) and number >= (count := torch.cuda.device_count()):
        noun = "GPU" if count == 1 else "GPUs"
        raise ConfigError(f"{key}={name}: torch finds only {count} {noun} here, numbered from 0")
    return name


def gpu_identity(device: torch.device | str) -> dict[str, str]:
    """Return the model of a GPU and the versions of CUDA and cuDNN, on which the last bits of its results depend.

    The result is empty for a CPU, and if this process has no such GPU.
    """
    device = torch.device(device)
    if device.type != "cuda" or not torch.cuda.is_available() or (device.index or 0) >= torch.cuda.device_count():
        return {}
    cudnn: Any = torch.backends.cudnn
    try:
        version = cudnn.version()
    except RuntimeError:  # the installed cuDNN does not fit torch; models without convolutions do not need it
        version = None
    values = torch.cuda.get_device_name(device), torch.version.cuda, version
    return dict(zip(GPU_KEYS, map(str, values), strict=True))


def precision_identity() -> dict[str, str]:
    """Return the operations that torch's flags now let a GPU compute in TF32, and sum in half precision."""
    in_half = [name for name, flag in _HALF_SUMS.items() if getattr(torch.backends.cuda.matmul, flag)]
    return dict(zip(PRECISION_KEYS, (", ".join(names) or "none" for names in (_in_tf32(), in_half)), strict=True))


def _in_tf32() -> dict[str, Any]:
    """Return the holders of the flag ``fp32_precision`` for the kinds of operations that may use TF32, by name."""
    backends: Any = torch.backends
    owners = {"matmul": backends.cuda.matmul, "conv": backends.cudnn.conv, "rnn": backends.cudnn.rnn}
    return {name: owner for name, owner in owners.items() if owner.fp32_precision == "tf32"}


@contextmanager
def without_tf32() -> Iterator[None]:
    """Within the block, let a GPU compute with all bits of float32, for a check that needs them."""
    before = process_settings()
    # Torch rejects a matrix product if its older flag disagrees with the newer one.
    torch.set_float32_matmul_precision("highest")
    for owner in _in_tf32().values():
        owner.fp32_precision = "ieee"
    try:
        yield
    finally:
        adopt_settings(before)


class GpuFlags(NamedTuple):
    """The settings of a pool that decide how a GPU computes."""

    fused_attention: bool = False
    deterministic: bool = True
    thread_safe: bool = False
    graphs: bool = False

    def applied(self, device: torch.device) -> AbstractContextManager[None]:
        """Return :func:`reproducible` with these settings."""
        return reproducible(device, self.fused_attention, self.deterministic)


DEFAULT_FLAGS = GpuFlags()


@contextmanager
def reproducible(device: torch.device, fused_attention: bool = False, deterministic: bool = True) -> Iterator[None]:
    """Within the block, let operations of torch on a GPU compute the same bits each time.

    Torch logs a warning for operations that cannot do this. On a CPU, or unless ``deterministic``, nothing changes.
    TF32 follows torch's flags, as in a user's own loop.
    ``fused_attention`` allows the fused kernels of attention in training, whose gradients repeat only in
    :func:`~fedsim.core.tensors.gpu_errors.strict_mode`.
    """
    if device.type == "cpu" or not deterministic:
        yield
        return
    cudnn: Any = torch.backends.cudnn
    flags: list[tuple[Any, str, Any]] = [(cudnn, "benchmark", False), (cudnn, "deterministic", True)]
    # Otherwise torch fills each new tensor with NaN, which costs a kernel and changes no result of a correct program.
    flags.append((torch.utils.deterministic, "fill_uninitialized_memory", False))
    # `use_deterministic_algorithms` also sets this flag of the compiler, but takes a second to import it.
    if hasattr(compiler := sys.modules.get("torch._inductor.config"), "deterministic"):
        flags.append((compiler, "deterministic", True))
    with ExitStack() as restore:
        before = torch.get_deterministic_debug_mode()
        restore.callback(torch.set_deterministic_debug_mode, before)
        torch.set_deterministic_debug_mode(before or "warn")
        for owner, name, value in flags:
            restore.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        if torch.is_grad_enabled() and not fused_attention:  # with warn_only, they add gradients in any order
            restore.enter_context(sdpa_kernel(SDPBackend.MATH))
        yield
