"""Engines that compute gradients with torch, for a **stack**: a tensor ``[n, d]`` with the parameters of ``n`` clients.

- :class:`ClosedForm` is for chains of linear layers, on any device. :class:`SingleAsPair` corrects its results for a
  single client, where they would differ in the last bits.
- :class:`Vmapped` is for other modules, on a GPU.
- :class:`ZeroGradient` is for problems without training.

The package ``native`` has an engine in C. :func:`fedsim.training.backend.trainer_for` chooses the engines of a problem.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.func import functional_call, vjp, vmap
from typing_extensions import override

from fedsim.core.tensors import step_losses
from fedsim.core.tensors.gpu import without_tf32
from fedsim.core.tensors.gpu_errors import is_gpu_failure
from fedsim.core.vectors import ALIGNED, aligned_stack
from fedsim.optimizers import LayerInputs
from fedsim.problems.examples.device_examples import DeviceExamples, rows_on
from fedsim.problems.gradients.stackable import StackableModule
from fedsim.problems.manual_layers.chains import Chain
from fedsim.problems.torch_modules.modules import computing_in, copy_to_device
from fedsim.training.batches import Batch
from fedsim.training.interfaces import MAX_CLIENTS, MIN_CLIENTS, Engine, EqualBits
from fedsim.training.stack_products import StackProducts

# ---- chains of linear layers ---------------------------------------------------------------------------

MAX_NUMBERS = 2_500_000
"""The largest number of parameters and activations in a stack, roughly: more do not fit into the processor's cache."""

SHIFTS = (1, 3, 6)
"""By how many rows :meth:`ClosedForm.equal_bits` moves the clients of a stack, to test whether their bits change."""


@dataclass(slots=True)
class _Buffers:
    """Memory for a batch of ``k`` clients with ``size`` examples each. :class:`ClosedForm` defines ``A`` and ``D``."""

    activations: list[Tensor]
    """``A_0 .. A_L``, each ``[k, width, size]``. ``A_0`` is a transposed view of ``inputs``."""
    gradients: list[Tensor]
    """``D_1 .. D_L``, each ``[k, width, size]``."""
    inputs: Tensor
    """``[k * size, width]``: the examples of all clients, one after another."""
    targets: Tensor
    """``[k * size]``: the classes or values of the examples."""
    minus_one: Tensor
    """``[k, 1, size]``, all -1. The gradient of cross-entropy is the probabilities minus 1 for the correct class."""


