"""Gives a thread a generator of its own, from which torch draws the numbers that the global one would give.

Dropout has no argument for a generator, and neither have an LSTM and attention. But each of them ends in one of a few
operators that do, such as ``bernoulli_``. A key of torch's dispatcher, which a thread can switch on for itself, leads
these operators through :func:`_draw`. All others pass it within C++. A ``TorchDispatchMode`` would cost Python time
for every operation, and makes some of them take other ways.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # `fedsim --help` imports this module, and loading torch takes seconds
    import torch

_KEY = "DeferredInit"
"""A key that torch leaves to an extension, and for which it has no kernels."""

GENERATOR: ContextVar[torch.Generator | None] = ContextVar("generator", default=None)
"""Within :func:`own_generator`: what replaces torch's global generator."""


BACKWARD_DRAWS: ContextVar[list[Any] | None] = ContextVar("backward_draws", default=None)
"""A list that gets the operators that draw in a backward pass. A checkpoint does so to repeat its numbers, for which it
restores only the global generator."""

CHECKPOINT_ERROR: ContextVar[str] = ContextVar("checkpoint_error", default="")
"""Within :func:`without_checkpoints`: its message."""


def can_have_own_generator() -> bool:
    """Prepare torch for :func:`own_generator`, and return whether this works. No other thread may compute meanwhile."""
    return bool(_libraries())


@contextmanager
def own_generator(seed: int = 0) -> Iterator[None]:
    """Context in which this thread draws from a new generator for the CPU; after :func:`can_have_own_generator`."""
    import torch

    token = GENERATOR.set(torch.Generator().manual_seed(seed))
    try:
        with torch._C._IncludeDispatchKeyGuard(torch._C._parse_dispatch_key(_KEY)):  # type: ignore[arg-type]
            yield
    finally:
        GENERATOR.reset(token)


@contextmanager
def without_checkpoints(message: str) -> Iterator[None]:
    """Context in which a gradient checkpoint raises a RuntimeError, before it can restore the global generator.

    Reentrant checkpoints use no hooks, so the code that calls ``backward`` must look for them.
    """
    import torch

    token = CHECKPOINT_ERROR.set(message)
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks(message):
            yield
    finally:
        CHECKPOINT_ERROR.reset(token)


@cache
def _libraries() -> tuple[Any, ...]:
    """Register the kernels, which stay as long as the result does. It is empty if torch does not take them."""
    import torch

    library: Any = torch.library.Library
    tracker = import_module("torch.utils.module_tracker").ModuleTracker()
    try:
        keys = torch._C.DispatchKeySet(torch._C._parse_dispatch_key(_KEY))  # type: ignore[arg-type]
        others, drawing = library("_", "IMPL"), library("aten", "IMPL")
        others.fallback(torch.library.fallthrough_kernel, _KEY)
        for schema in torch._C._jit_get_all_schemas():
            package, _, name = schema.name.partition("::")
            if package == "aten" and "generator" in (names := [each.name for each in schema.arguments]):
                operator = getattr(getattr(torch.ops.aten, name), schema.overload_name or "default")
                without_key = partial(torch._C._ExcludeDispatchKeyGuard, keys)
                drawing.impl(operator, partial(_draw, operator, names.index("generator"), without_key, tracker), _KEY)
    except (RuntimeError, AttributeError, TypeError):  # a later release of torch, or another user of the key
        return ()
    return others, drawing


def _draw(operator: Any, position: int, without_key: Any, tracker: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Call an operator with the thread's generator, unless it has one. Torch omits trailing default arguments."""
    if len(args) <= position and kwargs.get("generator") is None:
        kwargs["generator"] = GENERATOR.get()
        if tracker.is_bw and (draws := BACKWARD_DRAWS.get()) is not None:
            draws.append(operator)
    with without_key():
        return operator(*args, **kwargs)
