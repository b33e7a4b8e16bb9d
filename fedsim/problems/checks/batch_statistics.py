"""Finds the statistics of a batch that a module computes, for the refusals of privacy."""

from __future__ import annotations

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase

from fedsim.problems.base import BatchStatistics
from fedsim.problems.gradients.flat_module import FlatModule


def batch_statistics(flat: FlatModule) -> BatchStatistics | None:
    """Return one of the module's running statistics, or else a layer that uses those of its batch; None if neither."""
    module = flat.module
    names = [name for name in flat.changed_buffers if name in flat.layout.names]
    layers = {name: name.rpartition(".")[0] for name in names}
    for name, layer in module.named_modules():
        if isinstance(layer, _BatchNorm) and (layer.training or not layer.track_running_stats):
            layers[name] = name
    for name, layer_name in layers.items():
        layer = module.get_submodule(layer_name)
        if isinstance(layer, _NormBase) and layer.running_mean is not None and _is_frozen(module, layer_name):
            return BatchStatistics(
                name,
                "a frozen layer still updates them in training mode, so call model.train(), and then eval() on each "
                f"frozen part, as in model.get_submodule({layer_name!r}).eval()",
            )
    for name, layer_name in layers.items():
        if isinstance(module.get_submodule(layer_name), _NormBase):
            return BatchStatistics(name, "use GroupNorm (model.norm=group in our ResNets and VGG) or LayerNorm")
        return BatchStatistics(name, "use a layer that changes no buffer in training")
    return None


def _is_frozen(module: nn.Module, name: str) -> bool:
    """Return whether a layer has only frozen parameters; without any, whether the nearest part around it has."""
    while name and not list(module.get_submodule(name).parameters()):
        name = name.rpartition(".")[0]
    return not any(each.requires_grad for each in module.get_submodule(name).parameters())
