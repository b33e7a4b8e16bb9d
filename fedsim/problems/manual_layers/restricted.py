"""Calls the ``forward`` of a user's module, provided that it keeps to a list of constructs without side effects.

A trace shows what happens to tensors, but not that ``forward`` also counts its calls, or reads a global variable that
changes during the run. Two restrictions exclude this:

- A function may only have the ``INSTRUCTIONS``. They assign nothing but local variables, and import or catch nothing.
  The compiled instructions are checked in place of the text, which a notebook may lack or may have edited since.
- The function runs with stand-ins for ``self`` and for its global variables, which give access to allowed values only.

This is a check of ordinary code, and no protection against hostile code.
"""

from __future__ import annotations

import builtins
import dis
import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from functools import partial
from types import BuiltinFunctionType, CellType, FunctionType, ModuleType
from typing import Any, NoReturn

import torch
from torch import nn
from torch.nn import functional

from fedsim.problems.manual_layers.conversion import NORMS, is_altered
from fedsim.problems.torch_modules.instructions import CONSTRUCTS

INSTRUCTIONS = (
    "RESUME", "NOP", "NOT_TAKEN", "EXTENDED_ARG", "COPY", "SWAP", "PUSH_NULL", "POP_TOP", "RETURN_VALUE",
    "RETURN_CONST", "LOAD_CONST", "LOAD_SMALL_INT", "LOAD_COMMON_CONSTANT", "LOAD_FAST", "STORE_FAST", "DELETE_FAST",
    "LOAD_GLOBAL", "LOAD_DEREF", "LOAD_ATTR", "LOAD_METHOD", "PRECALL", "KW_NAMES", "CALL", "BUILD_TUPLE", "BUILD_LIST",
    "BUILD_SLICE", "LIST_EXTEND", "LIST_TO_TUPLE", "UNPACK_SEQUENCE", "BINARY_", "UNARY_", "COMPARE_OP", "TO_BOOL",
    "JUMP_", "POP_JUMP_", "GET_ITER", "FOR_ITER", "END_FOR", "POP_ITER", "LOAD_ASSERTION_ERROR", "RAISE_VARARGS",
)  # fmt: skip
"""Beginnings of the names of allowed instructions, in Python 3.11 and later."""

PLAIN_LAYERS = (
    nn.Identity, nn.ReLU, nn.Tanh, nn.MaxPool2d, nn.Flatten, nn.Dropout, nn.Dropout2d, nn.LogSoftmax,
)  # fmt: skip
"""Layers whose ``forward`` only calls a function of torch."""

WEIGHTED_LAYERS = (nn.Linear, nn.Conv2d, *NORMS)

CONTAINERS = (nn.Sequential, nn.ModuleList, nn.ModuleDict)

FIXED_METHODS = (
    "__call__", "_call_impl", "_wrapped_call_impl", "_compiled_call_impl", "train", "eval", "__getattr__",
    "__getattribute__", "__setattr__", "__bool__", "__len__", "__iter__", "__getitem__", "__reversed__",
)  # fmt: skip
"""Methods that a user's class must not override, because the stand-in for ``self`` does not call them."""


class UntraceableError(Exception):
    """The message says what keeps a module from being traced."""


def refuse(reason: str) -> NoReturn:
    """End the trace."""
    raise UntraceableError(reason)


class _Opaque:
    """A stand-in that cannot decide a branch, in which it might differ from the real value."""

    def __eq__(self, other: object) -> bool:
        refuse("forward has a condition on something other than settings of the module and sizes of an example")

    def __bool__(self) -> bool:
        return self == 0

    __hash__ = None  # type: ignore[assignment]


class Size(_Opaque):
    """A number that may only be used in a shape: a global variable, or with ``value=None`` the size of the batch."""

    def __init__(self, value: int | None) -> None:
        self.value = value

    def __mul__(self, other: Any) -> Size:
        factor = other.value if isinstance(other, Size) else other
        if self.value is None or factor is None:
            refuse("forward computes with the size of the batch")
        return Size(self.value * factor)

    __rmul__ = __mul__


