"""Collects the losses that local steps compute on the way to their gradients, for the column ``train_loss``.

:meth:`fedsim.Problem.gradient` returns no loss, and users override it. So the code that has a loss at hand passes it to
the collector of the running thread, :func:`wanted`, and nothing between the two needs to handle it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

import numpy as np
import torch
from torch import Tensor

_STEPS_AT_ONCE = 64


class StepLosses:
    """The mean loss of each task in a stack of ``rows`` tasks. Of several gradients in a step, the first counts."""

    def __init__(self, rows: int) -> None:
        self.totals = np.zeros((rows, 2))
        """For each row the sum of the losses that are known as numbers, and their number."""
        self.rows_in_step = 0
        """Number of rows that make the present step; 0 if its loss is there already."""
        self._losses: list[Tensor] = []
        """They stay tensors until the end, because reading a number would wait for a GPU."""
        self._logits: list[tuple[Tensor, Tensor]] = []
        self._probabilities: list[tuple[Tensor, Tensor]] = []

    def add(self, losses: Tensor) -> None:
        """Add the losses of the present step: one number, or ``[k]`` for at least the rows that make it."""
        self._losses.append(losses[: self.rows_in_step] if losses.ndim else losses)
        self.rows_in_step = 0

    def add_logits(self, logits: Tensor, labels: Tensor) -> None:
        """Add the cross-entropy of a single task's step, given its logits ``[n, classes]``, which must not change.

        It is computed for many steps at once, because a call of torch in each step would slow down small models.
        """
        if not logits.is_cpu:  # the conversion would wait for the GPU
            self.add(torch.nn.functional.cross_entropy(logits, labels, reduction="none").mean(dtype=torch.float64))
            return
        self._logits.append((logits, labels))
        self.rows_in_step = 0
        if len(self._logits) >= _STEPS_AT_ONCE:
            self._convert_logits()

    def _convert_logits(self) -> None:
        logits, labels = zip(*self._logits, strict=True)
        losses = torch.nn.functional.cross_entropy(torch.cat(logits), torch.cat(labels), reduction="none")
        sizes = np.array([each.shape[0] for each in labels])
        sums = np.add.reduceat(losses.cpu().double().numpy(), np.cumsum(sizes) - sizes)
        self.totals[0] += (sums / sizes).sum(), len(sizes)
        self._logits.clear()

    def add_probabilities(self, of_labels: Tensor, weights: Tensor) -> None:
        """Add the cross-entropy of a stack's step, which is also computed for many steps at once.

        Args:
            of_labels: the probability of each example's label, ``[k, 1, size]``. A loss is at most 103.
            weights: its weight in the mean, ``[k, size, 1]``. Neither may change.
        """
        waiting, k = self._probabilities, self.rows_in_step
        is_full = len(waiting) >= _STEPS_AT_ONCE and weights.is_cpu
        if is_full or (waiting and waiting[0][1].shape[1] != weights.shape[1]):
            self._convert_probabilities()
        waiting.append((of_labels, weights) if weights.shape[0] == k else (of_labels[:k], weights[:k]))
        self.rows_in_step = 0

    def _convert_probabilities(self) -> None:
        of_labels, weights = (torch.cat(each).cpu().double().numpy() for each in zip(*self._probabilities, strict=True))
        # In double precision, because the last numbers of a row would get other bits.
        losses = -(np.log(np.maximum(of_labels[:, 0], 1e-45)) * weights[:, :, 0]).sum(axis=1)
        rows = np.concatenate([np.arange(len(each)) for each, _ in self._probabilities])
        self.totals[:, 0] += np.bincount(rows, losses, len(self.totals))
        self.totals[:, 1] += np.bincount(rows, minlength=len(self.totals))
        self._probabilities.clear()

    def of_only_step(self) -> Tensor | float:
        """Return the loss of a single task's single step, without waiting for a GPU; 0 if there is none."""
        return self._losses[0].float() if self._losses else self.means()[0] or 0.0

    def means(self) -> list[float | None]:
        """Return the mean loss of each row; None for rows without any."""
        if self._logits:
            self._convert_logits()
        if self._probabilities:
            self._convert_probabilities()
        sums, counts = self.totals.T
        if self._losses:
            is_single = all(each.ndim == 0 for each in self._losses)
            values = torch.stack(self._losses) if is_single else torch.cat([each.view(-1) for each in self._losses])
            rows = [row for each in self._losses for row in range(each.numel())]
            sums = sums + np.bincount(rows, values.cpu().double().numpy(), len(sums))
            counts = counts + np.bincount(rows, minlength=len(sums))
        with np.errstate(all="ignore"):  # rounded, because the last bits of a sum may depend on the size of a stack
            means = (sums / counts).astype(np.float32).tolist()
        return [mean if count else None for mean, count in zip(means, counts.tolist(), strict=True)]


_COLLECTOR: ContextVar[StepLosses | None] = ContextVar("step losses", default=None)


@contextmanager
def collecting(collector: StepLosses | None) -> Iterator[None]:
    """Within the block, let a collector receive the losses; None for gradients that are no local steps."""
    token = _COLLECTOR.set(collector)
    try:
        yield
    finally:
        _COLLECTOR.reset(token)


def wanted() -> StepLosses | None:
    """Return the collector if it waits for the loss of a step, otherwise None."""
    collector = _COLLECTOR.get()
    return collector if collector is not None and collector.rows_in_step else None
