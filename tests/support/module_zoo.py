"""Modules that change their weights, have hooks, or keep their weights in an unusual order in memory."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules import module as all_modules
from torch.nn.utils import parametrizations, prune
from torch.utils.checkpoint import checkpoint

SHAPE, CLASSES = (3, 4, 4), 3

LIMIT = 0.4
"""Below the norm of a new layer's rows, so that it binds from the first step on."""


class Changing(nn.Linear):
    """A layer that calls ``change`` with itself before it computes."""

    def __init__(self, change: Callable[[Any], Any]) -> None:
        super().__init__(6, 6)
        self.change = change

    def forward(self, x: Tensor) -> Tensor:
        with torch.no_grad():
            self.change(self)
        return super().forward(x)


def assign(layer: Any) -> None:
    layer.weight.data = layer.weight.data.renorm(2, 0, LIMIT)


def limit_late(layer: Any) -> None:
    """Has no effect on the initial weights."""
    if layer.bias.abs().max() > 6**-0.5:
        layer.bias.data = layer.bias.data / 2


def shrink(layer: Any) -> None:
    if layer.training:
        layer.weight.data.mul_(0.9)


def transpose(layer: Any) -> None:
    if layer.training:
        layer.weight.data = layer.weight.data.t()


def replace(layer: Any) -> None:
    layer.weight = nn.Parameter(layer.weight.clamp(-0.2, 0.2))


def flatten(layer: Any) -> None:
    """Moves the weights into one new block of memory, as ``flatten_parameters`` does on a GPU."""
    block = torch.cat([layer.bias, layer.weight.flatten()])
    layer.bias.set_(block[:6])
    layer.weight.set_(block[6:].view(6, 6))


class Centring(nn.Module):
    """Replaces its buffer with each batch."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(6))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.mean = 0.5 * self.mean + 0.5 * x.detach().mean(0)
        return x - self.mean


class WarmingUp(nn.Module):
    """Counts the steps of a task."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, x: Tensor) -> Tensor:
        if not self.training:
            return x
        self.steps = self.steps + 1
        return x * (self.steps / 3)


class Recurrent(nn.LSTM):
    def forward(self, x: Tensor) -> Tensor:
        self.flatten_parameters()
        return super().forward(x.view(-1, 2, 3))[0][:, -1]