class Restricted(ABC):
    """Calls modules with stand-ins for tensors. A subclass says what the operations on these stand-ins do.

    Args:
        root: the user's module, in training mode.
        training: False to call it as in evaluation.
    """

    def __init__(self, root: nn.Module, training: bool) -> None:
        self.names = {id(part): name for name, part in root.named_modules()}
        self.training = training

    @abstractmethod
    def call_layer(self, layer: nn.Module, inputs: Any) -> Any:
        """Return the output of one of the ``WEIGHTED_LAYERS``."""

    @abstractmethod
    def call_function(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Return the result of a function of torch."""

    def call_module(self, module: nn.Module, *args: Any, **kwargs: Any) -> Any:
        """Return the result of a module's ``forward``."""
        self.check(module)
        if isinstance(module, WEIGHTED_LAYERS):
            return self.call_layer(module, *args, **kwargs)
        return _Module(self, module).forward(*args, **kwargs)

    def check(self, module: nn.Module) -> None:
        """Refuse a module of which a call may do more than its ``forward``, and unknown layers of torch."""
        kind, name = type(module), self.name_of(module)
        base = next(each for each in kind.__mro__ if each.__module__.startswith("torch."))
        if is_altered(module):
            refuse(f"{name} has a hook, a parametrisation or an assigned forward")
        if kind not in (*WEIGHTED_LAYERS, *PLAIN_LAYERS) and base not in (nn.Module, *CONTAINERS):
            refuse(f"the layer {name} is a {'' if kind is base else 'subclass of '}{base.__name__}")
        for method in FIXED_METHODS:
            if vars(module).get(method) or getattr(kind, method, None) is not getattr(base, method, None):
                refuse(f"{name} overrides {method}")

    def name_of(self, module: nn.Module) -> str:
        """Return the name of a module, for messages."""
        return self.names.get(id(module)) or type(module).__name__

    def run(self, function: FunctionType, /, *args: Any, **kwargs: Any) -> Any:
        """Check the instructions of a function, and call it with stand-ins for all that it can read."""
        code = function.__code__
        variables: dict[str, Any] = {"__builtins__": {}}
        for each in dis.get_instructions(code):
            if not each.opname.startswith(INSTRUCTIONS):
                refuse(f"{code.co_qualname} {CONSTRUCTS.get(each.opname, f'has the instruction {each.opname}')}")
            if each.opname in ("LOAD_ATTR", "LOAD_METHOD") and each.argval.startswith("__"):
                refuse(f"{code.co_qualname} uses {each.argval}")
            if each.opname == "LOAD_GLOBAL":
                value = function.__globals__.get(each.argval, getattr(builtins, each.argval, ...))
                variables[each.argval] = self.stand_in(value, f"{each.argval} in {code.co_qualname}", is_own=False)
        cells = tuple(
            CellType(self.stand_in(cell.cell_contents, f"{name} in {code.co_qualname}", is_own=False))
            for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True)
        )
        default = partial(self.stand_in, name=f"a default of {code.co_qualname}", is_own=True)
        restricted = FunctionType(code, variables, None, default(function.__defaults__), cells)
        restricted.__kwdefaults__ = {key: default(each) for key, each in (function.__kwdefaults__ or {}).items()}
        return restricted(*args, **kwargs)

    def stand_in(self, value: Any, name: str, is_own: bool) -> Any:
        """Return what restricted code gets in place of a value.

        Args:
            value: the value of a variable or an attribute.
            name: its name, for messages.
            is_own: whether it belongs to the run's copy of the module. Other code may change all other values.
        """
        if is_own and type(value) in (bool, int, float, str, type(None)):
            return value
        if type(value) is int:
            return Size(value)
        if is_own and type(value) is tuple:
            return tuple(self.stand_in(each, name, is_own) for each in value)
        if is_own and isinstance(value, nn.Module):
            self.check(value)
            return _Module(self, value)
        if any(value is each for each in (torch, nn, functional)):
            return _Package(self, value)
        if any(value is each for each in (range, enumerate, zip, reversed)):
            return value
        if value is len:
            return lambda sized: sized.size(0) if isinstance(sized, torch.fx.Proxy) else len(sized)
        if any(value is each for each in PLAIN_LAYERS):
            return lambda *args, **kwargs: _Module(self, value(*args, **kwargs))
        if _is_of_torch(value):
            return _Function(partial(self.call_function, value))
        if isinstance(value, FunctionType):
            return _Function(partial(self.run, value))
        refuse(f"{name} is no layer, function of torch or constant of the module")


def _is_of_torch(value: Any) -> bool:
    """Whether a value is a function of torch. A wrapper may have copied ``__module__``, but has other globals."""
    if isinstance(value, FunctionType):
        return value.__globals__.get("__name__") in ("torch.nn.functional", "torch._jit_internal")
    return isinstance(value, BuiltinFunctionType) and str(value.__module__).partition(".")[0] == "torch"


class _Function(_Opaque):
    def __init__(self, call: Callable[..., Any]) -> None:
        self.__call = call

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.__call(*args, **kwargs)


class _Package(_Opaque):
    def __init__(self, caller: Restricted, package: ModuleType) -> None:
        self.__caller, self.__package = caller, package

    def __getattr__(self, name: str) -> Any:
        value = vars(self.__package).get(name, ...)
        return self.__caller.stand_in(value, f"{self.__package.__name__}.{name}", is_own=False)


class _Module(_Opaque):
    """The stand-in for ``self``, and for the modules within it."""

    def __init__(self, caller: Restricted, module: Any) -> None:
        self.__caller, self.__module = caller, module

    def __getattr__(self, name: str) -> Any:
        caller, module = self.__caller, self.__module
        if name == "training":  # eval() does not reach a layer that forward makes
            return module.training and (caller.training or id(module) not in caller.names)
        full_name = f"{caller.name_of(module)}.{name}"
        of_class = inspect.getattr_static(type(module), name, ...)
        if inspect.isdatadescriptor(of_class):
            refuse(f"{full_name} is a property")
        if name in vars(module) or of_class is ...:
            return caller.stand_in(getattr(module, name), full_name, is_own=True)
        if isinstance(of_class, FunctionType):
            return _Function(partial(caller.run, of_class, self))
        value = of_class.__func__ if isinstance(of_class, staticmethod) else of_class
        return caller.stand_in(value, full_name, is_own=False)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self.__caller.call_module(self.__module, *args, **kwargs)

    def __bool__(self) -> bool:
        return bool(self.__module)

    def __len__(self) -> int:
        return len(self.__module)

    def __getitem__(self, key: Any) -> Any:
        return self.__caller.stand_in(self.__module[key], "an item", is_own=True)

    def __iter__(self) -> Iterator[Any]:
        return (self.__caller.stand_in(each, "an item", is_own=True) for each in self.__module)
