"""Checks that a module or a loss keeps nothing from one call to the next, so that threads may share its work.

Nothing is called, so all branches count. Classes and functions of the ``LIBRARIES`` are accepted by their origin. Of
all other code, the instructions are read, and everything is checked that they can reach by the names that they use:

- No function assigns an attribute or a global variable, or imports a module.
- It calls only layers of the module, functions that only compute, and functions that pass this check.
- It reads no list, dict or tensor that outlasts the call, unless it cannot change them.

The types of local variables are not known, so the check errs on the safe side: a name counts for every object that has
such an attribute. It is a check of ordinary code, and no protection against hostile code.
"""

from __future__ import annotations

import builtins
import inspect
import logging
import sys
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import replace
from enum import Enum
from functools import partial
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    FunctionType,
    MethodDescriptorType,
    MethodType,
    SimpleNamespace,
    WrapperDescriptorType,
)
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core.user_code.introspection import attributes_of, is_user_code
from fedsim.problems.torch_modules.instructions import Uses, uses_of, variables_of
from fedsim.problems.torch_modules.modules import global_hooks, has_gradient_hooks

LIBRARIES = ("torch.nn.modules.", "fedsim.problems.", "transformers.", "peft.", "einops.layers")
"""Beginnings of the names of the Python modules whose layers are accepted by their origin."""

_COMPUTING = (
    "torch.nn.functional", "torch.functional", "torch._jit_internal", "torch._tensor", "torch.nn.utils.rnn",
    "torch._C._nn", "torch._C._fft", "torch._C._linalg", "torch._C._special", "torch.distributions.", "math",
    "transformers.modeling_outputs", "transformers.activations", "fedsim.problems.", "itertools", "numbers",
    "collections.abc", "einops.einops", "einops.packing",
)  # fmt: skip
"""The same for functions and classes that only compute."""

_FUNCTIONS = {
    "torch": "_assert _check is_grad_enabled is_inference_mode_enabled is_autocast_enabled is_autocast_cpu_enabled "
    "get_autocast_dtype get_autocast_cpu_dtype get_autocast_gpu_dtype get_default_dtype is_tensor inference_mode",
    "torch.jit": "is_tracing",
    "torch.compiler": "is_compiling is_exporting",
    "torch.utils.checkpoint": "checkpoint checkpoint_sequential",
    "torchvision.utils": "_log_api_usage_once",
    "functools": "reduce",
    "operator": "add mul",
    "warnings": "warn",
}
"""Single functions that change no result of another call, by their Python modules.

A checkpoint restores torch's global generator. :mod:`fedsim.training.threads` notices where this matters.
"""

_ONLY_READING = (
    "timm.layers.norm_act", "timm.layers.std_conv", "timm.layers.layer_scale", "timm.layers.conv_bn_act",
    "timm.models.swin_transformer", "timm.models.swin_transformer_v2", "torchvision.ops.misc",
    "torchvision.models.swin_transformer",
)  # fmt: skip
"""Python modules of which two things are known that their instructions do not show: they change no list or tensor of a
layer, except running statistics as torch's BatchNorm does, and they call ``getattr`` with literal names only."""

_BUILTINS = (
    "abs all any bool dict divmod enumerate filter float hasattr int isinstance iter len list map max min next pow "
    "range reversed round slice sorted str sum super tuple type zip"
)
_HARMLESS = (
    *(getattr(builtins, name) for name in _BUILTINS.split()), Tensor, torch.Size, torch.device, torch.finfo,
    torch.iinfo, torch.no_grad, torch.enable_grad, torch.autocast, torch.autograd.Variable, np.prod, OrderedDict,
)  # fmt: skip

_CONSTANTS = (
    type(None), type(...), int, float, complex, str, bytes, range, slice, frozenset, Enum, PurePath, np.generic,
    np.ufunc, torch.Size, torch.dtype, torch.device, torch.memory_format, type(torch.FloatTensor), logging.Logger,
)  # fmt: skip

_READING_METHODS = frozenset(
    "forward children named_children modules parameters items keys values flatten_parameters _conv_forward "  # noqa: SIM905
    "get_input_embeddings generate_square_subsequent_mask apply".split()
)
"""Methods of the libraries' layers that change nothing on a CPU."""

