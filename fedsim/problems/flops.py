"""Counts the floating-point operations (FLOPs) of one example: those of matrix products and convolutions."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedsim.core.randomness import Randomness, seeded
from fedsim.data.batches import tensors_in
from fedsim.data.examples import Examples
from fedsim.devices.flop_compute import Flops
from fedsim.problems.base import Problem
from fedsim.problems.gradients.batch import Batch
from fedsim.problems.supervised import Supervised
from fedsim.problems.torch_modules.modules import copy_module

__all__: list[str] = []

_MEASURED = 1024
"""Number of examples whose mean length is taken, if lengths differ."""

_FEW = 64
"""If so many random examples have the same size, all have."""

Adapters = tuple[Collection[str], Collection[str], int, bool]
"""Low-rank training: names of the weights with adapters, names of the parameters that are trained in full, the rank,
and whether the factor A is trained."""


def count_flops(problem: Problem, adapters: Adapters | None = None) -> Flops:
    """Return the operations for one example of a prepared problem. The problem and all generators stay as they are."""
    with seeded(0):
        if not isinstance(problem, Supervised):
            return _of_gradient(problem)
        module = copy_module(problem.loaded_module(problem.initial()), share_frozen=True)
        if adapters is not None:
            _add_adapters(module, *adapters)
        counts = [weight * np.array(_of_batch(module, batch)) for weight, batch in _mean_example(problem)]
        return Flops(*np.rint(np.sum(counts, axis=0)).tolist())


def _of_gradient(problem: Problem) -> Flops:
    """Count the operations of a problem without a module. Its loss is half of them, as that of a linear model."""
    client = int(problem.samples.argmax())
    examples = min(int(problem.samples[client]), _FEW)
    with _counting() as counter:
        problem.gradient(problem.initial(), client, torch.arange(examples), 0)
    training = counter.get_total_flops() / examples
    return Flops(training, training / 2)


def _of_batch(module: nn.Module, batch: Batch) -> Flops:
    for name in batch._norms:  # in training mode they fail on one example, and the pass would be counted twice
        module.get_submodule(name).training = False
    with _counting() as counter, torch.enable_grad():
        loss = batch.loss(module)
        forward = counter.get_total_flops()
        torch.autograd.backward(loss)
        return Flops(counter.get_total_flops(), forward)


def _mean_example(problem: Supervised) -> list[tuple[float, Batch]]:
    """Return single examples with weights: one, or if lengths differ the two that are nearest to the mean length."""
    first = problem.batch_of(int(problem.samples.argmax()), torch.zeros(1, dtype=torch.int64), 0)
    if not isinstance(examples := problem.train_x, Examples) or problem.redefines(Supervised, "examples"):
        return [(1.0, first)]
    # The rows do not depend on the run's seed, so all seeds have the same clock. Alone, an example has no padding.
    rows = Randomness(0)("flops").choice(len(examples), min(len(examples), _MEASURED))
    by_size, sizes = {}, []
    for row in rows.tolist():
        inputs, targets = examples.read(torch.tensor([row]))
        sizes.append(sum(each.numel() for each in tensors_in(inputs)))
        by_size[sizes[-1]] = replace(first, inputs=inputs, targets=targets)
        if len(sizes) == _FEW and len(by_size) == 1:
            break
    mean = sum(sizes) / len(sizes)
    low, high = max(each for each in sizes if each <= mean), min(each for each in sizes if each >= mean)
    if low == high:
        return [(1.0, by_size[low])]
    return [((high - mean) / (high - low), by_size[low]), ((mean - low) / (high - low), by_size[high])]


@contextmanager
def _counting() -> Iterator[Any]:
    """Context with a counter, and without the fused kernels of LSTMs and attention, for which it would count 0."""
    from torch.nn.attention import SDPBackend, sdpa_kernel
    from torch.utils.flop_counter import FlopCounterMode

    aten, backends = torch.ops.aten, torch.backends
    formulas = {
        aten.dot: lambda a, *_, **__: 2 * math.prod(a),
        aten.mv: lambda a, *_, **__: 2 * math.prod(a),
        aten.addmv: lambda _, a, *__, **___: 2 * math.prod(a),
        aten.convolution_backward: _convolution_backward,
    }
    mkldnn: Any = backends.mkldnn
    before = mkldnn.enabled, backends.mha.get_fastpath_enabled()
    mkldnn.enabled = False
    backends.mha.set_fastpath_enabled(False)
    try:
        with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False, custom_mapping=formulas) as counter:
            yield counter
    finally:
        mkldnn.enabled = before[0]
        backends.mha.set_fastpath_enabled(before[1])


def _convolution_backward(output: Any, inputs: Any, weight: Any, *more: Any, **_: Any) -> int:
    """Each gradient costs a forward pass. torch's formula ignores groups, which multiplies that of depthwise layers."""
    is_transposed, wanted = more[4], more[7]
    return int(2 * math.prod(inputs if is_transposed else output) * math.prod(weight[1:]) * sum(wanted[:2]))


def _add_adapters(
    module: nn.Module, weights: Collection[str], head: Collection[str], rank: int, trains_a: bool
) -> None:
    """Freeze a module except for its head, and let it compute the products of separate low-rank adapters."""
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name in head)

    def adapter(inputs: Tensor, rows: int, size_in: int, size_out: int) -> Tensor:
        """Return a 0 that costs as much as an adapter, also in the backward pass to ``inputs``."""
        a = inputs.new_zeros(size_in, rank, requires_grad=trains_a)
        return (
            (inputs.sum() * inputs.new_zeros(rows, size_in)) @ a @ a.new_zeros(rank, size_out).requires_grad_()
        ).sum()

    def add_to_layer(layer: Any, inputs: Any, output: Tensor) -> Tensor:
        size_out = layer.weight.shape[type(layer).__name__ == "Conv1D"]  # GPT-2 stores [in, out]
        return output + adapter(inputs[0], output.numel() // size_out, layer.weight.numel() // size_out, size_out)

    def add_to_attention(layer: nn.MultiheadAttention, name: str) -> None:
        """Attention does not call its linear layers, so their adapters are added to the bias and to the output."""
        size_out, size_in = layer.get_parameter(name).shape

        def before(_: Any, arguments: Any, keywords: Any) -> None:
            x = [*arguments, *(keywords.get(each) for each in ("query", "key", "value")[len(arguments) :])]
            inputs = x[{"k": 1, "v": 2}.get(name[0], 0)]
            bias = inputs.new_zeros(3 * layer.embed_dim) if layer.in_proj_bias is None else layer.in_proj_bias
            vars(layer)["in_proj_bias"] = bias + adapter(inputs, inputs.numel() // size_in, size_in, size_out)

        def after(_: Any, __: Any, output: Any) -> Any:
            vars(layer).pop("in_proj_bias", None)
            return (add_to_layer(layer.out_proj, output, output[0]), *output[1:]) if name.startswith("out") else output

        if not name.startswith("out"):
            layer.register_forward_pre_hook(before, with_kwargs=True)
        layer.register_forward_hook(after)

    for name in weights:
        path = name.split(".")
        depth = len(path) - (2 if path[-2:-1] == ["out_proj"] else 1)
        if isinstance(owner := module.get_submodule(".".join(path[:depth])), nn.MultiheadAttention):
            add_to_attention(owner, ".".join(path[depth:]))
        else:
            module.get_submodule(".".join(path[:-1])).register_forward_hook(add_to_layer)
