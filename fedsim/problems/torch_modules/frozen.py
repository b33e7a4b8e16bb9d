"""Handles the frozen weights of a module: the parameters that do not require gradients.

They may fill most of the memory. So copies of a module share them, and models of Hugging Face are saved without them.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.vectors import ALIGNED
from fedsim.data.hashing import content_sha256

HUGGINGFACE_CLASSES = {"PreTrainedModel": "transformers", "PeftModel": "peft", "PeftMixedModel": "peft"}
"""The base classes of Hugging Face's models, with their packages."""

EXTRA_STATE = "_extra_state"
"""How the name of a result of ``get_extra_state`` ends in a ``state_dict``."""

FROZEN_HASH = "frozen_sha256"
"""Key of the hash of the frozen weights, in a run's identity and in the metadata of a file that lacks them."""


def huggingface_packages(module: nn.Module) -> set[str]:
    """Return the packages of Hugging Face whose models ``module`` is or contains, without importing them."""
    return {package for part in module.modules() if (package := _package_of(part))}


def is_huggingface(module: nn.Module) -> bool:
    """Return whether a module is a model of transformers or peft. A module around such a model is not."""
    return _package_of(module) is not None


def _package_of(module: nn.Module) -> str | None:
    for kind in type(module).__mro__:
        if HUGGINGFACE_CLASSES.get(kind.__name__) == (package := kind.__module__.partition(".")[0]):
            return package
    return None


def frozen_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    """Return the frozen parameters by name. A tied parameter appears under each of its names."""
    return {name: each for name, each in module.named_parameters(remove_duplicate=False) if not each.requires_grad}


def frozen_sha256(module: nn.Module) -> str | None:
    """Return the hash of a module's frozen weights; None if it has none."""
    # peft keeps a frozen original of each layer that it trains in full. It is not used, and random for a new head.
    used = (each for name, each in module.named_parameters() if ".original_module." not in name)
    frozen = [each.to_dense() for each in used if not each.requires_grad]
    return content_sha256(frozen) if frozen else None


def train_below_adapters(module: nn.Module) -> None:
    """Freeze the trained LoRA adapters of a model of peft, and unfreeze the weights that they change.

    The module keeps its names, and gets the attribute ``trains_below_adapters``. Other modules stay as they are.

    Raises:
        ConfigError: if the adapters are not plain LoRA with one rank, on linear layers or convolutions.
    """
    parts: list[Any] = [part for part in module.modules() if hasattr(part, "lora_A")]
    parts = [part for part in parts if any(x.requires_grad for name, x in part.named_parameters() if "lora_" in name)]
    if not parts or not getattr(module, "peft_config", None):
        return
    config = next(iter(getattr(module, "peft_config", {}).values()))
    remedy = "which only strategy=fedit with one rank, or ffa_lora, can train"
    for key in ("use_dora", "lora_bias", "rank_pattern", "alpha_pattern", "target_parameters"):
        if getattr(config, key, None):
            raise ConfigError(f"model: has adapters with {key}={getattr(config, key)}, {remedy}")
    if config.lora_dropout:
        warn_once(f"model: lora_dropout={config.lora_dropout} has no effect, this strategy merges its adapters")
    for part in parts:
        layer = part.get_base_layer()
        is_convolution = isinstance(layer, nn.Conv2d) and layer.groups == 1
        if not (is_convolution or type(layer) is nn.Linear or type(layer).__name__ == "Conv1D"):
            raise ConfigError(f"model: has adapters on a layer {type(layer).__name__}, {remedy}")
        for name, each in part.named_parameters():
            each.requires_grad_(each.requires_grad and "lora_" not in name)
        if not any(each.any() for each in part.lora_B.parameters()):  # they add nothing, and would cost FLOPs
            part.enable_adapters(False)
        # A parameter of its own: the memory may be that of the user's module, or tied to the embeddings.
        layer.weight = nn.Parameter(layer.weight.detach().clone())
    module.trains_below_adapters = True  # type: ignore[assignment]


def shared_weights(module: nn.Module) -> dict[int, Any]:
    """Return a ``memo`` with which ``copy.deepcopy`` gives the copy of a module the same memory for frozen weights.

    The copy has its own parameter objects, so that it can be moved or unfrozen by itself.
    """
    changing, memo = renormalised(module), {}
    for each in module.parameters():
        if type(each) is nn.Parameter and not each.requires_grad and id(each) not in changing and _is_dense(each):
            _align(each)
            memo[id(each)] = nn.Parameter(each.data, requires_grad=False)
    return memo


def renormalised(module: nn.Module) -> set[int]:
    """Return the ids of the weights that embeddings with ``max_norm`` change in a forward pass, even if frozen."""
    return {id(each) for part in module.modules() if getattr(part, "max_norm", None) for each in part.parameters()}


def align_weights(module: nn.Module) -> None:
    """Move the parameters and buffers of a loaded module out of the file to which they are mapped."""
    for each in (*module.parameters(), *module.buffers()):
        _align(each)


def _align(tensor: Tensor) -> None:
    # Weights in a mapped file are not aligned as a worker's are, which may change the last bits of results.
    if tensor.data_ptr() % ALIGNED:
        tensor.data = tensor.data.clone()


def _is_dense(tensor: Tensor) -> bool:
    return not tensor.is_sparse and tensor.is_contiguous()


def has_extra_state(layer: nn.Module) -> bool:
    """Return whether a layer defines both ``get_extra_state`` and ``set_extra_state``."""
    kind = type(layer)
    has_getter = kind.get_extra_state is not nn.Module.get_extra_state
    return has_getter and kind.set_extra_state is not nn.Module.set_extra_state


def saved_state(module: nn.Module) -> dict[str, Any]:
    """Return what a run saves, not as copies: the ``state_dict``, for Hugging Face without the frozen weights."""
    state = module.state_dict()
    left_out = set(frozen_parameters(module)) if is_huggingface(module) else set()
    if others := [name for name, each in state.items() if name.endswith(EXTRA_STATE) and not isinstance(each, Tensor)]:
        for prefix, layer in module.named_modules(remove_duplicate=False):
            name = f"{prefix}.{EXTRA_STATE}".removeprefix(".")
            if name in others and not has_extra_state(layer):  # without a setter, load_state_dict would reject it
                left_out.add(name)
    return {name: each for name, each in state.items() if name not in left_out}


def tied_names(module: nn.Module) -> list[list[str]]:
    """Return the names of each parameter or buffer that has several names."""
    names: dict[int, list[str]] = {}
    for name, each in module.state_dict(keep_vars=True).items():
        if isinstance(each, Tensor):
            names.setdefault(id(each), []).append(name)
    return [each for each in names.values() if len(each) > 1]
