"""Compares the gradient of a module's copy with that of the original, and leaves both as they were."""

from __future__ import annotations

import math
import random
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.errors import error_text
from fedsim.core.randomness import seeded
from fedsim.core.user_code.introspection import is_users
from fedsim.core.user_code.object_parts import SharedDict, parts_of, put, reachable
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.scoring.measures import Measure
from fedsim.problems.torch_modules.frozen import shared_weights
from fedsim.problems.torch_modules.modules import (
    TESTED_LIBRARIES,
    copy_module,
    global_hooks,
    parameter_hooks,
    train_mode,
)

Trial = dict[str, tuple[float, float]] | str
"""Two numbers for the loss, and for the gradient of each trained parameter; or the error that has prevented them."""

Through = Callable[[nn.Module, dict[str, Tensor]], Any]
"""Returns something to call in place of a module, which computes with other tensors for the named ones."""

ROUNDING = 1e-6
"""Trials with the same arithmetic may differ by this share of the gradient's norm."""


def has_own_code(module: nn.Module, loss: Measure) -> bool:
    """Return whether a module, its hooks or the loss have code from outside the libraries that fedsim is tested on."""
    for each, _ in reachable([module, loss.function, parameter_hooks(module), global_hooks()], _filled_parts).values():
        origin = each.__globals__.get("__name__") if isinstance(each, FunctionType) else type(each).__module__
        if callable(each) and str(origin).partition(".")[0] not in (*TESTED_LIBRARIES, "builtins"):
            return True
    return False


def _filled_parts(value: Any) -> dict[Any, Any]:
    """Return the parts of an object without empty containers. Each layer has a dozen, for its hooks."""
    return {key: each for key, each in parts_of(value).items() if type(each) not in (dict, OrderedDict, set) or each}


def trial(module: nn.Module, batch: Batch, through: Through | None = None) -> Trial:
    """Compute a gradient in training mode, at other weights than the module's, so that a use of those shows.

    Args:
        module: the module. It stays as it is, as do the random generators and the user's variables.
        batch: a few examples.
        through: how the module is called; None calls it directly.
    """
    with restoring(module, batch._loss.function), seeded(0, batch.targets.device), torch.enable_grad():
        trained: dict[str, Tensor] = {
            name: each for name, each in train_mode(module).named_parameters() if each.requires_grad
        }
        if through is not None:
            trained = {name: each.detach().requires_grad_() for name, each in trained.items()}
        move_weights(trained.values())
        try:
            called = module if through is None else through(module, {name: x.clone() for name, x in trained.items()})
            forward = batch.forward(called)
            loss = batch.loss_of(forward) * (1 + torch.rand(()).item())  # shows how many numbers the module has drawn
            if isinstance(forward.outputs, Tensor):  # the loss of a few examples may be constant
                loss = loss + forward.outputs.tanh().mean()
            torch.autograd.backward(loss)
        except Exception as error:  # user code may raise anything
            return f"{type(error).__name__}: {error_text(error)}".partition("\n")[0]
        return {name: _summary(each.grad) for name, each in trained.items()} | {"": _summary(loss)}


def move_weights(weights: Iterable[Tensor]) -> None:
    """Give the trained weights other values. Signs stay, and no zero hides the layers before it."""
    generator = torch.Generator().manual_seed(0)
    for each in weights:
        if each.requires_grad and not is_lazy(each):
            noise = (0.1 * torch.rand(each.shape, generator=generator, dtype=torch.float32)).to(each.data)
            each.data = torch.where(each.data == 0, noise, each.data * (1 + noise))


def _summary(values: Tensor | None) -> tuple[float, float]:
    """Return the norm of a tensor, and a sum that depends on the order of its numbers."""
    if values is None:
        return 0.0, 0.0
    flat = values.detach().to_dense().flatten().float().nan_to_num(0.0, 0.0, 0.0).cpu()
    return float(flat.norm()), float(flat @ torch.linspace(-1, 2, len(flat), dtype=flat.dtype)) / math.sqrt(
        len(flat) or 1
    )


def difference(expected: Trial, got: Trial, tolerance: float = ROUNDING) -> str:
    """Return how a trial differs, as in "gets another loss"; empty if it does not, or if ``expected`` has failed."""
    if isinstance(expected, str) or isinstance(got, str):
        return "" if isinstance(expected, str) else f"fails ({got})"
    allowed = tolerance * math.hypot(*(norm for norm, _ in expected.values()))
    gaps = {name: math.dist(each, got.get(name, (math.inf, 0))) for name, each in expected.items()}
    name = max(gaps, key=gaps.__getitem__)
    return "" if gaps[name] <= allowed else f"gets another gradient of {name}" if name else "gets another loss"


