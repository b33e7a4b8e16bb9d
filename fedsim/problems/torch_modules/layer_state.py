"""Finds and undoes what forward passes do to the buffers and the extra state of a module."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from fedsim.core.state_dicts import copied_state, same_entry
from fedsim.core.vectors import same_values
from fedsim.problems.torch_modules.frozen import EXTRA_STATE, has_extra_state
from fedsim.problems.torch_modules.modules import evaluation_mode

_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d)


class _Buffer:
    """A buffer as it is now. Of a sparse one, which would take long to compare, only a replacement shows."""

    def __init__(self, layer: nn.Module, key: str) -> None:
        self.layer, self._key, self._tensor = layer, key, layer._buffers[key]
        self._values: Tensor | None = None
        if self._tensor is not None and self._tensor.layout is torch.strided:
            self._values, self._address = self._tensor.detach().clone(), self._tensor.data_ptr()

    def has_changed(self) -> bool:
        now = self.layer._buffers[self._key]
        if now is None or self._values is None:
            return now is not self._tensor
        return now.device != self._values.device or not same_values(now.detach(), self._values)

    def restore(self) -> None:
        self.layer._buffers[self._key] = self._tensor
        if self._tensor is None or self._values is None:
            return
        if self._tensor.data_ptr() == self._address and self._tensor.shape == self._values.shape:
            self._tensor.data.copy_(self._values)  # a flat vector or a CUDA graph may refer to this memory
        else:
            self._tensor.data = self._values.clone()


class _ExtraState:
    """The result of a layer's ``get_extra_state`` as it is now."""

    def __init__(self, layer: nn.Module, name: str) -> None:
        self.layer, self._name = layer, name
        self._state = copied_state({name: layer.get_extra_state()})

    def has_changed(self) -> bool:
        now = copied_state({self._name: self.layer.get_extra_state()})
        return not same_entry(now[self._name], self._state[self._name])

    def restore(self) -> None:
        self.layer.set_extra_state(copied_state(self._state)[self._name])


class LayerState:
    """The buffers and the extra state of a module's layers as they are now, without those that lazy layers will make.

    Args:
        module: the module.
        for_evaluation: leaves out the buffers that are not saved, and those of BatchNorm, which only training changes.

    Raises:
        ConfigError: if a file cannot hold the extra state.
    """

    def __init__(self, module: nn.Module, for_evaluation: bool = False) -> None:
        self._entries: dict[str, _Buffer | _ExtraState] = {}
        for prefix, layer in module.named_modules():
            if for_evaluation and type(layer) in _NORMS:
                continue
            start = f"{prefix}." if prefix else ""
            left_out = layer._non_persistent_buffers_set if for_evaluation else ()
            for key, each in layer._buffers.items():
                if key not in left_out and not is_lazy(each):
                    self._entries[start + key] = _Buffer(layer, key)
            if has_extra_state(layer):
                self._entries[start + EXTRA_STATE] = _ExtraState(layer, start + EXTRA_STATE)

    def changed(self) -> list[str]:
        """Return the names of the entries that differ now."""
        return [name for name, each in self._entries.items() if each.has_changed()]

    def restore(self, names: Collection[str]) -> None:
        """Give these entries their earlier values."""
        for name in names:
            self._entries[name].restore()

    def layers(self) -> dict[str, nn.Module]:
        """Return the layer of each entry."""
        return {name: each.layer for name, each in self._entries.items()}


@contextmanager
def evaluation_without_trace(module: nn.Module) -> Iterator[None]:
    """As :func:`evaluation_mode`, but what a run saves beside the parameters is the same afterwards."""
    state = LayerState(module, for_evaluation=True)
    layers = state.layers()
    attributes: dict[int, dict[str, Any]] = {id(each): dict(vars(each)) for each in layers.values()}
    try:
        with evaluation_mode(module):
            yield
    finally:
        changed = state.changed()
        for name in changed:  # a cache that grows may keep its length in an attribute
            vars(layers[name]).update(attributes[id(layers[name])])
        state.restore(changed)