_FIXED_METHODS = ("train", "eval", "__deepcopy__", "__getstate__", "__setstate__", "__reduce__", "__reduce_ex__")
"""Overriding these may make a thread's copy differ from the module."""

_NOT_IN_CALLS = frozenset(
    "__init__ __new__ __post_init__ __init_subclass__ __repr__ __str__ __eq__ __hash__ __setattr__ __delattr__ "  # noqa: SIM905
    "__replace__ __annotate__ __annotate_func__ reset_parameters _reset_parameters _init_weights init_weights".split()
)
"""Methods that Python or a base class may call, but not in a forward pass."""

_OF_EVERY_MODULE = frozenset(vars(nn.Module())) | frozenset(vars(nn.Module))


class _SideEffectError(Exception):
    """The message describes what may have a side effect."""


def side_effect_of(code: Any) -> str:
    """Describe what may keep something between two calls of a module or function; empty if nothing does."""
    try:
        _Check(code).run()
    except _SideEffectError as error:
        return str(error)
    except Exception as error:  # objects of user code may raise anything when they are inspected
        return f"{getattr(code, '__name__', type(code).__name__)} cannot be checked ({type(error).__name__})"
    return ""


def _refuse(reason: str) -> NoReturn:
    raise _SideEffectError(reason)


class _Check:
    """Follows the names in a user's code to all values that it can reach."""

    def __init__(self, root: Any) -> None:
        self.root = root
        self.parts: dict[int, nn.Module] = {}
        if isinstance(root, nn.Module):
            self.parts = {id(each): each for each in root.modules()}
        self.registered = set(map(id, (*root.parameters(), *root.buffers()))) if self.parts else set()
        self.classes = {kind for part in self.parts.values() for kind in type(part).__mro__}
        self.functions: dict[FunctionType, Uses] = {}
        self.holders: dict[int, tuple[Any, bool]] = {}
        """The objects whose attributes may be read, and whether each thread has a copy of them."""
        self.seen: dict[tuple[int, str, bool], Any] = {}
        self.tensors: set[str] = {"parameters"}
        """Names by which the parameters and buffers of the module are read."""
        self.state: set[tuple[str, bool]] = set()
        """The same for other tensors and for containers, each with whether it is a tensor."""

    def run(self) -> None:
        """Raise :class:`_SideEffectError` unless the code passes."""
        if not self.parts:
            self.value(self.root, "the function", is_copied=False)
        elif global_hooks() or has_gradient_hooks(self.root):
            _refuse("there is a global hook, or one on gradients")
        for kind in {type(each) for each in self.parts.values()}:
            self.layer_class(kind)
        for part in self.parts.values():
            self.layer(part)
        size = None
        while size != (size := (len(self.functions), len(self.holders))):
            names = set().union(*(each.attributes for each in self.functions.values()))
            if names:
                for holder, is_copied in list(self.holders.values()):
                    self.attributes(holder, names, is_copied)
        self.changes()

    # ---- layers ----------------------------------------------------------------------------------

    def layer_class(self, kind: type) -> None:
        """Check the methods that a call of a layer runs without naming them."""
        own = [each for each in kind.__mro__ if not _is_library_class(each)]
        bases = [each for each in kind.__mro__ if each not in own]
        for base in bases:
            _check_library_class(base)
        if bases[0].__module__.startswith(("transformers.", "peft.")):
            _check_keeps_nothing(bases[0])
        for each in own:
            if each.__module__.startswith("torch."):
                _refuse(f"the model has a {each.__name__}")
            if fixed := vars(each).keys() & _FIXED_METHODS:
                _refuse(f"{each.__name__} overrides {min(fixed)}")
            for name, method in vars(each).items():
                overrides = name not in _OF_EVERY_MODULE and any(name in vars(base) for base in bases)
                if name in ("forward", "_call_impl") or (overrides and callable(method) and name not in _NOT_IN_CALLS):
                    self.value(method, name, is_copied=False)

    def layer(self, part: nn.Module) -> None:
        """Check what was added to a layer after its construction, and the settings with which it changes itself."""
        name, settings = type(part).__name__, vars(part)
        hooks = (*part._forward_hooks.values(), *part._forward_pre_hooks.values())
        if not all(_origin(each).startswith(("fedsim.problems.", "transformers.")) for each in hooks):
            _refuse(f"a {name} has a hook")
        if any(callable(getattr(nn.Module, each, None)) for each in settings.keys() & _OF_EVERY_MODULE):
            _refuse(f"a {name} has an assigned method, or is compiled")
        if any(type(each) is not nn.Parameter for each in part.parameters(recurse=False)):
            _refuse(f"a {name} has parameters of a class of their own")
        if isinstance(part, (nn.Embedding, nn.EmbeddingBag)) and part.max_norm is not None:
            _refuse("an embedding with max_norm changes its weights")
        if settings.get("gradient_checkpointing") is True:
            _refuse("gradient checkpointing uses torch's global generator")
        if any(each in str(settings.get("rope_type")) for each in ("dynamic", "longrope")):
            _refuse(f"a {name} adapts to the longest text so far")
        if any(kind is not nn.Module and _is_library_class(kind) for kind in type(part).__mro__[:-1]):
            for key, each in settings.items():  # the library's code may call them, as an activation
                if callable(each) and not isinstance(each, type) and not self.is_of_library(each):
                    self.value(each, key, is_copied=True)
        self.holder(part, name, is_copied=True)

    def is_of_library(self, function: Any) -> bool:
        """Return whether a function or method is a library's, and holds no layer that a copy would share."""
        if isinstance(function, MethodType):
            return id(function.__self__) in self.parts and _origin(function.__func__).startswith(LIBRARIES)
        is_plain = isinstance(function, FunctionType) and not function.__closure__
        return is_plain and _origin(function).startswith(LIBRARIES)

    # ---- values ----------------------------------------------------------------------------------

    def value(self, value: Any, name: str, is_copied: bool) -> None:
        """Check a value that is read by ``name``. ``is_copied`` tells whether each thread has a copy of it."""
        if type(value) in (bool, int, float, str) or (key := (id(value), name, is_copied)) in self.seen:
            return
        self.seen[key] = value  # kept, so that no other value gets its id
        if isinstance(value, _CONSTANTS) or _only_computes(value):
            return
        if isinstance(value, nn.Module):
            if not is_copied or id(value) not in self.parts:
                _refuse(f"{name} is a layer that the model does not hold as one of its own")
        elif isinstance(value, (Tensor, np.ndarray)):
            self.tensor(value, name, is_copied)
        elif isinstance(value, tuple) or type(value) in (list, dict, OrderedDict):
            if not isinstance(value, tuple):
                self.state.add((name, False))
            for each in value.values() if isinstance(value, dict) else value:
                self.value(each, name, is_copied)
        elif inner := _functions_in(value):
            for each in inner:
                self.value(each, name, is_copied and not isinstance(value, FunctionType))
        elif isinstance(value, FunctionType):
            self.function(value)
        elif isinstance(value, type):
            self.used_class(value)
        else:
            self.holder(value, name, is_copied)

    def used_class(self, kind: type) -> None:
        """Check a class that a function names."""
        if issubclass(kind, torch.autograd.Function):
            for base in set(kind.__mro__) - set(torch.autograd.Function.__mro__):
                for name, each in vars(base).items():
                    if not name.startswith("__") and name != "_backward_cls":
                        self.value(each, name, is_copied=False)
        elif kind not in self.classes and not (issubclass(kind, tuple) and hasattr(kind, "_fields")):
            _refuse(f"the class {kind.__name__} is used in a call")

    def tensor(self, tensor: Any, name: str, is_copied: bool) -> None:
        """Record a tensor or an array that outlasts the call."""
        if is_copied and id(tensor) in self.registered:
            self.tensors.add(name)
        elif id(tensor) in self.registered or getattr(tensor, "requires_grad", False):
            _refuse(f"{name} is a weight that the model does not hold as one of its own")
        else:
            self.state.add((name, True))

    def function(self, function: FunctionType) -> None:
        """Check the instructions of a function, and its global variables, outer variables and defaults."""
        if function in self.functions:
            return
        uses = self.functions[function] = _uses_in(function)
        _check_instructions(function.__code__.co_qualname, uses)
        self.variables(function, uses)
        for each in (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()):
            self.value(each, "a default argument", is_copied=False)

    def variables(self, function: FunctionType, uses: Uses) -> None:
        """Check the global and outer variables that a function reads."""
        code = function.__code__
        for path, _, found in variables_of(function, uses):
            try:
                self.value(found, path[-1], is_copied=False)
            except _SideEffectError:
                if len(path) == 1 and not isinstance(found, BuiltinFunctionType):
                    raise
                _refuse(f"{code.co_qualname} uses {'.'.join(path)}")  # says more than the inside of a library

    def holder(self, holder: Any, name: str, is_copied: bool) -> None:
        """Accept an object whose state is all in attributes, such as settings, and check its special methods."""
        if id(holder) in self.holders and self.holders[id(holder)][1] <= is_copied:
            return
        self.holders[id(holder)] = holder, is_copied
        for kind in type(holder).__mro__:
            if kind is SimpleNamespace or _is_library_class(kind):
                continue
            for key, method in vars(kind).items():
                if isinstance(method, (MethodDescriptorType, WrapperDescriptorType)):
                    _refuse(f"{name} is a {type(holder).__name__}, which may change when it is used")
                if key.startswith("__") and isinstance(method, FunctionType) and key not in _NOT_IN_CALLS:
                    self.function(method)

    def attributes(self, holder: Any, names: set[str], is_copied: bool) -> None:
        """Check the attributes with these ``names``, of an object and of its classes."""
        is_layer = isinstance(holder, nn.Module)
        for held in (vars(holder), holder._parameters, holder._buffers) if is_layer else (attributes_of(holder),):
            for name in sorted(names & held.keys()):
                self.value(held[name], name, is_copied)
        for kind in type(holder).__mro__:
            for name in sorted(names & vars(kind).keys()):
                found = vars(kind)[name]
                if not _is_library_class(kind):
                    if not inspect.ismemberdescriptor(found):
                        self.value(found, name, is_copied=False)
                elif is_layer and callable(found) and not self.is_harmless_method(name):
                    _refuse(f"the model calls {name} of a layer")

    def is_harmless_method(self, name: str) -> bool:
        """Return whether a method of a library's layer changes nothing, or its name is meant for another object."""
        if name in _READING_METHODS or hasattr(Tensor, name) or any(name in x._modules for x in self.parts.values()):
            return True
        layers = {key for part in self.parts.values() for key in part._modules}
        before = {first for uses in self.functions.values() for first, second in uses.pairs if second == name}
        return (hasattr(list, name) or hasattr(dict, name)) and before.isdisjoint(layers)

    def changes(self) -> None:
        """Refuse code that may change a tensor or a container which outlasts the call."""
        everywhere = self.functions.values()
        augments = any(each.augments for each in everywhere)
        may_change = {
            True: augments or any(each.changes_tensors for each in everywhere),
            False: augments or any(each.changes_containers for each in everywhere),
        }
        doubted = {each: uses for each, uses in self.functions.items() if _origin(each) not in _ONLY_READING}
        exposed = {"a default argument", "the function"}.union(*(each.exposed for each in doubted.values()))
        for name, is_tensor in sorted(self.state):
            if may_change[is_tensor] and name in exposed:
                _refuse(f"{name} is a {'tensor' if is_tensor else 'list or dict'} that a call may change")
        # Nearly every module reads weights somewhere, and works in place somewhere else. So here one function must do
        # both. Changes of a buffer by others are found by `check_module`, and are undone after each task.
        for function, uses in doubted.items():
            changed = uses.exposed if uses.changes_tensors else uses.renamed if uses.augments else set()
            if names := changed & self.tensors:
                _refuse(f"{function.__code__.co_qualname} may change {min(names)} in place")


