"""Captures computations as CUDA graphs, and replays them on a stream of their own.

A graph is a recording of the kernels that a function has launched. Replaying it takes one call in place of hundreds,
but runs no Python, and reads and writes the same addresses each time. This is the only file that needs a real GPU.
"""

from __future__ import annotations

import gc
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import torch
from torch.torch_version import TorchVersion

OLDEST_TORCH = "2.11"
"""The oldest release whose source this file follows."""

_STREAMS = 32
"""Torch hands out so many streams for a GPU, in a circle."""

_WAIT = "called a synchronizing CUDA operation"
"""Part of torch's warning in the mode ``set_sync_debug_mode("warn")``."""


def why_no_graphs(device: torch.device) -> str:
    """Return why a device cannot replay graphs; empty if it can."""
    if device.type != "cuda" or torch.version.cuda is None:
        return "this build of torch has no CUDA graphs"
    if TorchVersion(torch.__version__) < OLDEST_TORCH:
        return f"graphs need torch {OLDEST_TORCH}"
    return ""


class GraphStream:
    """A stream, with the memory and the random generator of the graphs that run on it, one after another.

    Graphs of different streams may run at the same time. They could not if they had been captured on one stream: they
    would then share its workspace of cuBLAS.
    """

    _in_use: ClassVar[WeakValueDictionary[Any, GraphStream]] = WeakValueDictionary()

    def __init__(self, stream: Any) -> None:
        self._stream = stream
        self._in_use[stream] = self
        self._pool = torch.cuda.graph_pool_handle()
        # The graphs of one generator read their seed from one address, so each stream needs its own.
        self._generator = torch.Generator(self._stream.device)

    @classmethod
    def unused(cls, device: torch.device) -> GraphStream | None:
        """Return a stream without graphs; None if the GPU has none left.

        From torch 2.12 on, deleting a graph frees the workspace that the other graphs of its stream still use.
        """
        for _ in range(_STREAMS):
            stream = torch.cuda.Stream(device)  # type: ignore[no-untyped-call]
            if stream not in cls._in_use:
                return cls(stream)
        return None

    @staticmethod
    @contextmanager
    def forked(streams: Sequence[GraphStream], device: torch.device) -> Iterator[Callable[[GraphStream], None]]:
        """Context with a function that makes one of the streams the current one.

        The streams begin after the work that the current stream has so far, and its later work waits for them. Tensors
        can therefore pass between them, and be freed, as if there were one stream.
        """
        with torch.cuda.device(device):
            main = torch.cuda.current_stream()
            ready = main.record_event()
            for each in streams:
                each._stream.wait_event(ready)
            try:
                yield lambda stream: torch.cuda.set_stream(stream._stream)
            finally:
                torch.cuda.set_stream(main)
                for each in streams:
                    main.wait_stream(each._stream)

    def rehearse(self, compute: Callable[[], None]) -> str:
        """Call a function, and return the file and line where it has waited for the GPU; empty if it has not.

        A wait makes a capture fail, and torch may not recover from that.
        """
        before = torch.cuda.get_sync_debug_mode()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            torch.cuda.set_sync_debug_mode("warn")
            try:
                compute()
            finally:
                torch.cuda.set_sync_debug_mode(before)
        return next((f"{each.filename}:{each.lineno}" for each in caught if _WAIT in str(each.message)), "")

    def capture(self, compute: Callable[[], None]) -> Any:
        """Return the graph of a function without running its kernels. This stream must be the current one."""
        graph = torch.cuda.CUDAGraph()
        default = torch.cuda.default_generators[self._stream.device_index]
        with ExitStack() as restore:
            restore.callback(default.graphsafe_set_state, default.graphsafe_get_state())
            default.graphsafe_set_state(self._generator)
            if gc.isenabled():  # it might delete an old graph, which is forbidden during a capture
                restore.callback(gc.enable)
                gc.disable()
            # `torch.cuda.graph` would wait for all streams, and empty torch's cache. Other threads may use the GPU.
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            restore.callback(graph.capture_end)
            compute()
        return graph

    def replay(self, graph: Any, seed: int) -> None:
        """Run a graph with the random numbers that follow ``torch.manual_seed``. This must be the current stream."""
        self._generator.manual_seed(seed)
        graph.replay()

    def wait(self) -> None:
        """Wait for this stream's work. Its graphs may then be deleted, but only all at once."""
        self._stream.synchronize()


@contextmanager
def as_in_a_capture() -> Iterator[None]:
    """Context in which libraries take the paths that they take while a graph is captured.

    Outside a capture, transformers reads the attention mask to see whether it may leave it out. That waits for the GPU,
    and chooses other kernels, so that a call would get other bits than a replay.
    """
    original = torch.cuda.is_current_stream_capturing
    torch.cuda.is_current_stream_capturing = lambda: True
    try:
        yield
    finally:
        torch.cuda.is_current_stream_capturing = original
