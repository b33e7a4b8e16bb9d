"""Selects the part of a model that clients send.

A model has ``p`` trained parameters and ``b`` running statistics (of batch normalisation). Of these ``p + b`` numbers,
clients send ``d`` to the server, and keep ``q``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from itertools import accumulate, groupby
from math import prod
from typing import Any

import torch
from torch import Tensor, nn

from fedsim.core.errors import warn_once
from fedsim.core.tensors.device_copies import moved
from fedsim.core.vectors import Layout

PRIVATE = "private_part"
"""Name of the private items of a client's model in the client's state."""

PREVIOUS = "previous_model"
"""Name of the previous model in a client's state. It is ``[p + b + 1]``, with a zero at the end: ``Sharing`` would take
a vector ``[p]`` or ``[d]`` for one of the server's, and drop its private parameters and running statistics."""


UNTRAINED = "untrained"
"""Key in the metadata of a file with the global model of a run whose clients kept all layers."""


def warn_of_untrained(where: str, names: Collection[str] = ()) -> None:
    """Warn that the tensors ``names`` of a global model, by default all, were never sent to the server."""
    what = f"has the initial values of {', '.join(names)}" if names else "has no trained weights"
    warn_once(
        f"{where}: {what}, because the clients kept them; take a file in own_models/ of a run with "
        "checkpoint.own_models=true"
    )


def declared_last(module: nn.Module) -> tuple[str, set[str]]:
    """Return the name of the layer that a module declares last, and those of its parameters."""
    layer_of = {name: name.rpartition(".")[0] for name, _ in module.named_parameters()}
    last_layer = list(layer_of.values())[-1]
    return last_layer, {name for name, layer in layer_of.items() if layer == last_layer}


class Sharing:
    """Divides a client's model into a shared part, which is sent to the server, and a private part.

    The **whole** model is a vector ``[p + b]`` of trained parameters and running statistics. Strategies see only its
    **shared** items ``[d]``, in the same order. Clients keep the other, **private** items ``[q]`` in their state. Local
    rules train all parameters ``[p]``, shared and private.

    Args:
        whole_layout: names and shapes of the tensors in the whole vector.
        initial: the initial whole vector. The problem uses the same tensor, so changes in place affect both.
        private_names: names of the tensors that clients keep.
    """

    def __init__(self, whole_layout: Layout, initial: Tensor, private_names: Collection[str]) -> None:
        self._whole_layout, self.initial = whole_layout, initial
        self.parameter_count = whole_layout.size - whole_layout.statistics
        """Number ``p`` of trained parameters."""
        self.private_names = tuple(name for name in whole_layout.names if name in private_names)
        is_private = torch.zeros(whole_layout.size, dtype=torch.bool)
        for name, items in whole_layout.split(is_private).items():
            items.fill_(name in private_names)
        self.shared_positions, self.private_positions = (~is_private).nonzero()[:, 0], is_private.nonzero()[:, 0]
        """The places of the shared and of the private items in the whole vector, ``[d]`` and ``[q]``."""
        self.is_private = is_private[: self.parameter_count]
        """``[p]``: whether each trained parameter is private. Private running statistics are not included."""
        starts = accumulate((prod(shape) for shape in whole_layout.shapes), initial=0)
        trained = [name for name, at in zip(whole_layout.names, starts, strict=False) if at < self.parameter_count]
        self.private_parameters = tuple(name for name in trained if name in private_names)
        """Names of the private tensors, without running statistics."""
        all_shapes = list(zip(whole_layout.names, whole_layout.shapes, strict=True))
        # Stretches are copied ten times as fast as items by their positions.
        self._stretches: list[tuple[slice, slice, bool]] = []
        """For neighbouring tensors of one kind: their place in the whole vector, their place among the shared or the
        private items, and whether they are private."""
        counts = [0, 0]
        for is_kept, tensors in groupby(all_shapes, lambda each: each[0] in private_names):
            size, start, before = sum(prod(shape) for _, shape in tensors), sum(counts), counts[is_kept]
            self._stretches.append((slice(start, start + size), slice(before, before + size), is_kept))
            counts[is_kept] += size
        shared_statistics = self.shared_positions[self.shared_positions >= self.parameter_count]
        self._shared_statistics = shared_statistics - self.parameter_count
        """Positions of the shared items among the running statistics ``[b]``."""
        shapes = {name: shape for name, shape in all_shapes if name not in private_names}
        statistics = len(self._shared_statistics)
        self.layout = Layout(tuple(shapes), tuple(shapes.values()), whole_layout.dtype, statistics=statistics)
        """Names and shapes of the shared tensors."""

    @property
    def whole_layout(self) -> Layout:
        """Names and shapes of all tensors."""
        return self._whole_layout

    def join(self, state: Mapping[str, Tensor]) -> Tensor:
        """Return a new whole vector from the values of all tensors by name."""
        return self._whole_layout.join(state)

    def whole(self, shared: Tensor, private: Tensor | None = None) -> Tensor:
        """Return a new whole vector ``[p + b]`` with these shared and private items.

        Args:
            shared: the shared items ``[d]``.
            private: the private items ``[q]``; None for their initial values.
        """
        new = torch.empty_like(self.initial, device=shared.device)
        for place, among, is_private in self._stretches:
            source = private if is_private else shared
            new[place] = self.initial[place] if source is None else source[among]
        return new

    def private_part(self, whole: Tensor) -> Tensor:
        """Return a copy of the private items ``[q]`` of a whole vector, which must have some."""
        return torch.cat([whole[place] for place, _, is_private in self._stretches if is_private])

    def _hashed(self) -> dict[str, Any]:
        """The attributes that :func:`~fedsim.content_sha256` takes with other values."""
        shared = self.shared_positions
        return {"_stretches": None, "_shared_parameters": shared[shared < self.parameter_count]}

    def _shared_parameters(self) -> Iterator[tuple[slice, slice]]:
        """Yield the place of each stretch of shared parameters among all parameters, and among the shared items."""
        for place, among, is_private in self._stretches:
            if not is_private and (size := min(place.stop, self.parameter_count) - place.start) > 0:
                yield slice(place.start, place.start + size), slice(among.start, among.start + size)

    def to_client(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Convert named tensors from the server for a local rule, which needs one number for each trained parameter.

        Tensors ``[..., d]`` become ``[..., p]``, with zeros for private parameters. Tensors of other shapes do not
        change.
        """
        converted = dict(tensors)
        for name, tensor in tensors.items():
            if tensor.shape[-1:] == (self.layout.size,):
                converted[name] = tensor.new_zeros(*tensor.shape[:-1], self.parameter_count)
                for place, among in self._shared_parameters():
                    converted[name][..., place] = tensor[..., among]
        return converted

    def to_server(self, tensors: Mapping[str, Tensor], statistics: Tensor) -> dict[str, Tensor]:
        """Convert tensors from a local rule for the server.

        Tensors ``[..., p]`` become ``[..., d]``: the shared parameters, followed by the shared running statistics.
        Tensors of other shapes do not change.

        Args:
            tensors: tensors by name.
            statistics: all running statistics ``[b]`` at the end of the task.
        """
        converted = dict(tensors)
        for name, tensor in tensors.items():
            if tensor.shape[-1:] == (self.parameter_count,):
                shared_statistics = statistics[moved(self._shared_statistics, statistics.device)].to(tensor)
                last = shared_statistics.expand(*tensor.shape[:-1], -1)
                parts = [tensor[..., place] for place, _ in self._shared_parameters()]
                converted[name] = torch.cat((*parts, last), dim=-1)
        return converted
