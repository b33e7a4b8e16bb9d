"""Finds nodes in autograd's graph of a loss, and lets those of ``nn.LSTM`` treat subnormal numbers as zero."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor

from fedsim.core.process.settings import flushing_denormals


def nodes_of(loss: Tensor, kind: str) -> Iterator[Any]:
    """Yield the nodes of the backward pass whose class has the name ``kind``."""
    waiting, seen = [loss.grad_fn], set()
    while waiting:
        if (node := waiting.pop()) is not None and node not in seen:
            if type(node).__name__ == kind:
                yield node
            seen.add(node)
            waiting += [each for each, _ in node.next_functions]


@contextmanager
def flushing_in_lstms(loss: Tensor) -> Iterator[None]:
    """A context for a backward pass in which only fused LSTM layers flush, and only if no user's code runs in them."""
    with ExitStack() as flushing:  # a node that fails calls no hook afterwards
        for node in nodes_of(loss, "MkldnnRnnLayerBackward0"):
            # A gradient checkpoint repeats the user's forward pass when the node unpacks its inputs.
            if getattr(node._raw_saved_input, "unpack_hook", True):
                continue
            last = node.register_hook(lambda *_: flushing.close())
            if len(last.hooks_dict_ref()) == 1:  # a user's hook would run before this one
                node.register_prehook(lambda _: flushing.enter_context(flushing_denormals()))
        yield