def _uses_in(function: FunctionType) -> Uses:
    """Return what a function uses. In ``_ONLY_READING``, ``getattr`` reads the names among its literals."""
    code = function.__code__
    uses = uses_of(code)
    if _origin(function) not in _ONLY_READING or ("getattr",) not in uses.variables:
        return uses
    literals = {each for each in code.co_consts if isinstance(each, str)}
    variables = [each for each in uses.variables if each != ("getattr",)]
    return replace(uses, variables=variables, attributes=uses.attributes | literals)


def _check_instructions(function_name: str, uses: Uses) -> None:
    if uses.lasting:
        _refuse(f"{function_name} {uses.lasting}")
    for name in sorted(uses.attributes):
        if name.startswith(("__", "register_")) or name == "backward":
            _refuse(f"{function_name} uses {name}")


def _functions_in(value: Any) -> list[Any]:
    """Return what a method, a property, or a partial or decorated function consists of; nothing for other values."""
    if isinstance(value, FunctionType) and _origin(value) == "torch.utils._contextlib":
        # As in `@torch.no_grad()`. Each call makes a new context of the class.
        outer = inspect.getclosurevars(value).nonlocals
        return [outer["func"], type(outer["ctx_factory"].__self__)]
    if isinstance(value, (staticmethod, classmethod)):
        return [value.__func__]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if type(value) is partial:
        return [value.func, *value.args, *value.keywords.values()]
    return [value.fget] if type(value) is property else []


