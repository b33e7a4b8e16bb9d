"""Threads for work whose results do not depend on the thread that does it."""

from __future__ import annotations

import contextvars
import os
import sys
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

from fedsim.core.process.memory import share_one_heap
from fedsim.core.process.products import with_this_library
from fedsim.core.process.resources import cores, free_memory
from fedsim.core.process.settings import flushes_denormals

Item = TypeVar("Item")
Result = TypeVar("Result")

SMALL_BYTES = 2**26
"""If all threads together need less memory, the free memory is not looked up."""

_SHARE = [sys.maxsize]
"""The limit of :func:`limit_threads`. ``OMP_NUM_THREADS`` would also change other libraries and child processes."""

_CANCELLED: contextvars.ContextVar[threading.Event | None] = contextvars.ContextVar("cancelled", default=None)
"""In a helper thread: an event that is set if the results of its work are no longer needed."""

_REQUESTS: contextvars.ContextVar[SimpleQueue[Any] | None] = contextvars.ContextVar("requests", default=None)
"""In a helper thread: the queue for :func:`in_calling_thread`, if that thread serves it."""

POLL_SECONDS = 0.1
"""How often a waiting thread checks whether the other one has stopped."""


def free_cores() -> int:
    """Return the :func:`cores` of this process, or fewer if ``OMP_NUM_THREADS`` says so."""
    stated = os.environ.get("OMP_NUM_THREADS", "").partition(",")[0].strip()  # further numbers are for nested loops
    return min(cores(), *_SHARE, *([int(stated)] if stated.isdecimal() and int(stated) else []))


def limit_threads(count: int) -> None:
    """Lower :func:`free_cores` to ``count``, in a process that shares the machine with other runs."""
    _SHARE[:] = [max(1, count)]


def stop_if_cancelled() -> None:
    """In a helper thread, raise KeyboardInterrupt if the calling thread has stopped. Signals only reach that one."""
    cancelled = _CANCELLED.get()
    if cancelled is not None and cancelled.is_set():
        raise KeyboardInterrupt


def in_calling_thread(function: Callable[[], Result]) -> Result:
    """Return the result of a function. A helper of ``Threads.map(serves=True)`` has the calling thread compute it."""
    if (requests := _REQUESTS.get()) is None:
        return function()
    answer: Future[Result] = Future()
    requests.put((with_this_library(function), answer))
    while not wait([answer], POLL_SECONDS).done:
        stop_if_cancelled()
    return answer.result()


def _serve(requests: SimpleQueue[Any], helpers: Sequence[Future[None]]) -> None:
    """Answer the requests of helpers until they have ended, or until it seems that they never begin."""
    for helper in helpers:
        helper.add_done_callback(lambda _: requests.put(None))
    while not all(each.done() for each in helpers):
        try:
            request = requests.get(timeout=10 * POLL_SECONDS)
        except Empty:
            for helper in helpers:
                helper.cancel()  # has no effect on one that has begun
            continue
        if request is not None:
            function, answer = request
            try:
                answer.set_result(function())
            except (Exception, SystemExit) as error:
                answer.set_exception(error)


class Threads:
    """The calling thread and its helpers, which start when they are first needed. Torch uses one thread in each.

    Args:
        count: the largest number of threads, including the calling one.
    """

    def __init__(self, count: int = 1) -> None:
        self.count = count
        self._executor: ThreadPoolExecutor | None = None

    def usable(self, wanted: int, bytes_each: int) -> int:
        """Return how many of ``wanted`` threads may work now. Helpers get at most half of the free memory."""
        count = min(wanted, self.count)
        if count < 2 or not _computes_as_helpers():
            return 1
        if count * bytes_each > SMALL_BYTES:
            return int(min(count, 1 + free_memory() / 2 / bytes_each))
        return count

    def map(
        self, functions: Sequence[Callable[[Item], Result]], items: Sequence[Item], serves: bool = False
    ) -> list[Result]:
        """Return the result for each item, in their order. A thread takes the next item whenever it is free.

        If a call raises an exception, all threads stop, and it is raised here.

        Args:
            functions: a function for each thread, at most :meth:`usable` many; all give the same result for an item.
            items: the arguments.
            serves: whether helpers call all functions, and the calling thread only computes for
                :func:`in_calling_thread`.
        """
        import torch

        if len(functions) == 1 or len(items) < 2:
            return [functions[0](item) for item in items]
        results: list[Any] = [None] * len(items)
        waiting, cancelled = deque(enumerate(items)), threading.Event()
        has_gradients, flushes = torch.is_grad_enabled(), flushes_denormals()
        requests: SimpleQueue[Any] | None = SimpleQueue() if serves else None

        def work(function: Callable[[Item], Result]) -> None:
            while not cancelled.is_set():
                try:
                    position, item = waiting.popleft()
                except IndexError:
                    return
                results[position] = function(item)

        def help(function: Callable[[Item], Result]) -> None:
            _CANCELLED.set(cancelled)
            _REQUESTS.set(requests)
            if flushes_denormals() != flushes:
                torch.set_flush_denormal(flushes)
            try:
                with torch.set_grad_enabled(has_gradients):
                    work(function)
            except BaseException:
                cancelled.set()
                raise

        if self._executor is None:
            share_one_heap()
            self._executor = ThreadPoolExecutor(self.count, "fedsim", torch.set_num_threads, (1,))
        helpers: list[Future[None]] = []
        try:
            with suppress(RuntimeError):  # the system allows no more threads
                for function in functions[0 if serves else 1 : len(items)]:
                    call = with_this_library(partial(help, function))
                    helpers.append(self._executor.submit(contextvars.copy_context().run, call))
            if requests is not None:
                _serve(requests, helpers)
            work(functions[0])
            # A helper that has not begun is not waited for: in a forked process, it never begins.
            for helper in [each for each in helpers if not each.cancel()]:
                helper.result()
        finally:
            cancelled.set()
            wait([each for each in helpers if not each.cancel()])
        return results

    def close(self) -> None:
        """End the helpers. Further work is done by the calling thread alone."""
        executor, self._executor, self.count = self._executor, None, 1
        if executor is not None:
            executor.shutdown(cancel_futures=True)


def _computes_as_helpers() -> bool:
    """Return whether the calling thread has none of torch's modes, which other threads would lack."""
    import torch

    return torch.get_num_threads() == 1 and not (
        torch._C._len_torch_function_stack()
        or torch._C._len_torch_dispatch_stack()
        or torch.is_autocast_enabled("cpu")
        or torch.is_inference_mode_enabled()
        or torch._C._autograd._profiler_enabled()
        or torch._C._autograd._top_saved_tensors_default_hooks(True)
    )
