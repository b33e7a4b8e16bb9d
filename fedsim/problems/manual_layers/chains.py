"""Describes a model that has only linear layers and activations.

A :class:`Chain` has no code, only the sizes of the layers, the loss and the examples, with which :mod:`fedsim.training`
trains many clients at once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import prod

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.vectors import Layout
from fedsim.problems.manual_layers.layers import LinearLayer, ManualLayer, _Activation, _Flatten, _Scale


@dataclass(frozen=True)
class ChainLayer:
    """The sizes of a linear layer, the places of its parameters in a flat vector, and its activation."""

    in_features: int
    """Number of inputs."""
    out_features: int
    """Number of outputs."""
    weight_start: int
    """Position in the vector at which the weights ``[out_features, in_features]`` begin."""
    bias_start: int | None
    """Position in the vector at which the biases ``[out_features]`` begin; None for a layer without bias."""
    activation: str | None = None
    """``relu``, ``tanh`` or None."""
    factor: float = 1.0
    """Multiplies ``W a + b`` before the activation."""


@dataclass(frozen=True)
class Chain:
    """A chain of linear layers with its loss and the examples of all clients.

    Client ``i`` minimises ``f_i(x) = loss_factor * mean of loss(output, target) + l2 / 2 ||x||^2``. The mean is over
    its training examples, and ``output`` is what the layers with parameters ``x`` compute for an example.
    """

    layers: tuple[ChainLayer, ...]
    loss: str
    """``cross_entropy`` (targets are classes), ``binary`` (cross-entropy of one output after a sigmoid, targets 0 or 1)
    or ``squared`` (half the squared distance)."""
    inputs: Tensor
    """All examples ``[n, layers[0].in_features]``, of the parameters' dtype."""
    targets: Tensor
    """The target of each example, ``[n]``."""
    examples_of: Callable[[NDArray[np.int64]], Tensor]
    """Returns the rows of ``inputs`` that are the training examples of the given clients: first all rows of the first
    client, then those of the second, and so on."""
    l2: float = 0.0
    loss_factor: float = 1.0

    @property
    def parameter_count(self) -> int:
        """Number of parameters of all layers."""
        return sum(each.out_features * (each.in_features + (each.bias_start is not None)) for each in self.layers)


def chain_layers(layers: Sequence[ManualLayer], layout: Layout) -> tuple[ChainLayer, ...] | None:
    """Convert linear layers, each followed by at most one activation; return None if there are other layers."""
    starts = accumulate((prod(shape) for shape in layout.shapes), initial=0)
    offsets = dict(zip(layout.names, starts, strict=False))  # not strict: the last start is the end of the vector
    shapes = dict(zip(layout.names, layout.shapes, strict=True))
    chain: list[ChainLayer] = []
    for each in layers:
        if isinstance(each, LinearLayer):
            out_features, in_features = shapes[each.weight]
            bias_start = None if each.bias is None else offsets[each.bias]
            chain.append(ChainLayer(in_features, out_features, offsets[each.weight], bias_start))
        elif isinstance(each, _Activation) and chain and chain[-1].activation is None:
            chain[-1] = replace(chain[-1], activation=each.name)
        elif isinstance(each, _Scale) and chain and chain[-1].activation != "tanh":  # it commutes with ReLU
            chain[-1] = replace(chain[-1], factor=each.factor)
        elif not isinstance(each, _Flatten):  # which has no effect, because the examples of a chain are flat
            return None
    return tuple(chain) or None
