"""Handles the frozen weights of a module: the parameters that do not require gradients.

They may fill most of the memory. So copies of a module share them, and models of Hugging Face are saved without them.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn

from fedsim.core.vectors import ALIGNED
from fedsim.data.hashing import content_sha256

HUGGINGFACE_CLASSES = {"PreTrainedModel": "transformers", "PeftModel": "peft", "PeftMixedModel": "peft"}
"""The base classes of Hugging Face's models, with their packages."""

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


def shared_weights(module: nn.Module) -> dict[int, Any]:
    """Return a ``memo`` with which ``copy.deepcopy`` gives the copy of a module the same memory for frozen weights.

    The copy has its own parameter objects, so that it can be moved or unfrozen by itself.
    """
    # An embedding with max_norm changes its weights in a forward pass, even if they are frozen.
    changing = {id(each) for part in module.modules() if getattr(part, "max_norm", None) for each in part.parameters()}
    memo = {}
    for each in module.parameters():
        if type(each) is nn.Parameter and not each.requires_grad and id(each) not in changing and _is_dense(each):
            _align(each)
            memo[id(each)] = nn.Parameter(each.data, requires_grad=False)
    return memo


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


def saved_state(module: nn.Module) -> dict[str, Tensor]:
    """Return the tensors that a run saves, not as copies: the ``state_dict``, for Hugging Face without frozen ones."""
    left_out = frozen_parameters(module) if is_huggingface(module) else {}
    state = module.state_dict()
    return {name: each for name, each in state.items() if isinstance(each, Tensor) and name not in left_out}


def tied_names(module: nn.Module) -> list[list[str]]:
    """Return the names of each parameter or buffer that has several names."""
    names: dict[int, list[str]] = {}
    for name, each in module.state_dict(keep_vars=True).items():
        names.setdefault(id(each), []).append(name)
    return [each for each in names.values() if len(each) > 1]
