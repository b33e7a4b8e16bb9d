"""Divides the batches of a long evaluation among the workers of a Ray pool."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from torch import Tensor

from fedsim.core.errors import ConfigError
from fedsim.pool.ray_actors import Actors, WorkerHandle
from fedsim.pool.transport import pack, unpack

SHORT_EVALUATION_SECONDS = 0.05
"""Shorter evaluations are made by the driver, while the workers train."""


class SharedEvaluation:
    """The evaluations of one run.

    Args:
        actors: the workers.
        make_room: frees memory before a long evaluation by the driver.
    """

    def __init__(self, actors: Actors, make_room: Callable[[], None] = lambda: None) -> None:
        self._actors, self._make_room = actors, make_room
        self.delay = 0.0
        """The seconds for which evaluations have waited for workers that were still training."""
        self._seconds = 0.0
        """The last measured duration of an evaluation by the driver; minus infinity if workers cannot evaluate."""

    def shares(
        self, model: Tensor, in_driver: Callable[[], Any], wait: Callable[[Sequence[Any]], list[Any]]
    ) -> list[Any]:
        """Return the shares of an evaluation: one of each worker, or all as one by the driver.

        Args:
            model: the model ``[d]``.
            in_driver: makes the whole evaluation in this process.
            wait: waits for one report of a worker, and returns those of the given calls that have ended.

        Raises:
            PoolLostError: if Ray has exited.
        """
        workers = self._actors.started
        if len(workers) > 1 and self._seconds >= SHORT_EVALUATION_SECONDS:
            # A failure of a worker is found by the next tasks; an error of user code occurs again below.
            with suppress(self._actors.ray.exceptions.RayError):
                shares = self._of_workers(model, workers, wait)
                if all(each is not None for each in shares):
                    return shares
                self._seconds = -math.inf
        if not 0 < self._seconds < SHORT_EVALUATION_SECONDS:
            self._make_room()
        started = time.perf_counter()
        share = in_driver()
        if self._seconds >= 0:
            self._seconds = time.perf_counter() - started
        return [share]

    def _of_workers(
        self, model: Tensor, workers: Sequence[WorkerHandle], wait: Callable[[Sequence[Any]], list[Any]]
    ) -> list[Any]:
        ray = self._actors.ray
        self._actors.check_ray()
        stored = ray.put(pack(model))
        calls = [each.actor.evaluate.remote(stored, n, len(workers)) for n, each in enumerate(workers)]
        running = set(calls)
        sent_at = self._actors.last_report = time.monotonic()
        while running:
            running.difference_update(wait(list(running)))
        for worker, call in zip(workers, calls, strict=True):
            try:
                ray.get(call)
            except ray.exceptions.RayTaskError as error:
                with suppress(ConfigError):
                    self._actors.sends_module(worker, error)  # for the next evaluation
        shares, seconds = zip(*map(unpack, ray.get(calls)), strict=True)
        self.delay += max(0.0, time.monotonic() - sent_at - max(seconds))
        return list(shares)