class ClosedForm(Engine):
    """Engine for chains of linear layers, which computes all clients' gradients by batched matrix products.

    For small models, autograd and the calls of torch take longer than the arithmetic. Therefore this engine evaluates a
    formula for the gradient, with a few calls for the whole stack. For one client, the batch is the columns of ``A_0``,
    and the layers are ``A_l = act_l(W_l A_{l-1} + b_l)`` for ``l = 1 .. L``::

        D_L = loss_factor * scale * d loss / d A_L
        D_l <- act_l'(A_l) * D_l             dW_l = D_l A_{l-1}^T    db_l = sum of D_l's columns    D_{l-1} = W_l^T D_l

    Here ``*`` multiplies numbers in the same place. ``scale`` is the weight of each example in the mean, 0 for padding.
    ``loss_factor`` is a constant of the :class:`Chain`.

    A plain step does not store the gradient. It multiplies ``scale`` by the learning rate, and subtracts each ``dW_l``
    and ``db_l`` from the parameters at once.

    Args:
        chain: the layers, the loss and the examples.
        device: where the examples are copied to, and where all stacks must be.
        examples: copies the examples, if other engines share them.
    """

    name = "torch without autograd"
    products = StackProducts()

    def __init__(
        self, chain: Chain, device: torch.device | str = "cpu", examples: DeviceExamples | None = None
    ) -> None:
        device = torch.device(device)
        self.layers, self.loss, self.l2, self.examples_of = chain.layers, chain.loss, chain.l2, chain.examples_of
        self.loss_factor = chain.loss_factor
        self.inputs, self.targets = (examples or DeviceExamples(device)).place(chain.inputs, chain.targets)
        self.exact, self.reads_main_memory = device.type == "cpu", self.inputs.is_cpu
        self._widths = [self.layers[0].in_features, *(layer.out_features for layer in self.layers)]
        self._parameter_count = chain.parameter_count
        self._memory = self.inputs.new_empty(0, device=device)
        self._buffers: dict[tuple[int, int], _Buffers] = {}

    @override
    def max_clients(self, batch_size: int) -> int:
        numbers = self._parameter_count + batch_size * sum(self._widths)
        return max(MIN_CLIENTS, min(MAX_CLIENTS, MAX_NUMBERS // numbers))

    @override
    def equal_bits(self, batch_size: int) -> EqualBits:
        """Train the same clients in several stacks, and compare the bits of the results.

        They depend on the processor and on torch's library for matrix products. With MKL on an AMD EPYC, for example, a
        client's bits depend on its row in the stack for some batch sizes.
        """
        client_count = self.max_clients(batch_size)
        generator = torch.Generator().manual_seed(batch_size)
        x = aligned_stack(client_count, self.inputs.new_empty(self._parameter_count))
        x.normal_(0, 0.1, generator=generator)
        examples = torch.randint(len(self.inputs), (client_count, batch_size), generator=generator)
        scale = torch.full((client_count, batch_size, 1), 1 / batch_size, dtype=x.dtype)
        lr = torch.full((client_count, 1), 0.1, dtype=x.dtype)

        def train(x: Tensor, examples: Tensor) -> tuple[Tensor, Tensor]:
            """Return the gradients at ``x``, and the parameters after a step from ``x``."""
            batch = Batch(examples, scale[: len(x)])
            after_step, gradient = aligned_stack(len(x), x).copy_(x), aligned_stack(len(x), x)
            self.gradient(after_step, batch, gradient)
            self.descend(after_step, batch, lr[: len(x)])
            return gradient, after_step

        def equal_largest(results: tuple[Tensor, Tensor]) -> bool:
            """Return whether the results of a stack have the same bits as the first rows of the largest stack."""
            # Compared as integers, because NaN is not equal to itself.
            bits = {2: torch.int16, 4: torch.int32, 8: torch.int64}[x.element_size()]
            return all(torch.equal(a[: len(b)].view(bits), b.view(bits)) for a, b in zip(largest, results, strict=True))

        largest = train(x, examples)
        for shift in SHIFTS:
            shifted_x = aligned_stack(client_count, x).copy_(x.roll(shift, 0))
            gradient, after_step = train(shifted_x, examples.roll(shift, 0))
            if not equal_largest((gradient.roll(-shift, 0), after_step.roll(-shift, 0))):
                return EqualBits.NO_STACK
        smaller = [k for k in (2, 3, client_count - 1) if k > 1]
        if not all(equal_largest(train(x[:k], examples[:k])) for k in smaller):
            return EqualBits.NO_STACK
        return EqualBits.ANY_STACK if equal_largest(train(x[:1], examples[:1])) else EqualBits.SEVERAL_CLIENTS

    @override
    def gradient(self, x: Tensor, batch: Batch, out: Tensor) -> None:
        k = batch.client_count
        weights, biases = self._views(x[:k])
        weight_gradients, bias_gradients = self._views(out[:k])
        for i, gradient, inputs in self._backward(weights, biases, batch, batch.scale):
            self.products.write_gradient(gradient, inputs, weight_gradients[i])
            bias = bias_gradients[i]
            if bias is not None:
                torch.sum(gradient, 2, keepdim=True, out=bias)
        if self.l2:
            out[:k].add_(x[:k], alpha=self.l2)

    @override
    def descend(self, x: Tensor, batch: Batch, lr: Tensor) -> None:
        if self.l2:
            super().descend(x, batch, lr)
            return
        k = batch.client_count
        weights, biases = self._views(x[:k])
        scale = batch.scale * lr[:k].unsqueeze(2)
        for i, gradient, inputs in self._backward(weights, biases, batch, scale):
            self.products.subtract_gradient(gradient, inputs, weights[i])
            bias = biases[i]
            if bias is not None:
                bias.sub_(gradient.sum(2, keepdim=True))

    def mean_inputs(self, x: Tensor, batch: Batch) -> list[LayerInputs]:
        """Return the mean input of each layer over a batch, for optimizers that set ``reads_layers``.

        Args:
            x: parameters, ``[n, d]``. All layers must have biases.
            batch: the examples of the first ``k`` clients.
        """
        buffers = self._buffers_for(*batch.examples.shape)
        self._forward(buffers, *self._views(x[: batch.client_count]), batch.examples)
        layer_inputs = buffers.activations[:-1]  # the last activation is the model's output
        means = [torch.bmm(inputs, batch.scale).squeeze(2) for inputs in layer_inputs]
        return [
            LayerInputs(layer.weight_start, layer.bias_start or 0, layer.out_features, mean)
            for layer, mean in zip(self.layers, means, strict=True)
        ]

    def _backward(
        self, weights: list[Tensor], biases: list[Tensor | None], batch: Batch, scale: Tensor
    ) -> Iterator[tuple[int, Tensor, Tensor]]:
        """Yield the factors of each layer's gradient, from the last layer to the first.

        An item is the index ``i`` of the layer, from 0, with ``D_{i+1} [k, outputs, size]`` and
        ``A_i^T [k, size, inputs]``. The caller may change the layer's parameters before it takes the next item.
        """
        buffers = self._buffers_for(*batch.examples.shape)
        self._forward(buffers, weights, biases, batch.examples)
        self._loss_gradient(buffers, scale, batch.scale)
        for i in range(len(self.layers) - 1, -1, -1):
            gradient, output = buffers.gradients[i], buffers.activations[i + 1]
            if self.layers[i].activation == "relu":
                torch.ops.aten.threshold_backward.grad_input(gradient, output, 0, grad_input=gradient)
            elif self.layers[i].activation == "tanh":
                torch.ops.aten.tanh_backward.grad_input(gradient, output, grad_input=gradient)
            if self.layers[i].factor != 1:
                gradient.mul_(self.layers[i].factor)
            if i:
                self.products.apply(weights[i].transpose(1, 2), gradient, buffers.gradients[i - 1])
            yield i, gradient, buffers.activations[i].transpose(1, 2)

    def _forward(self, buffers: _Buffers, weights: list[Tensor], biases: list[Tensor | None], examples: Tensor) -> None:
        """Write the examples, their targets and all activations into ``buffers``."""
        flat = examples.reshape(-1)
        if self.reads_main_memory and not buffers.inputs.is_cpu:
            buffers.inputs.copy_(rows_on(self._memory.device, self.inputs, flat))
            buffers.targets.copy_(rows_on(self._memory.device, self.targets, flat))
        else:
            torch.index_select(self.inputs, 0, flat, out=buffers.inputs)
            torch.index_select(self.targets, 0, flat, out=buffers.targets)
        for i, layer in enumerate(self.layers):
            output, bias = buffers.activations[i + 1], biases[i]
            self.products.apply(weights[i], buffers.activations[i], output)
            if bias is not None:
                output.add_(bias)  # faster than torch.baddbmm
            if layer.factor != 1:
                output.mul_(layer.factor)
            if layer.activation == "relu":
                output.relu_()
            elif layer.activation == "tanh":
                output.tanh_()

    def _report_losses(self, buffers: _Buffers, weights: Tensor) -> None:
        """Report each client's mean loss if it is wanted. With cross-entropy, ``D_L`` must hold the probabilities."""
        if (collector := step_losses.wanted()) is None:
            return
        outputs = buffers.activations[-1]
        targets = buffers.targets.view(len(outputs), 1, -1)
        if self.loss == "cross_entropy":  # a second softmax would slow down small models
            collector.add_probabilities(buffers.gradients[-1].gather(1, targets), weights)
            return
        # In double precision, because the last numbers of a row would get other bits.
        if self.loss == "binary":
            losses, factor = torch.nn.functional.softplus(z := outputs.double()) - targets * z, 1.0
        else:
            losses, factor = (outputs - targets).double().square_(), 0.5
        collector.add(torch.bmm(losses, weights.double()).view(-1).mul_(factor * self.loss_factor))

    def _loss_gradient(self, buffers: _Buffers, scale: Tensor, weights: Tensor) -> None:
        """Write ``D_L`` into ``buffers``, the gradient of the loss with respect to the model's output."""
        outputs, gradient = buffers.activations[-1], buffers.gradients[-1]
        if self.loss == "cross_entropy":
            torch.softmax(outputs, 1, out=gradient)
        self._report_losses(buffers, weights)
        if self.loss == "cross_entropy":
            _subtract_labels(gradient, buffers.targets.view(len(outputs), 1, -1), buffers.minus_one)
        elif self.loss == "binary":
            # sigmoid(z) = (tanh(z / 2) + 1) / 2. The last few numbers of a row would get other bits from torch.sigmoid.
            torch.tanh(outputs * 0.5, out=gradient)
            gradient.mul_(0.5).add_(0.5).sub_(buffers.targets.view(outputs.shape))
        else:
            torch.sub(outputs, buffers.targets.view(outputs.shape), out=gradient)
        gradient.mul_(scale.transpose(1, 2) if self.loss_factor == 1 else self.loss_factor * scale.transpose(1, 2))

    def _views(self, stack: Tensor) -> tuple[list[Tensor], list[Tensor | None]]:
        """Return each layer's ``W [k, outputs, inputs]`` and ``b [k, outputs, 1]`` as views of a stack ``[k, d]``."""
        weights: list[Tensor] = []
        biases: list[Tensor | None] = []
        for layer in self.layers:
            outputs, inputs, bias_start = layer.out_features, layer.in_features, layer.bias_start
            weight = stack.narrow(1, layer.weight_start, outputs * inputs)
            weights.append(weight.view(len(stack), outputs, inputs))
            biases.append(None if bias_start is None else stack.narrow(1, bias_start, outputs).unsqueeze(2))
        return weights, biases

    def _buffers_for(self, k: int, size: int) -> _Buffers:
        """Return the buffers for a batch ``[k, size]``. All shapes share one block of memory, which grows if needed."""
        buffers = self._buffers.get((k, size))
        if buffers is not None:
            return buffers
        widths = [*self._widths, *self._widths[1:]]  # of the examples, A_1 .. A_L and D_1 .. D_L
        lengths = [k * size * width for width in widths]
        padded_lengths = [math.ceil(length / ALIGNED) * ALIGNED for length in lengths]  # so that each part is aligned
        total = sum(padded_lengths)
        if total > len(self._memory):
            self._memory = self._memory.new_empty(total)
            self._buffers.clear()
        parts = torch.split(self._memory[:total], padded_lengths)
        inputs, *others = (part[:length] for part, length in zip(parts, lengths, strict=True))
        matrices = [part.view(k, width, size) for part, width in zip(others, widths[1:], strict=True)]
        layer_count = len(self.layers)
        buffers = _Buffers(
            activations=[inputs.view(k, size, widths[0]).transpose(1, 2), *matrices[:layer_count]],
            gradients=matrices[layer_count:],
            inputs=inputs.view(k * size, widths[0]),
            targets=self.targets.new_empty(k * size, device=self._memory.device),
            minus_one=self._memory.new_full((k, 1, size), -1.0),
        )
        self._buffers[k, size] = buffers
        return buffers


def _subtract_labels(probabilities: Tensor, labels: Tensor, minus_one: Tensor) -> None:
    """Subtract 1 from the probabilities ``[k, classes, size]`` of the labels ``[k, 1, size]``."""
    if probabilities.is_cpu:
        probabilities.scatter_add_(1, labels, minus_one)
        return
    # On a GPU, the deterministic `scatter_add_` sorts its indices.
    classes = torch.arange(probabilities.shape[1], device=labels.device).unsqueeze(1)
    probabilities.add_(classes == labels, alpha=-1)


class SingleAsPair(Engine):
    """Computes a single client as a stack of two equal rows, so that the client gets the same bits as in larger stacks.

    Args:
        engine: the engine that computes the gradients. Its ``equal_bits()`` has returned ``SEVERAL_CLIENTS``.
    """

    def __init__(self, engine: Engine) -> None:
        self.engine, self.name, self.examples_of = engine, engine.name, engine.examples_of

    @override
    def max_clients(self, batch_size: int) -> int:
        return self.engine.max_clients(batch_size)

    @override
    def gradient(self, x: Tensor, batch: Batch, out: Tensor) -> None:
        if batch.client_count > 1:
            self.engine.gradient(x, batch, out)
            return
        gradients = aligned_stack(2, x)
        self.engine.gradient(aligned_stack(2, x).copy_(x[:1]), _twice(batch), gradients)
        out[:1].copy_(gradients[:1])

    @override
    def descend(self, x: Tensor, batch: Batch, lr: Tensor) -> None:
        if batch.client_count > 1:
            self.engine.descend(x, batch, lr)
            return
        pair = aligned_stack(2, x).copy_(x[:1])
        self.engine.descend(pair, _twice(batch), lr[:1].expand(2, 1))
        x[:1].copy_(pair[:1])


def _twice(batch: Batch) -> Batch:
    """Return the batch of a single client for a stack of two equal rows."""
    return Batch(batch.examples.expand(2, -1), batch.scale.expand(2, -1, -1))


# ---- other modules -------------------------------------------------------------------------------------

MAX_PARAMETERS = 2**28
"""The largest number of parameters in a stack of :class:`Vmapped`: one gigabyte. Training takes several times that."""

_MAX_ACTIVATIONS = 2**32
"""The most bytes that the forward pass of such a stack keeps for the gradient. It does not depend on the free memory,
because the size of a stack changes the last bits."""


class Vmapped(Engine):
    """Engine for torch modules on a GPU: ``vmap`` computes the gradients of all clients in the same calls.

    One small model alone would use only a small part of the GPU.

    Args:
        problem: the module, its loss, and the examples with their targets.
        device: where the examples are copied to, and where all stacks must be.
        examples: as for :class:`ClosedForm`.
    """

    name = "vmap"
    exact = False
    _builds_graph = False
    """Whether the backward pass builds a graph. Torch then has other formulas for layers such as GroupNorm and SiLU."""

    def __init__(
        self, problem: StackableModule, device: torch.device | str, examples: DeviceExamples | None = None
    ) -> None:
        self.layout, self.precision, self.examples_of = problem.layout, problem.precision, problem.examples_of
        self.loss, self._computing = problem.loss, problem.computing
        self._device = torch.device(device)
        self.module = copy_to_device(problem.module, self._device)
        self.inputs, self.targets = (examples or DeviceExamples(self._device)).place(problem.inputs, problem.targets)
        self.reads_main_memory = self.inputs.is_cpu

    def why_not_stacked(self) -> str:
        """Return why the module must be trained without ``vmap``, to follow "because"; empty if it can be stacked.

        ``vmap`` fails, for example, if the module uses the value of a tensor in Python (``x.sum().item()``). Padding
        changes the gradient if examples affect each other, as in a BatchNorm that uses the statistics of the batch.
        The caller applies the flags with which the stacks will be trained.
        """
        # On a GPU these have fused kernels without a rule for vmap, and a trial does not reject all of them.
        if any(isinstance(part, (nn.RNNBase, nn.RNNCellBase)) for part in self.module.modules()):
            return "the model has a recurrent layer"
        x = self._trial_parameters()[None]
        rows = (torch.arange(4) * (len(self.inputs) - 1) // 3)[None].to(x.device)
        scale = torch.tensor([1, 1, 0, 0]).view(1, 4, 1).to(x.device, x.dtype)
        short = Batch(rows[:, :2], scale[:, :2])
        if self._trial_gradient(x, short, self.precision, builds_graph=True) is None:
            return "it cannot run the model or the loss"
        # vmap cannot run some fused backward passes, such as GroupNorm's with mixed dtypes.
        self._builds_graph = self._trial_gradient(x, short, self.precision, builds_graph=False) is None
        with without_tf32():  # its rounding would look like an effect of the padding
            if self._ignores_padding(x, Batch(rows, scale)):
                return ""
        # cuDNN rounds differently for each batch size, which can flip a ReLU. Not every module can run in float64.
        in_order = torch.arange(4, device=x.device)[None]
        if self._in_float64(rows[0])._ignores_padding(x.double(), Batch(in_order, scale.double())):
            return ""
        return "the examples of a batch affect each other"

    def _ignores_padding(self, x: Tensor, with_padding: Batch) -> bool:
        """Return whether the last two of four examples, whose scale is 0, leave the gradient as it is."""
        short = Batch(with_padding.examples[:, :2], with_padding.scale[:, :2])
        # Autocast would hide small effects in its rounding errors.
        alone = self._trial_gradient(x, short, "float32", self._builds_graph)
        padded = self._trial_gradient(x, with_padding, "float32", self._builds_graph)
        if alone is None or padded is None:
            return False
        return bool((padded - alone).norm() <= math.sqrt(torch.finfo(self.layout.dtype).eps) * alone.norm())

    def _in_float64(self, rows: Tensor) -> Vmapped:
        """Return a copy of this engine that computes in float64, and has only some rows of the examples."""
        other = copy.copy(self)
        other.module = copy_to_device(self.module, self._device).double()
        examples = (rows_on(self._device, each, rows) for each in (self.inputs, self.targets))
        other.inputs, other.targets = (each.double() if each.is_floating_point() else each for each in examples)
        return other

    def _trial_gradient(self, x: Tensor, batch: Batch, precision: str, builds_graph: bool) -> Tensor | None:
        """Return the gradient with other settings; None if it cannot be computed."""
        other, gradient = copy.copy(self), x.new_empty(x.shape)
        other.precision, other._builds_graph = precision, builds_graph
        try:
            other.gradient(x, batch, gradient)
        except Exception as error:  # user code may raise anything
            if is_gpu_failure(error):
                raise
            return None
        return gradient

    def _trial_parameters(self) -> Tensor:
        """Return the module's parameters ``[d]`` with noise in place of zeros, which hide the layers before them."""
        x = self.layout.join(dict(self.module.named_parameters(remove_duplicate=False)))
        noise = 0.1 * torch.randn(len(x), generator=torch.Generator().manual_seed(0))
        return torch.where(x == 0, noise.to(x.device, x.dtype), x)

    @override
    def max_clients(self, batch_size: int) -> int:
        # The difference leaves out the parameters, which autograd saves as well.
        activations = batch_size * max(1, self._saved_bytes(3) - self._saved_bytes(2))
        return max(1, min(MAX_CLIENTS, MAX_PARAMETERS // self.layout.size, _MAX_ACTIVATIONS // activations))

    def _saved_bytes(self, examples: int) -> int:
        """Return the size of the tensors that a forward pass for so many examples keeps for the gradient."""
        sizes: list[int] = []
        inputs = self.inputs[:1].to(self._device).expand(examples, *self.inputs.shape[1:]).clone()
        counting = torch.autograd.graph.saved_tensors_hooks(lambda each: sizes.append(each.nbytes), lambda each: each)
        with torch.enable_grad(), counting, computing_in(self.precision, inputs.device):
            self.module(inputs)
        return sum(sizes)

    @override
    def gradient(self, x: Tensor, batch: Batch, out: Tensor) -> None:
        k, size = batch.examples.shape
        flat = batch.examples.reshape(-1)
        inputs = rows_on(x.device, self.inputs, flat).view(k, size, *self.inputs.shape[1:])
        targets = rows_on(x.device, self.targets, flat).view(k, size, *self.targets.shape[1:])
        gradients, losses = vmap(self._gradient_and_loss)(x[:k], inputs, targets, batch.scale[:, :, 0])
        out[:k].copy_(gradients)
        if collector := step_losses.wanted():
            collector.add(losses)

    def _gradient_and_loss(self, x: Tensor, *batch: Tensor) -> tuple[Tensor, Tensor]:
        # torch.func.grad would build a graph of the gradient, which doubles the operations and the memory of a ResNet.
        # Autograd outside of vmap needs a fifth fewer operations than this, but twice the memory. It also hides
        # `requires_grad` from the module, whose hooks on activations would silently be skipped.
        loss, backward, *_ = vjp(lambda x: self._loss(x, *batch), x)
        (gradient,) = backward(torch.ones_like(loss), retain_graph=False, create_graph=self._builds_graph)
        return gradient, loss

    def _loss(self, x: Tensor, inputs: Tensor, targets: Tensor, scale: Tensor) -> Tensor:
        """Return the loss of one client at ``x [d]``, with the factors ``scale [size]`` for its examples."""
        with computing_in(self.precision, inputs.device), self._computing():
            outputs = functional_call(self.module, self.layout.split(x), (inputs,))
        losses: Tensor = self.loss(outputs.to(x.dtype), targets)
        return (losses * scale).sum()


# ---- no training ---------------------------------------------------------------------------------------


class ZeroGradient(Engine):
    """Engine for problems without training: all gradients are zero, and local steps only take virtual time."""

    name = "no gradients"
    examples_of = None
    exact = False  # no model is trained whose last bits could differ

    @override
    def max_clients(self, batch_size: int) -> int:
        return 10_000

    @override
    def gradient(self, x: Tensor, batch: Batch, out: Tensor) -> None:
        out.zero_()