class Recomputed(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return checkpoint(super().forward, x, use_reentrant=True) if x.requires_grad else super().forward(x)


class SparseShift(nn.Embedding):
    """Adds the first of its two rows. torch's Adam takes no sparse gradients, so this layer is not in ``MODULES``."""

    def __init__(self) -> None:
        super().__init__(2, 6, sparse=True)

    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(torch.zeros(len(x), dtype=torch.int64))


def around(*layers: nn.Module) -> nn.Sequential:
    return nn.Sequential(nn.Flatten(), nn.Linear(48, 6), nn.Tanh(), *layers, nn.Tanh(), nn.Linear(6, CLASSES))


def chain() -> nn.Sequential:
    return around(nn.Linear(6, 6))


def convolutions() -> nn.Sequential:
    first = nn.Conv2d(3, 4, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)
    return nn.Sequential(*first, nn.Conv2d(4, 3, 1), nn.Tanh(), nn.Flatten(), nn.Linear(12, CLASSES))


def with_layer(change: Callable[[Any], Any]) -> nn.Sequential:
    """A chain whose middle layer is changed once."""
    module = chain()
    with warnings.catch_warnings(action="ignore", category=FutureWarning):  # the older weight_norm is still in use
        change(module[3])
    return module


def by_columns(layer: Any) -> None:
    layer.weight.data = layer.weight.data.t().contiguous().t()


def clip_gradient(parameter: Any) -> None:
    parameter.grad.clamp_(-0.01, 0.01)


def halved(tensors: Any) -> Any:
    return tuple(None if each is None else each / 2 for each in tensors)


def hook_output(layer: Any, inputs: Any, output: Tensor) -> None:
    if output.requires_grad:
        output.register_hook(torch.neg)


MODULES: dict[str, Callable[[], nn.Module]] = {
    "assigned limit": lambda: around(Changing(assign)),
    "assigned limit and BatchNorm": lambda: around(Changing(assign), nn.BatchNorm1d(6)),
    "late limit": lambda: around(Changing(limit_late)),
    "limit in place": lambda: around(Changing(lambda layer: layer.weight.clamp_(-0.2, 0.2))),
    "limit in place of data": lambda: around(Changing(lambda layer: layer.weight.data.clamp_(-0.2, 0.2))),
    "limit in a hook": lambda: with_layer(lambda layer: layer.register_forward_pre_hook(lambda each, _: assign(each))),
    "shrinking": lambda: around(Changing(shrink)),
    "transposing": lambda: around(Changing(transpose)),
    "replaced parameter": lambda: around(Changing(replace)),
    "replaced buffer": lambda: around(Centring()),
    "counter": lambda: around(WarmingUp()),
    "moved weights": lambda: around(Changing(flatten)),
    "LSTM": lambda: around(Recurrent(3, 6, batch_first=True)),
    "weight norm": lambda: with_layer(parametrizations.weight_norm),
    "weight norm by a hook": lambda: with_layer(nn.utils.weight_norm),
    "spectral norm": lambda: with_layer(parametrizations.spectral_norm),
    "spectral norm by a hook": lambda: with_layer(nn.utils.spectral_norm),
    "orthogonal": lambda: with_layer(parametrizations.orthogonal),
    "pruned": lambda: with_layer(lambda layer: prune.l1_unstructured(layer, "weight", 0.5)),
    "hook on a weight": lambda: with_layer(lambda layer: layer.weight.register_hook(torch.tril)),
    "hook on an output": lambda: with_layer(lambda layer: layer.register_forward_hook(hook_output)),
    "late hook": lambda: with_layer(lambda layer: layer.weight.register_post_accumulate_grad_hook(clip_gradient)),
    "backward hook": lambda: with_layer(lambda layer: layer.register_full_backward_hook(lambda _, g, __: halved(g))),
    "by columns": lambda: with_layer(by_columns),
    "channels last": lambda: convolutions().to(memory_format=torch.channels_last),
    "global forward hook": convolutions,
    "global forward pre-hook": chain,
    "global backward hook": chain,
    "global backward pre-hook": convolutions,
    "reentrant checkpoint": lambda: around(Recomputed(6, 6)),
}


def halve_at_tanh(part: nn.Module, values: Any, *_: Any) -> Any:
    return halved(values) if type(part) is nn.Tanh else None


def halve_output_of_tanh(part: nn.Module, _: Any, output: Tensor) -> Tensor | None:
    return output / 2 if type(part) is nn.Tanh else None


GLOBAL_HOOKS = {
    "global forward hook": (all_modules.register_module_forward_hook, halve_output_of_tanh),
    "global forward pre-hook": (all_modules.register_module_forward_pre_hook, halve_at_tanh),
    "global backward hook": (all_modules.register_module_full_backward_hook, halve_at_tanh),
    "global backward pre-hook": (all_modules.register_module_full_backward_pre_hook, halve_at_tanh),
}


def new_module(name: str, seed: int) -> nn.Module:
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return MODULES[name]()


@contextmanager
def hooks_of(name: str) -> Iterator[None]:
    """A context with the global hook that belongs to a module, if there is one."""
    with ExitStack() as stack:
        if name in GLOBAL_HOOKS:
            register, hook = GLOBAL_HOOKS[name]
            stack.callback(setattr, all_modules, "_global_is_full_backward_hook", None)
            stack.enter_context(register(hook))
            stack.enter_context(warnings.catch_warnings())
            warnings.filterwarnings("ignore", "Full backward hook is firing")  # the first layer's input has no gradient
        yield