def copy_fault(module: nn.Module, batch: Batch, through: Through | None = None) -> str:
    """Return how a copy of a module differs from it, as the beginning of a message; empty if it does not.

    The arguments are those of :func:`trial`. With ``through``, its result counts as the copy.
    """
    other, expected = module if through else copy_module(module, share_frozen=True), trial(module, batch)
    with restoring(module, batch._loss.function):  # the copy may call parts of the original
        found = difference(expected, trial(other, batch, through))
    if not found or difference(expected, trial(module, batch)):  # then the code has random numbers of its own
        return ""
    return f"a copy of {type(module).__name__} {found}"


REMEDY = "its methods and the loss must not name it by an outer variable, and __deepcopy__ must copy all of it"
"""The end of a message that begins with :func:`copy_fault`."""


@contextmanager
def restoring(module: nn.Module, *functions: Any) -> Iterator[None]:
    """A context that restores a module's tensors, and all variables that it, its hooks and some functions can reach."""
    found = reachable([module, *functions, parameter_hooks(module), global_hooks()], _variables)
    own = _own_arrays(module)
    with ExitStack() as undo:
        for key, (value, parts) in found.items():
            kind = type(value)
            if issubclass(kind, nn.Module) or (key in own and is_lazy(value)):  # lazy ones change their classes
                undo.callback(object.__setattr__, value, "__class__", kind)
            if issubclass(kind, Tensor) and (key in own or not value.ndim):
                _set_aside(value, undo)
            elif kind is np.ndarray and key in own and value.flags.writeable:
                undo.callback(np.copyto, value, value.copy())
            elif kind in (torch.Generator, np.random.RandomState):
                undo.callback(value.set_state, value.get_state())
            elif kind is np.random.Generator:
                undo.callback(setattr, value.bit_generator, "state", value.bit_generator.state)
            elif kind is random.Random:
                undo.callback(value.setstate, value.getstate())
            else:
                undo.callback(_restore, value, parts)
        yield


def _own_arrays(module: nn.Module) -> dict[int, Any]:
    """Return the tensors and arrays of a module by their ids, without the weights that its copies share."""
    shared = shared_weights(module)
    held = [each for part in module.modules() for each in vars(part).values() if isinstance(each, (Tensor, np.ndarray))]
    return {id(each): each for each in (*module.parameters(), *module.buffers(), *held) if id(each) not in shared}


def _set_aside(tensor: Tensor, undo: ExitStack) -> None:
    """Give a tensor a copy of its values and no gradient, until ``undo`` is closed."""
    undo.callback(setattr, tensor, "data", tensor.data)
    if tensor.is_leaf and tensor.requires_grad:
        undo.callback(setattr, tensor, "grad", tensor.grad)
        tensor.grad = None
    if not is_lazy(tensor):
        tensor.data = tensor.data.clone()


def _variables(value: Any) -> dict[Any, Any]:
    """Return the parts of an object, where the user's classes and Python modules have parts, too."""
    kind = type(value)
    if kind is SharedDict:
        return dict(vars(value))
    if issubclass(kind, (type, ModuleType)):
        if not is_users(value):
            return {}
        own = {name: each for name, each in vars(value).items() if callable(each) or not name.startswith("__")}
        return own | {None: getattr(value, "__bases__", None)}
    return parts_of(value) | ({None: kind} if is_users(kind) and not issubclass(kind, (dict, list, deque)) else {})


def _restore(value: Any, before: dict[Any, Any]) -> None:
    """Give an object the :func:`_variables` that it had ``before``."""
    now = _variables(value)
    if now.keys() == before.keys() and all(now[key] is each for key, each in before.items()):
        return
    if isinstance(value, (list, deque)):
        value.clear()
        value.extend(before.values())
        return
    holder = value.__globals__ if isinstance(value, FunctionType) else value
    for key in now.keys() - before.keys():
        if isinstance(holder, dict):
            holder.pop(key)
        else:
            delattr(holder, key)
    for key, each in before.items():
        if key not in now or now[key] is not each:
            (setattr if isinstance(holder, type) else put)(holder, key, each)
