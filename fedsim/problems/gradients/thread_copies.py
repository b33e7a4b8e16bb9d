"""Tells what a copy of a module costs, and whether the module has changed since it was copied."""

from __future__ import annotations

from types import MethodType
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedsim.core.vectors import same_values
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.torch_modules.frozen import shared_weights
from fedsim.problems.torch_modules.modules import copy_with, global_hooks, parameter_hooks

_DEPTH = 4
"""How many levels of containers and objects in the attributes of a layer are compared."""


def constant_bytes(module: nn.Module) -> int:
    """Return the size of the tensors that a copy needs besides its trained parameters."""
    shared = shared_weights(module)
    frozen = [each for each in module.parameters() if not each.requires_grad and id(each) not in shared]
    plain = [each for part in module.modules() for each in vars(part).values() if isinstance(each, Tensor)]
    return sum(each.numel() * each.element_size() for each in (*frozen, *plain, *module.buffers()))


class Snapshot:
    """A module and its loss as they are now. It tells when their copies on a GPU must be made again."""

    def __init__(self, flat: FlatModule) -> None:
        self._flat = flat
        trained = {id(each): nn.Parameter(each.data) for each in flat.parameters}  # their values are not compared
        self._copy = copy_with(flat.module, shared_weights(flat.module) | trained)
        self._versions = self._frozen_versions()
        self._loss = [dict(attributes) for attributes in self._attributes_of_loss()]

    def _frozen_versions(self) -> list[int]:
        """The copy shares the frozen weights, so only their versions show a change."""
        return [each._version for each in self._flat._frozen.values()]

    def _attributes_of_loss(self) -> list[dict[str, Any]]:
        function = self._flat.loss.function
        if isinstance(function, nn.Module):
            return [vars(part) | part._buffers for part in function.modules()]
        return [getattr(function, "__dict__", {})]

    def is_outdated(self) -> bool:
        """Return whether the user has changed the module or assigned an attribute of the loss since."""
        if self._versions != self._frozen_versions() or _has_changed(self._flat, self._copy):
            return True
        return not _is_equal(self._attributes_of_loss(), self._loss, set(), _DEPTH)


def is_outdated(copy: FlatModule, original: FlatModule) -> bool:
    """Return whether the original has other settings, hooks or constant tensors than its copy now.

    A user who holds the module may change it between rounds, for example to lower a temperature.
    """
    return bool(global_hooks()) or _has_changed(original, copy.module)


def _has_changed(original: FlatModule, copy: nn.Module) -> bool:
    ours, theirs = list(original.module.modules()), list(copy.modules())
    if len(ours) != len(theirs) or parameter_hooks(original.module) != parameter_hooks(copy):
        return True
    compared = {id(each) for _, _, each in original._places}  # their values are those of the latest task
    return not all(_is_equal(vars(a), vars(b), compared, _DEPTH) for a, b in zip(ours, theirs, strict=True))


def _is_equal(one: Any, other: Any, compared: set[int], depth: int) -> bool:
    """Return whether ``other`` is like a deep copy of ``one``. Values with their id in ``compared`` are."""
    if one is other or id(one) in compared:
        return True
    if type(one) is not type(other):
        return False
    if isinstance(one, (int, float, str)):
        return bool(one == other)
    if isinstance(one, Tensor):
        if one.requires_grad != other.requires_grad or one.shape != other.shape:
            return False
        return one.is_sparse or one.data_ptr() == other.data_ptr() or same_values(one, other)
    if isinstance(one, (np.ndarray, np.generic)):
        return bool(np.array_equal(one, other))
    if not depth or isinstance(one, (nn.Module, MethodType)):
        return True
    if isinstance(one, dict):
        if one.keys() != other.keys():
            return False
        return not one or all(_is_equal(each, other[key], compared, depth - 1) for key, each in one.items())
    if isinstance(one, (list, tuple)):
        pairs = zip(one, other, strict=False)
        return len(one) == len(other) and all(_is_equal(a, b, compared, depth - 1) for a, b in pairs)
    if not hasattr(one, "__dict__"):
        return True
    if hasattr(one, "__qualname__"):  # a copy has the same functions and classes
        return False
    compared.add(id(one))  # all layers of Hugging Face hold the configuration
    return _is_equal(vars(one), vars(other), compared, depth)
