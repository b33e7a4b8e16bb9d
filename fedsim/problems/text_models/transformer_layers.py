"""Finds the layers of the models of transformers in a module, without importing that package."""

from __future__ import annotations

import sys

from torch import nn


def layer_lists(module: nn.Module) -> dict[str, nn.ModuleList]:
    """Return by name each list of layers that a forward pass calls in their order, such as those of an encoder."""
    layer = getattr(sys.modules.get("transformers.modeling_layers"), "GradientCheckpointingLayer", ())
    lists = {name: part for name, part in module.named_modules() if isinstance(part, nn.ModuleList) and len(part)}
    return {name: part for name, part in lists.items() if all(isinstance(each, layer) for each in part)}
