"""The engine that makes the local steps of chains of linear layers in C."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np
import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Correction, StepTerms
from fedsim.core.tensors import step_losses
from fedsim.problems.manual_layers.chains import Chain
from fedsim.training.batches import Batch, Block
from fedsim.training.interfaces import MAX_CLIENTS, MIN_CLIENTS, Engine
from fedsim.training.native.loading import compiled, instruction_sets, is_faster_than_torch

MAX_PARAMETERS = 2_500_000
"""The largest number of parameters in a stack, roughly."""

LOSSES = ("cross_entropy", "binary", "squared")

ACTIVATIONS = (None, "relu", "tanh")
"""``chain.h`` numbers losses and activations by their positions in these tuples."""

NO_TERMS = (0, 0.0, 0.0, 0.0, 0.0, 0)
"""The result of :func:`_terms_for_c` for plain steps, which only subtract the gradient times the learning rate."""

NO_CORRECTION = (0, 1.0, 0, 0, 0, 0.0)


class NativeEngine(Engine):
    """Engine for chains of linear layers in main memory.

    It trains a **stack** ``[n, d]``, in which each row has the parameters of one client. C computes one client after
    another, so a client gets the same bits in any stack.

    Args:
        chain: the layers, the loss and the examples; :meth:`can_train` must be true for it.
        instruction_set: one of :func:`instruction_sets`, which all give the same bits; None takes the fastest.
    """

    name = "C"

    def __init__(self, chain: Chain, instruction_set: str | None = None) -> None:
        self.examples_of = chain.examples_of
        self._parameter_count, self._loss_factor = chain.parameter_count, chain.loss_factor
        layers = [
            [each.in_features, each.out_features, each.weight_start, -1 if each.bias_start is None else each.bias_start,
             ACTIVATIONS.index(each.activation)]
            for each in chain.layers
        ]  # fmt: skip
        factors = torch.tensor([[each.factor] for each in chain.layers], dtype=torch.float64)
        # C keeps the addresses of these tensors, so they must exist as long as this object.
        self._layers = torch.cat([torch.tensor(layers), factors.view(torch.int64)], dim=1)  # rows of `layer_t`
        self._inputs, self._targets = chain.inputs.contiguous(), chain.targets.contiguous()
        self._chain = compiled().chain(
            instruction_set or instruction_sets()[0], self._parameter_count, self._layers.data_ptr(), len(layers),
            LOSSES.index(chain.loss), self._inputs.data_ptr(), self._targets.data_ptr(), len(self._inputs),
        )  # fmt: skip

    @classmethod
    def can_train(cls, chain: Chain) -> bool:
        """Return whether C can train a chain: in main memory, in single precision, and without an L2 penalty.

        The sizes must also be consistent, because C does not check them. If they are not, torch raises an error.
        """
        if not instruction_sets() or chain.l2 or chain.inputs.device.type != "cpu" or chain.inputs.ndim != 2:
            return False
        classes = chain.loss == "cross_entropy"
        target_type = torch.int64 if classes else torch.float32
        if chain.inputs.dtype != torch.float32 or chain.targets.dtype != target_type:
            return False
        examples, features = chain.inputs.shape
        widths = [features, *(layer.out_features for layer in chain.layers)]
        if tuple(chain.targets.shape) != (examples,) or 0 in widths or not (classes or widths[-1] == 1):
            return False
        # Where the weights and biases end in the vector of all parameters.
        ends = [layer.weight_start + layer.out_features * layer.in_features for layer in chain.layers]
        ends += [layer.bias_start + layer.out_features for layer in chain.layers if layer.bias_start is not None]
        return [layer.in_features for layer in chain.layers] == widths[:-1] and max(ends) == chain.parameter_count

    @override
    def suits(self, batch_size: int) -> bool:
        return is_faster_than_torch(batch_size, self._parameter_count)

    @override
    def max_clients(self, batch_size: int) -> int:
        return max(MIN_CLIENTS, min(MAX_CLIENTS, MAX_PARAMETERS // self._parameter_count))

    @override
    def gradient(self, x: Tensor, batch: Batch, out: Tensor) -> None:
        self._run(_one_step(batch), x, out=out)
        if collector := step_losses.wanted():  # further gradients of this step do not count
            collector.rows_in_step = 0

    @override
    def descend(self, x: Tensor, batch: Batch, lr: Tensor) -> None:
        self._run(_one_step(batch), x, lr)

    def descend_all(self, x: Tensor, blocks: Iterable[Block], lr: Tensor, start: Tensor, terms: StepTerms) -> None:
        """Make all local steps of a stack in place.

        Args:
            x: the parameters before the steps, ``[n, d]``. They are replaced by the parameters after the steps.
            blocks: the examples of all steps.
            lr: learning rates, ``[n, 1]``.
            start: the downloaded parameters, for the proximal term: ``[n, d]``, or ``[d]`` for all clients.
            terms: the terms of a step besides the gradient.
        """
        velocity = self._velocity(x, terms)
        for block in blocks:
            self._run(block, x, lr, start=start, terms=_terms_for_c(terms, velocity))

    def descend_corrected(
        self, x: Tensor, blocks: Iterable[Block], lr: Tensor, start: Tensor, terms: StepTerms, correction: Correction
    ) -> None:
        """Make all local steps of a stack in place, with a correction for which :meth:`can_correct` is true.

        The other arguments are those of :meth:`descend_all`.
        """
        velocity = self._velocity(x, terms)
        given = correction.minus, correction.plus, correction.total
        minus, plus, total = (None if each is None else each.expand_as(x).contiguous() for each in given)
        vectors = [_address(each)[0] for each in (minus, plus, total)]
        for block in blocks:
            self._run(
                block, x, lr, start=start, terms=_terms_for_c(terms, velocity),
                correction=(1, correction.scale, *vectors, correction.uphill),
            )  # fmt: skip
        if correction.total is not None and total is not None and not correction.total.is_contiguous():
            correction.total.copy_(total)

    @staticmethod
    def can_correct(x: Tensor, terms: StepTerms, correction: Correction) -> bool:
        """Return whether C can apply a correction to the steps of the stack ``x``."""

        def fits(vector: object, *shapes: tuple[int, ...]) -> bool:
            return vector is None or (isinstance(vector, Tensor) and vector.dtype == x.dtype and vector.shape in shapes)

        constants_fit = all(fits(each, x.shape, x.shape[1:]) for each in (correction.minus, correction.plus))
        are_numbers = np.ndim(correction.scale) == np.ndim(correction.uphill) == 0
        is_unclipped = terms.clip is None  # the norm would be that of the corrected gradient
        return constants_fit and fits(correction.total, x.shape) and are_numbers and is_unclipped

    def update(self, x: Tensor, blocks: Iterable[Block], lr: Tensor, start: Tensor, terms: StepTerms) -> list[bool]:
        """Make all local steps from ``start`` on, and write the change of the parameters into ``x [n, d]``.

        The other arguments are those of :meth:`descend_all`.

        Returns:
            For each client whether all numbers of its change are finite, ``[n]``.
        """
        velocity, finite = self._velocity(x, terms), torch.ones(len(x), dtype=torch.bool)
        remaining = iter(blocks)
        block, is_first = next(remaining, None), True
        if block is None:  # no client has examples
            x.zero_()
        while block is not None:
            next_block = next(remaining, None)
            self._run(
                block, x, lr, start=start, from_start=is_first, finite=finite if next_block is None else None,
                terms=_terms_for_c(terms, velocity),
            )  # fmt: skip
            block, is_first = next_block, False
        flags: list[bool] = finite.tolist()
        return flags

    def _velocity(self, x: Tensor, terms: StepTerms) -> Tensor | None:
        """Return the velocities before the first step, with the same distance between rows as ``x``.

        The result is None if ``terms`` has no momentum.
        """
        # If `x` has a single row, its stride can be any number.
        return x.new_zeros(len(x), max(x.stride(0), self._parameter_count)) if terms.momentum else None

    def _run(
        self, block: Block, x: Tensor, lr: Tensor | None = None, out: Tensor | None = None,
        start: Tensor | None = None, from_start: bool = False, finite: Tensor | None = None,
        terms: tuple[float, ...] = NO_TERMS, correction: tuple[float, ...] = NO_CORRECTION,
    ) -> None:  # fmt: skip
        """Call C for a block of steps.

        Args:
            block: the examples of the steps.
            x: the parameters, ``[n, d]``.
            lr: learning rates ``[n, 1]``, for steps in place; None to write gradients into ``out`` instead.
            out: memory for the gradients, ``[n, d]``.
            start: the downloaded parameters, as for :meth:`descend_all`.
            from_start: whether to copy ``start`` to ``x`` before the steps.
            finite: ``[n]``, bool. If given, ``start`` is subtracted from ``x`` after the steps, and ``finite`` receives
                for each client whether the difference is finite.
            terms: result of :func:`_terms_for_c`.
            correction: whether there is one, its scale, the addresses of its three vectors, and its ``uphill``.
        """
        scale = (block.scale if self._loss_factor == 1 else self._loss_factor * block.scale).contiguous()
        examples = block.examples.to(torch.int64).contiguous()
        clients = examples.shape[1]
        self._check(x, clients)
        rates = None if lr is None else lr[:clients].to(x.dtype).expand(clients, 1).contiguous()
        ends = from_start, finite is not None, 0 if finite is None else finite.data_ptr()
        collector = step_losses.wanted()
        fits = collector is not None and len(collector.totals) >= clients
        compiled().train(
            self._chain, tuple(examples.shape), (examples.data_ptr(), scale.data_ptr(), block.running.data_ptr()),
            0 if rates is None else rates.data_ptr(), _address(x), _address(out), (*_address(start), *ends), terms,
            correction, collector.totals.ctypes.data if collector and fits else 0,
        )  # fmt: skip

    def _check(self, x: Tensor, clients: int) -> None:
        """Check the size of a stack. A user's local rule may have created it, and C would write outside a wrong one.

        Raises:
            ValueError: if the stack does not have the parameters of ``clients`` clients in dense rows.
        """
        allowed = f"float32 [{clients}, {self._parameter_count}]"
        if x.dtype != torch.float32 or x.ndim != 2 or x.shape[1] != self._parameter_count or len(x) < clients:
            raise ValueError(f"parameters must be {allowed}, are {str(x.dtype).removeprefix('torch.')} {list(x.shape)}")
        dense = x.shape[1] == 1 or x.stride(1) == 1
        if not dense or (len(x) > 1 and x.stride(0) < x.shape[1]):
            raise ValueError(f"parameters must be {allowed} with dense rows that do not overlap; use clone()")


def _one_step(batch: Batch) -> Block:
    """Return a batch as a block of one step."""
    return Block(batch.examples.unsqueeze(0), batch.scale.unsqueeze(0), torch.tensor([batch.client_count]))


def _address(stack: Tensor | None) -> tuple[int, int]:
    """Return the address of a stack and the distance between its rows: 0 for a vector ``[d]``, which all clients share.

    Both are 0 for None.
    """
    if stack is None:
        return 0, 0
    return stack.data_ptr(), stack.stride(0) if stack.ndim > 1 else 0


def _terms_for_c(terms: StepTerms, velocity: Tensor | None) -> tuple[float, ...]:
    """Return ``terms`` as C needs them: whether any is set, their values, and the address of the velocities."""
    if not terms:
        return NO_TERMS
    clip = math.inf if terms.clip is None else terms.clip
    return 1, clip, terms.weight_decay, terms.prox, terms.momentum, _address(velocity)[0]
