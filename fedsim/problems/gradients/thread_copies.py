"""Tells what a copy of a module costs, and whether the module has changed since it was copied."""

from __future__ import annotations

from collections.abc import Iterable
from types import MethodType
from typing import Any

import numpy as np
from torch import Tensor, nn

from fedsim.core.user_code.walking import Walk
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
        return not _are_alike([(self._attributes_of_loss(), self._loss)])


def is_outdated(copy: FlatModule, original: FlatModule) -> bool:
    """Return whether the original has other settings, hooks or constant tensors than its copy now.

    A user who holds the module may change it between rounds, for example to lower a temperature.
    """
    return bool(global_hooks()) or _has_changed(original, copy.module)


def _has_changed(original: FlatModule, copy: nn.Module) -> bool:
    ours, theirs = list(original.module.modules()), list(copy.modules())
    if len(ours) != len(theirs) or parameter_hooks(original.module) != parameter_hooks(copy):
        return True
    trained = [each for _, _, each in original._places]  # their values are those of the latest task
    return not _are_alike(zip(map(vars, ours), map(vars, theirs), strict=True), skipped=trained)


def _are_alike(pairs: Iterable[tuple[Any, Any]], skipped: Iterable[Any] = ()) -> bool:
    """Return whether the second of each pair is like a deep copy of the first, apart from the ``skipped`` objects."""
    walk = Walk(((one, other, _DEPTH) for one, other in pairs), skipped=skipped)
    for one, other, depth in walk:
        if one is other or walk.has_entered(one):
            continue
        if type(one) is not type(other):
            return False
        if isinstance(one, (int, float, str, Tensor, np.ndarray, np.generic)):
            if not _have_same_value(one, other):
                return False
        elif not depth or isinstance(one, (nn.Module, MethodType)):
            continue
        elif isinstance(one, dict):
            if one.keys() != other.keys():
                return False
            if one:  # most are a layer's empty dictionaries of hooks
                walk.add([(each, other[key], depth - 1) for key, each in one.items() if each is not other[key]])
        elif isinstance(one, (list, tuple)):
            if len(one) != len(other):
                return False
            walk.add([(a, b, depth - 1) for a, b in zip(one, other, strict=True)])
        elif hasattr(one, "__dict__"):
            if hasattr(one, "__qualname__"):  # a copy has the same functions and classes
                return False
            walk.enter(one, [(vars(one), vars(other), depth)])  # all layers of Hugging Face hold one configuration
    return True


def _have_same_value(one: Any, other: Any) -> bool:
    """Compare two numbers, strings, tensors or arrays of the same type."""
    if isinstance(one, (int, float, str)):
        return bool(one == other)
    if isinstance(one, Tensor):
        if one.requires_grad != other.requires_grad or one.shape != other.shape:
            return False
        return one.is_sparse or one.data_ptr() == other.data_ptr() or same_values(one, other)
    return bool(np.array_equal(one, other))
