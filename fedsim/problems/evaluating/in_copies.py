"""Evaluates in threads a module that has more than the layers of torch. Each thread has a copy of it."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import islice
from typing import Any

from torch import Tensor

from fedsim.core.randomness import has_drawn, seeded
from fedsim.core.vectors import same_values
from fedsim.problems.evaluating.evaluator import BATCHES_PER_THREAD, THREAD_MULTIPLICATIONS, Assistance, ForwardCost
from fedsim.problems.gradients.flat_module import FlatModule
from fedsim.problems.gradients.thread_copies import constant_bytes, is_outdated
from fedsim.problems.torch_modules.calls import Forward
from fedsim.problems.torch_modules.side_effects import side_effect_of

_Batch = tuple[Any, Tensor]


def forwards_in_copies(
    flat: FlatModule, forward: Callable[[FlatModule, Any, Tensor], Forward], assistance: Assistance, cost: ForwardCost,
    batches: Iterable[_Batch],
) -> Iterator[Forward]:  # fmt: skip
    """Yield ``forward`` of each batch. Only the calling thread reads batches.

    Args:
        flat: the module, in evaluation mode and in main memory, with its parameters in ``flat.values``.
        forward: computes a batch, given ``flat`` or a copy of it.
        assistance: has the threads, and keeps the copies for the next evaluation.
        cost: the cost of one example.
        batches: the inputs and targets of each batch.
    """
    remaining, threads = iter(batches), assistance.threads
    for first in remaining:
        size, results = len(first[1]), None
        count = min(threads.count, size * cost.multiplications // THREAD_MULTIPLICATIONS)
        if count < 2 or (copies := assistance.copies.setdefault(flat, [])) is None:
            yield forward(flat, *first)
            continue
        needed = size * (cost.bytes + BATCHES_PER_THREAD * cost.largest_bytes) + flat.values.nbytes
        count = threads.usable(count, needed + (0 if copies else constant_bytes(flat.module)))
        window = [first, *islice(remaining, BATCHES_PER_THREAD * count - 1 if count > 1 else 0)]
        if (count := min(count, len(window))) > 1:
            is_unchecked = assistance.is_thread_safe and not copies  # otherwise the inspection vouches for them
            if _add_copies(copies, flat, count - 1, assistance.is_thread_safe) and (
                not is_unchecked or _computes_alike([flat, copies[0]], forward, first)
            ):
                results = _in_threads([flat, *copies[: count - 1]], forward, window, assistance)
            if results is None:
                assistance.copies[flat] = None
        yield from (forward(flat, *each) for each in window) if results is None else results


def _add_copies(copies: list[FlatModule], flat: FlatModule, count: int, is_thread_safe: bool) -> bool:
    """Make sure that there are ``count`` copies, which read the vector of ``flat``; return False if this fails."""
    if copies and is_outdated(copies[0], flat):
        copies.clear()
    if not copies and not is_thread_safe and side_effect_of(flat.module):
        return False
    while len(copies) < count:
        try:
            other = copy.copy(flat)
        except Exception:  # a module may have an attribute that cannot be copied
            return False
        other.module.eval()
        other.values = flat.values
        copies.append(other)
    for each in copies:
        each.bind(flat.values)
    return True


def _computes_alike(flats: list[FlatModule], forward: Callable[..., Forward], batch: _Batch) -> bool:
    """Return whether a module and its copy give the same result for a batch."""
    results = []
    for each in flats:
        with seeded(0), each.holding(each.values):
            outputs, _, loss, _ = forward(each, *batch)
        results.append(outputs if isinstance(outputs, Tensor) else loss)
    return results[0] is None or results[1] is None or same_values(results[0], results[1])


def _in_threads(
    flats: list[FlatModule], forward: Callable[[FlatModule, Any, Tensor], Forward], window: list[_Batch],
    assistance: Assistance,
) -> list[Forward] | None:  # fmt: skip
    """Return the forward passes; None if they have drawn numbers or changed weights, so that their order matters."""

    def forward_in_copy(flat: FlatModule, batch: _Batch) -> Forward:
        return forward(flat, *batch)._replace(returned=None)

    values = flats[0].values
    before = values.clone()
    with seeded(0):
        results = assistance.threads.map([partial(forward_in_copy, each) for each in flats], window)
        if not has_drawn(0, values.device) and all(each._is_bound() for each in flats) and same_values(values, before):
            return results
    values.copy_(before)
    flats[0].bind(values)
    return None
