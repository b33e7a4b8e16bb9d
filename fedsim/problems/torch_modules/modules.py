"""Copies torch modules, and sets their modes and precision."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from importlib import import_module
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.core.messages.name_lists import shortened
from fedsim.core.randomness import seeded
from fedsim.core.tensors.gpu_errors import SMALLER_MODEL, is_gpu_full
from fedsim.problems.torch_modules.frozen import is_huggingface, shared_weights
from fedsim.problems.torch_modules.references import deep_copy
from fedsim.problems.torch_modules.scripted import is_scripted

PRECISIONS = ("float32", "bfloat16")
"""Precisions of forward passes in training. The dtype of parameters and gradients does not change."""

TESTED_LIBRARIES = ("fedsim", "torch", "transformers", "peft")
"""Packages whose layers and hooks only compute, so that they need not see each step as a whole."""

_GLOBAL_HOOKS = (
    "_global_forward_pre_hooks", "_global_forward_hooks", "_global_backward_pre_hooks", "_global_backward_hooks",
)  # fmt: skip
_GLOBAL_HOOK_OPTIONS = (
    "_global_forward_hooks_with_kwargs", "_global_forward_hooks_always_called", "_global_is_full_backward_hook",
)  # fmt: skip


def train_mode(module: nn.Module) -> nn.Module:
    """Put a module into training mode, except for parts in evaluation mode, such as a body that the user has frozen.

    If the whole module is in evaluation mode, as loaded modules often are, all parts are put into training mode. So
    are they if peft has put its new layers, which are in training mode, around a loaded model.
    """
    is_loaded = not module.training or _is_around_loaded_model(module)
    fixed = [] if is_loaded else [part for part in module.modules() if not part.training]
    module.train()
    for part in fixed:
        part.training = False  # eval() would change the modules within it as well
    return module


def _is_around_loaded_model(module: nn.Module) -> bool:
    """Whether a module is a model of peft, whose model of transformers is in evaluation mode."""
    base_model = getattr(module, "get_base_model", None) if is_huggingface(module) else None
    return base_model is not None and not base_model().training


def parts_in_evaluation_mode(module: nn.Module) -> list[str]:
    """Return the names of the outermost parts in evaluation mode that have trained parameters.

    Parts are left out if the mode has no effect on them, because they have only plain layers of torch.
    """
    names: list[str] = []
    for name, part in module.named_modules():
        if part.training or any(name.startswith(f"{outer}.") for outer in names):
            continue
        depends_on_mode = any(not each.training and _depends_on_mode(each) for each in part.modules())
        if depends_on_mode and any(each.requires_grad for each in part.parameters()):
            names.append(name)
    return names


def _depends_on_mode(part: nn.Module) -> bool:
    """Whether a layer may compute something else in training than in evaluation; True for unknown classes."""
    is_random = "Dropout" in type(part).__name__ or isinstance(part, nn.RReLU) or bool(getattr(part, "dropout", 0))
    return is_random or hasattr(part, "running_mean") or not type(part).__module__.startswith("torch.")


def warn_of_evaluation_mode(module: nn.Module) -> tuple[str, ...]:
    """Warn if trained parts of a module in training mode stay in evaluation mode, and return the line, if any."""
    names = parts_in_evaluation_mode(module)
    if not names:
        return ()
    shown = shortened([f"'{name}'" for name in names], 4)
    line = (
        f"model: these parts are trained in evaluation mode, without dropout and updates of running statistics: "
        f"{shown}; call train() on the model unless this is intended"
    )
    warn_once(line)
    return (line,)


@contextmanager
def evaluation_mode(module: nn.Module) -> Iterator[None]:
    """A context in which the module is in evaluation mode, without gradients, and with seeded random generators."""
    modes = [(part, part.training) for part in module.modules()]
    device = next((each.device for each in module.parameters()), None)
    misaligned = [(bias, bias.data) for bias in _misaligned_biases(module, device)]
    module.eval()
    try:
        for bias, view in misaligned:
            bias.data = view.clone()
        with torch.no_grad(), seeded(0, device):
            yield
    finally:
        for part, training in modes:
            part.training = training
        for bias, view in misaligned:
            bias.data = view


def _misaligned_biases(module: nn.Module, device: torch.device | None) -> list[Tensor]:
    """Return the biases of attention at which torch's fast path for evaluations would end the process on a GPU.

    It reads them in pieces of four numbers (``transform_bias_rescale_qkv`` in ``attention.cu``), but a view of a flat
    vector may begin anywhere. Turning that path off would change the outputs at padded positions.
    """
    if device is None or device.type == "cpu":
        return []
    layers = (part for part in module.modules() if isinstance(part, nn.MultiheadAttention))
    biases = (each for layer in layers for each in layer.parameters(recurse=False) if each.ndim == 1)
    return [each for each in biases if each.data_ptr() % (4 * each.element_size())]


def computing_in(precision: str, device: torch.device) -> AbstractContextManager[Any]:
    """A context in which forward passes are computed with ``precision``, one of ``PRECISIONS``."""
    return torch.autocast(device.type, torch.bfloat16) if precision == "bfloat16" else nullcontext()


def copy_module(module: nn.Module, share_frozen: bool = False, stands_in: bool = False) -> nn.Module:
    """A copy of a module by :func:`copy_with`.

    With ``share_frozen``, both modules use the same memory for their frozen weights, which must then not be changed.

    Raises:
        ConfigError: if the module cannot be copied.
    """
    try:
        return copy_with(module, shared_weights(module) if share_frozen else {}, stands_in)
    except Exception as error:  # user code may raise anything
        reason = error_text(error).partition(". ")[0]
        raise ConfigError(
            f"model: {type(module).__name__} cannot be copied ({reason}); give a function that makes it"
        ) from error


def copy_with(module: nn.Module, tensors: dict[int, Any], stands_in: bool = False) -> nn.Module:
    """A copy of a module with ``tensors`` in place of those with these ids. All copies of modules are made here.

    Unlike a deep copy, it has the hooks on parameters, and its functions use its own layers. If it ``stands_in``
    for the module, its hooks also record in the same attributes.
    """
    other: nn.Module
    other, hooks = deep_copy(module, computed_tensors(module) | tensors, parameter_hooks(module), stands_in)
    for part, its_copy in zip(module.modules(), other.modules(), strict=False):
        if is_scripted(part):  # it ignores the memo, and passes gradients on to the original
            for name, each in (*part.named_parameters(recurse=False), *part.named_buffers(recurse=False)):
                own = getattr(its_copy, name)
                setattr(its_copy, name, tensors.get(id(each), own.detach().requires_grad_(each.requires_grad)))
    add_hooks(other, hooks)
    for parameter, copied in zip(module.parameters(), other.parameters(), strict=True):
        copy_marks(parameter, copied)
    return other


def copy_marks(parameter: Tensor, other: Tensor) -> None:
    """Copy the plain attributes of a parameter, such as ``_no_weight_decay``, by which optimizers form their groups."""
    for name, value in vars(parameter).items():
        if isinstance(value, (int, float, str, tuple, dict)):
            vars(other).setdefault(name, value)


def without_hub_kernels(module: nn.Module) -> nn.Module:
    """Let the models of transformers in a module compute with torch, unless they have a ``kernel_config``; in place.

    From 5.27 on, ``from_pretrained`` by default makes each ``train()`` and ``eval()`` download kernels for the present
    device, which no run pins or records.
    """
    parts: list[Any] = [part for part in module.modules() if hasattr(type(part), "reset_kernels")]
    for part in parts:
        if getattr(part, "use_kernels", False) and getattr(part, "kernel_config", None) is None:
            part.reset_kernels()
    return module


def copy_to_device(module: nn.Module, device: torch.device, remedy: str = SMALLER_MODEL) -> nn.Module:
    """A copy of a module on a device. Weights stay tied; tensors and devices in plain attributes are moved, too.

    Raises:
        ConfigError: if the module cannot be copied or moved; with ``remedy`` if it does not fit.
    """
    try:
        memo = {}
        for part in module.modules():
            for each in (*part.parameters(recurse=False), *part.buffers(recurse=False), *vars(part).values()):
                if isinstance(each, Tensor) and each.device != device and not is_lazy(each):
                    there = each.detach().to(device, copy=True)
                    memo[id(each)] = (
                        nn.Parameter(there, each.requires_grad) if isinstance(each, nn.Parameter) else there
                    )
        other = copy_with(module, memo)
        if any(hasattr(part, "_hf_hook") for part in other.modules()):  # of device_map; they would move the inputs
            import_module("accelerate.hooks").remove_hook_from_submodules(other)
        for part in other.modules():
            for name, each in list(vars(part).items()):
                if isinstance(each, torch.device) or (name == "device" and isinstance(each, str)):
                    vars(part)[name] = type(each)(device)
        if any(is_scripted(part) for part in other.modules()):  # its copy ignores the memo
            other.to(device)
    except Exception as error:  # user code may raise anything
        if is_gpu_full(error):
            line = f"model: {type(module).__name__} does not fit into the memory of {device}; {remedy}"
            raise ConfigError(line) from None
        reason = error_text(error).partition(". ")[0]
        raise ConfigError(f"model: {type(module).__name__} cannot be moved to {device} ({reason})") from error
    return other


def in_main_memory(module: nn.Module) -> nn.Module:
    """The module itself, or a copy in main memory if it is on another device. Modules are tried and saved there."""
    is_there = all(each.is_cpu for each in (*module.parameters(), *module.buffers()))
    return module if is_there else copy_to_device(module, torch.device("cpu"))


def computed_tensors(module: nn.Module) -> dict[int, Any]:
    """A ``memo`` with which ``copy.deepcopy`` can copy weights that hooks compute, as in pruning."""
    values = (each for part in module.modules() for each in (*vars(part).values(), *part.buffers(recurse=False)))
    return {id(each): each.detach().clone() for each in values if isinstance(each, Tensor) and not each.is_leaf}


class _LateHook(NamedTuple):
    """A hook that runs after the gradient of a parameter is accumulated."""

    function: Callable[[Tensor], None]


def parameter_hooks(module: nn.Module) -> list[list[Any]]:
    """The hooks that the user has registered on the gradient of each parameter."""
    return [
        [*(each._backward_hooks or {}).values(), *map(_LateHook, (each._post_accumulate_grad_hooks or {}).values())]
        for each in module.parameters()
    ]


def add_hooks(module: nn.Module, hooks: list[list[Any]]) -> None:
    """Register the hooks that :func:`parameter_hooks` has returned on the parameters of a module."""
    parameter: Any
    for parameter, hooks_of_parameter in zip(module.parameters(), hooks, strict=True):
        if not parameter.requires_grad:
            continue
        for hook in hooks_of_parameter:
            if not isinstance(hook, _LateHook):
                parameter.register_hook(hook)
            elif parameter.is_leaf:
                parameter.register_post_accumulate_grad_hook(hook.function)
            else:
                parameter.register_hook(partial(_as_late_hook, hook.function, parameter.detach()))


def _as_late_hook(hook: Callable[[Tensor], None], values: Tensor, gradient: Tensor) -> Tensor | None:
    """Return the gradient of a computed tensor after a hook that expects it in ``grad``."""
    values.grad = gradient.clone()
    hook(values)
    return values.grad


def has_late_hooks(module: nn.Module) -> bool:
    """Whether a parameter has a hook that runs after its gradient is accumulated."""
    return any(isinstance(hook, _LateHook) for hooks in parameter_hooks(module) for hook in hooks)


def has_gradient_hooks(module: nn.Module) -> bool:
    """Whether hooks may change the gradients of a module or of its parameters."""
    if nn.modules.module._global_backward_hooks or nn.modules.module._global_backward_pre_hooks:
        return True
    parts = module.modules()
    return any(parameter_hooks(module)) or any(each._backward_hooks or each._backward_pre_hooks for each in parts)


def has_users_hooks(module: nn.Module) -> bool:
    """Whether hooks from outside the ``TESTED_LIBRARIES`` see the inputs, outputs or their gradients of any layer."""
    if global_hooks():
        return True
    for part in module.modules():
        for hooks in (part._forward_hooks, part._forward_pre_hooks, part._backward_hooks, part._backward_pre_hooks):
            if hooks and not all(map(_is_of_library, hooks.values())):
                return True
    return False


def has_users_layers(module: nn.Module) -> bool:
    """Whether the class of any layer, or a function among its attributes, is from outside the ``TESTED_LIBRARIES``."""
    for part in module.modules():
        functions = (each for each in vars(part).values() if callable(each))
        if not all(map(_is_of_library, (type(part), *functions))):
            return True
    return False


def _is_of_library(code: Any) -> bool:
    while isinstance(code, partial):
        code = code.func
    return str(getattr(code, "__module__", "")).partition(".")[0] in TESTED_LIBRARIES


def global_hooks() -> list[Any]:
    """The functions that torch calls in the forward or backward pass of every module."""
    return [hook for name in _GLOBAL_HOOKS for hook in getattr(nn.modules.module, name).values()]


def global_hook_state() -> dict[str, Any]:
    """The variables in which torch keeps the :func:`global_hooks`, for another process."""
    return {name: getattr(nn.modules.module, name) for name in (*_GLOBAL_HOOKS, *_GLOBAL_HOOK_OPTIONS)}


def set_global_hook_state(state: dict[str, Any]) -> None:
    """Replace the global hooks of this process by those of a :func:`global_hook_state`."""
    vars(nn.modules.module).update(state)
    # Options of hooks are stored by id, so later hooks must get other ids.
    handles = torch.utils.hooks.RemovableHandle
    handles.next_id = max([handles.next_id, *(key + 1 for name in _GLOBAL_HOOKS for key in state[name])])
