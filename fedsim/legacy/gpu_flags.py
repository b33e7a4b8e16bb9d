"""Up to 0.7.0, trainers took the fields of :class:`~fedsim.core.gpu.GpuFlags` as their last arguments."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, TypeVar, cast

from fedsim.core.gpu import GpuFlags
from fedsim.legacy.frames import unseen

Function = TypeVar("Function", bound=Callable[..., Any])


def accepts_single_flags(function: Function) -> Function:
    """Let a function with the keyword ``flags`` also take ``fused_attention`` and ``deterministic``."""
    count = function.__code__.co_argcount

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        named = {name: kwargs.pop(name) for name in GpuFlags._fields if name in kwargs}
        given = {"flags": GpuFlags(*args[count:], **named)} if args[count:] or named else {}
        with unseen:
            return function(*args[:count], **given, **kwargs)

    return cast(Function, call)
