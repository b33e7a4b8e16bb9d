"""A stand-in for CUDA graphs. As theirs, its replays run no Python and nothing on the CPU, at fixed addresses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from fedsim.core.randomness import torch_seeded
from fedsim.core.tensors import cuda_graphs
from support.second_device import Traffic


def on_device(value: Any) -> list[Tensor]:
    return [each for each in tree_leaves(value) if isinstance(each, Tensor) and not each.is_cpu]


class Recording(TorchDispatchMode):
    """Notes the operations on the device with the memory that they use."""

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[tuple[Any, Any, Any, list[Tensor]]] = []
        self.before: list[tuple[Tensor, Tensor]] = []

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if operation.is_view or torch.Tag.inplace_view in operation.tags:
            return operation(*args, **kwargs)
        fixed = tree_map_only(Tensor, torch.ops.aten.alias.default, (args, kwargs))  # `.data = ...` must not reach them
        self.before += [(each, each.clone()) for each in on_device(fixed) if all(each.stride())]
        result = operation(*args, **kwargs)
        if on_device((fixed, result)):
            if any(
                each.is_cpu and each.ndim and each.numel() for each in tree_leaves(fixed) if isinstance(each, Tensor)
            ):
                raise RuntimeError("Cannot copy between CPU and CUDA tensors during CUDA graph capture")
            self.operations.append((operation, *fixed, list(map(torch.ops.aten.alias.default, on_device(result)))))
        return result

    def undo(self) -> None:
        """A real capture computes nothing."""
        for tensor, values in reversed(self.before):
            tensor.copy_(values)

    def replay(self) -> None:
        for operation, args, kwargs, results in self.operations:
            for result, values in zip(results, on_device(operation(*args, **kwargs)), strict=True):
                if result.data_ptr() != values.data_ptr():
                    result.copy_(values)


class Rehearsal(Traffic):
    draws_on_cpu = False

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_dispatch__(operation, types, args, kwargs)
        self.draws_on_cpu |= torch.Tag.nondeterministic_seeded in operation.tags and not on_device(result)
        return result


class RecordedStream:
    """Has the methods of ``GraphStream``."""

    current: RecordedStream | None = None

    @classmethod
    def unused(cls, device: torch.device) -> RecordedStream:
        stream = cls()
        stream.device = device
        return stream

    @staticmethod
    @contextmanager
    def forked(streams: list[RecordedStream], device: torch.device) -> Iterator[Callable[[RecordedStream], None]]:
        def switch_to(stream: RecordedStream) -> None:
            assert stream in streams, "it would not wait for its inputs"
            RecordedStream.current = stream

        try:
            yield switch_to
        finally:
            RecordedStream.current = None

    def rehearse(self, compute: Callable[[], None]) -> str:
        state = torch.get_rng_state()
        with Rehearsal() as rehearsal:
            compute()
        if not rehearsal.draws_on_cpu:  # the stand-in's own numbers come from the CPU's generator, too
            torch.set_rng_state(state)
        return next(iter(rehearsal.waits), "")

    def capture(self, compute: Callable[[], None]) -> Recording:
        assert RecordedStream.current is self
        recording = Recording()
        try:
            with torch_seeded(0, self.device), recording:
                compute()
        finally:
            with torch.no_grad():
                recording.undo()
        return recording

    def replay(self, graph: Recording, seed: int) -> None:
        assert RecordedStream.current is self
        with torch_seeded(seed, self.device), torch.no_grad():
            graph.replay()

    def wait(self) -> None:
        pass


@contextmanager
def recorded_graphs() -> Iterator[None]:
    """Context in which the stand-in for a GPU has graphs."""
    with mock.patch.multiple(cuda_graphs, GraphStream=RecordedStream, why_no_graphs=lambda device: ""):
        yield