# ---- origins ---------------------------------------------------------------------------------------------


def _origin(value: Any) -> str:
    """Return the name of the Python module that has a value's code. A wrapper may have copied ``__module__``."""
    if isinstance(value, FunctionType):
        return str(value.__globals__.get("__name__"))
    return str((value if isinstance(value, (type, BuiltinFunctionType)) else type(value)).__module__)


def _only_computes(value: Any) -> bool:
    """Return whether a value is a function or class of Python, torch or a library that has no side effects."""
    if any(value is each for each in _HARMLESS):
        return True
    origin = _origin(value)
    if isinstance(value, type) and (issubclass(value, (Exception, Enum)) or origin.startswith("torch.nn.modules.")):
        return True
    for module, names in _FUNCTIONS.items():
        if any(value is getattr(sys.modules.get(module), name, None) for name in names.split()):
            return origin.lstrip("_").partition(".")[0] == module.partition(".")[0]  # or a user has replaced it
    if isinstance(value, BuiltinFunctionType) and getattr(torch._C._VariableFunctions, value.__name__, None) == value:
        return True
    is_listed = any(origin == each or (each.endswith(".") and origin.startswith(each)) for each in _COMPUTING)
    return is_listed and callable(value) and not isinstance(value, nn.Module)


def _is_library_class(kind: type) -> bool:
    return kind.__module__.startswith(LIBRARIES) or kind.__module__ in ("abc", "typing") or kind is object


