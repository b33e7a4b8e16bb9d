"""Finds out whether a user's code has failed in a trial on the CPU because it names a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedsim.core.errors import ConfigError, error_text


def reject_named_gpu(compute: Callable[[], object], subject: str, tensor: str) -> None:
    """Repeat a computation that has failed on the CPU, and report if the failing call of torch involves a GPU.

    Args:
        compute: calls the user's code with tensors in main memory.
        subject: the setting and the name of the code, with which the message begins.
        tensor: what the remedy calls an argument of the code.

    Raises:
        ConfigError: with the remedy, if so.
    """
    watch = _FailureWithGpu()
    try:
        with watch:
            compute()
    except Exception as error:  # user code may raise anything
        if watch.error is not None and watch.error in (error, error.__context__):  # the code may have wrapped it
            raise named_gpu_error(subject, tensor, error_text(error).partition("\n")[0]) from error


def named_gpu_error(subject: str, tensor: str, reason: str) -> ConfigError:
    """Return the error of :func:`reject_named_gpu`."""
    return ConfigError(
        f"{subject} uses a GPU for inputs on the CPU, where fedsim also runs it; take the device from the inputs, as "
        f"in .to({tensor}.device) ({reason})"
    )


class _FailureWithGpu(TorchFunctionMode):
    """Keeps the error of a call with a GPU among its arguments. Torch has many texts for it, and no class."""

    error: Exception | None = None

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        try:
            return function(*args, **kwargs)
        except Exception as error:
            if function is Tensor.cuda or _has_gpu([*args, *kwargs.values()]):
                self.error = error
            raise


def _has_gpu(value: Any) -> bool:
    """Return whether a value is a GPU, its name or a tensor on it, or is a sequence with one of these."""
    if isinstance(value, (list, tuple)):
        return any(map(_has_gpu, value))
    if isinstance(value, Tensor):
        return not value.is_cpu
    if isinstance(value, str):
        return value.partition(":")[0] == "cuda"
    return isinstance(value, torch.device) and value.type != "cpu"
