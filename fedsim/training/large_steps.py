"""Local steps of one large model along given gradients, in place and with the bits of ``LocalSGD.apply_gradient``.

That method makes a new vector for each term. If the model does not fit into the processor's cache, these passes over
memory take as long as the gradient of a small batch. C makes one pass; without it, torch works on small pieces.
Clipping needs the norm of the whole direction, which an earlier pass writes into a vector that all steps share.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from itertools import accumulate, pairwise

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.client import Correction, StepTerms
from fedsim.core.vectors import clipping_factors
from fedsim.training.native import compiled, instruction_sets

PIECE = 2**16
"""Number of parameters of which torch computes all terms at once, so that they stay in the processor's cache."""


class LargeSteps(ABC):
    """The steps of one task, in float32 and main memory.

    Args:
        x: the parameters ``[1, p]``, which each step changes.
        start: the downloaded parameters, ``[1, p]`` or ``[p]``.
        lr: the learning rate, ``[1, 1]``.
        terms: the terms of a step.
        correction: it must have no step uphill, and :func:`is_dense` must be true for it.
        decay: a weight decay that is part of the gradient, so that it is corrected and clipped, too.
    """

    def __init__(
        self, x: Tensor, start: Tensor, lr: Tensor, terms: StepTerms, correction: Correction, decay: float = 0.0
    ) -> None:
        self._x, self._start, self._lr = x[0], start.reshape(-1), lr[0]
        self._terms, self._correction, self._decay = terms, correction, decay
        has_vectors = any(each is not None for each in _vectors(correction))
        self._corrects = bool(decay or correction.scale != 1 or has_vectors)
        """Whether the direction differs from the gradient."""
        self._direction: Tensor | None = None
        """Memory for the corrected gradient ``[p]``, which all steps share; None until a step needs it."""
        self.velocity: Tensor | None = None
        """``[p]``; None without momentum."""
        if terms.momentum:
            self.velocity = torch.zeros_like(self._x)

    def make(self, *parts: Tensor) -> None:
        """Make one step, given consecutive parts of its gradient ``[p]``. The last one may have further numbers."""
        direction = self._corrected(parts)
        factor = 1.0
        if self._terms.clip is not None:
            factor = clipping_factors(direction[None], self._terms.clip).item()
        self._descend(direction, factor)

    @abstractmethod
    def _descend(self, direction: Tensor, factor: float) -> None:
        """Make a step along ``factor * direction``, to which the other terms are added."""

    def _corrected(self, parts: Sequence[Tensor]) -> Tensor:
        """Return the corrected gradient ``[p]``, which the next call may overwrite."""
        if len(parts) == 1 and not self._corrects:
            return parts[0][: len(self._x)]
        if self._direction is None:
            self._direction = torch.empty_like(self._x)
        for gradient, begin in self._placed(parts):
            self._correct(gradient, begin, self._direction)
        return self._direction

    def _placed(self, parts: Sequence[Tensor]) -> Iterator[tuple[Tensor, int]]:
        """Yield each part with its position. A user's problem may return them with another type or stride."""
        # The last part ends with the parameters. Its further numbers belong to the running statistics.
        edges = [0, *accumulate(len(part) for part in parts[:-1]), len(self._x)]
        for part, (begin, end) in zip(parts, pairwise(edges), strict=True):
            yield part[: end - begin].to(self._x).expand(end - begin).contiguous(), begin

    @abstractmethod
    def _correct(self, gradient: Tensor, begin: int, direction: Tensor) -> None:
        """Write the corrected form of a part of the gradient into its place in ``direction [p]``."""


class StepsInPieces(LargeSteps):
    """Steps by torch."""

    @override
    def _correct(self, gradient: Tensor, begin: int, direction: Tensor) -> None:
        minus, plus, total = map(_flat, _vectors(self._correction))
        for at in range(0, len(gradient), PIECE):
            part = gradient[at : at + PIECE]
            piece = slice(begin + at, begin + at + len(part))
            g = direction[piece]
            if self._decay:
                torch.mul(self._x[piece], self._decay, out=g).add_(part)
            else:
                g.copy_(part)
            if total is not None:
                total[piece].add_(g)
            if minus is not None:
                g.sub_(minus[piece])
            if self._correction.scale != 1:
                g.mul_(self._correction.scale)
            if plus is not None:
                g.add_(plus[piece])

    @override
    def _descend(self, direction: Tensor, factor: float) -> None:
        terms = self._terms
        for begin in range(0, len(self._x), PIECE):  # pieces with other ends might round differently
            piece = slice(begin, begin + PIECE)
            own, g = self._x[piece], direction[piece]
            if factor != 1:
                g = g * factor
            if terms.weight_decay:
                g = (terms.weight_decay * own).add_(g)
            if terms.prox:
                g = (own - self._start[piece]).mul_(terms.prox).add_(g)
            if self.velocity is not None:
                g = self.velocity[piece].mul_(terms.momentum).add_(g)
            own.addcmul_(self._lr, g, value=-1.0)


class StepsInC(LargeSteps):
    """Steps by C."""

    @override
    def make(self, *parts: Tensor) -> None:
        if self._terms.clip is None and not self._decay:
            self._in_one_pass(parts, self._correction)
        else:  # the one pass of C can neither compute a norm first, nor add the decay before the correction
            super().make(*parts)

    @override
    def _correct(self, gradient: Tensor, begin: int, direction: Tensor) -> None:
        vectors = _address(direction, begin), gradient.data_ptr(), _address(self._x, begin)
        correction = _correction_for_c(self._correction, begin)
        compiled().correct(instruction_sets()[0], len(gradient), vectors, self._decay, correction)

    @override
    def _descend(self, direction: Tensor, factor: float) -> None:
        self._in_one_pass([direction], Correction(scale=factor))

    def _in_one_pass(self, parts: Sequence[Tensor], correction: Correction) -> None:
        x, terms, lr = self._x, self._terms, self._lr.item()
        start = self._start.to(x).expand_as(x).contiguous()  # a user's rule may set it, and C does not check it
        factors = terms.weight_decay, terms.prox, terms.momentum
        for gradient, begin in self._placed(parts):
            vectors = _address(x, begin), gradient.data_ptr(), _address(start, begin), _address(self.velocity, begin)
            compiled().step(
                instruction_sets()[0], len(gradient), vectors, lr, factors, _correction_for_c(correction, begin)
            )


def is_dense(correction: Correction) -> bool:
    """Return whether the vectors of one client's correction are contiguous in main memory."""
    return all(each is None or (each.is_cpu and each.is_contiguous()) for each in _vectors(correction))


def _vectors(correction: Correction) -> tuple[Tensor | None, ...]:
    return correction.minus, correction.plus, correction.total


def _flat(vector: Tensor | None) -> Tensor | None:
    if vector is None:
        return None
    return vector.view(-1)


def _correction_for_c(correction: Correction, position: int) -> tuple[float, ...]:
    """Return the scale of a correction, and the addresses of its three vectors from a position on."""
    return correction.scale, *(_address(each, position) for each in _vectors(correction))


def _address(vector: Tensor | None, position: int) -> int:
    """Return the address of a number in a vector; 0, the null pointer of C, for None."""
    if vector is None:
        return 0
    return vector.data_ptr() + position * vector.element_size()