def _wrapped(function: Any) -> Iterator[FunctionType]:
    """Yield a function and those that it decorates."""
    while function is not None:
        if isinstance(function, FunctionType):
            yield function
        function = getattr(function, "__wrapped__", None)


def _check_library_class(kind: type) -> None:
    """Refuse a class of a library if a user has replaced one of its methods, or a function of its file."""
    functions = {**getattr(sys.modules.get(kind.__module__), "__dict__", {}), **vars(kind)}
    for name, each in functions.items():
        if isinstance(each, FunctionType) and not each.__code__.co_filename.startswith("<frozen"):
            is_foreign = name == "forward" and not _origin(each).startswith((*LIBRARIES, "torch."))
            if is_foreign or (is_user_code(each.__code__.co_filename) and not _origin(each).startswith(LIBRARIES)):
                _refuse(f"{name} was replaced in {kind.__module__}")


def _check_keeps_nothing(kind: type) -> None:
    """Refuse a layer of Hugging Face that assigns its attributes in a call, as BigBird does after a short text."""
    waiting, seen = ["forward"], set()
    while waiting:
        if (name := waiting.pop()) not in seen:
            seen.add(name)
            for function in _wrapped(inspect.getattr_static(kind, name, None)):
                uses = uses_of(function.__code__)
                if uses.assigns_to_self:
                    _refuse(f"{function.__code__.co_qualname} assigns an attribute")
                waiting += uses.attributes - _OF_EVERY_MODULE - _NOT_IN_CALLS
