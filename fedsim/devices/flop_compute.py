"""Compute models whose time follows from the model and the batch.

A task takes ``(startup + steps * overhead + examples * flops / speed[client]) * jitter_factor`` seconds. ``flops`` are
the floating-point operations of a forward and a backward pass of one example. They are counted before the run starts.
``examples`` is the task's work in this unit (:mod:`fedsim.simulation.tasks.task_flops`), and need not be a whole
number. On devices whose memory traffic was measured, that work includes the outputs of the model's operations.
"""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import check_optional_number, check_seconds
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import Nanoseconds, nanoseconds
from fedsim.core.randomness import Draw, Ids
from fedsim.devices.compute import Compute


class Flops(NamedTuple):
    """Floating-point operations for one example."""

    training: float
    """Those of a forward and a backward pass."""
    forward: float


class FlopCompute(Compute):
    """Base class of compute models with speeds in FLOP/s; a subclass defines :meth:`draw_gflops`.

    ``seconds_per_step`` is the time of a step with the client's mean batch.

    Args:
        flops: floating-point operations of a forward and a backward pass of one example; None counts them.
        overhead: seconds that each step takes besides these operations.
    """

    _counted: Flops | None = None
    _mean_batch: NDArray[np.float64] = np.ones(0)

    def __init__(
        self,
        jitter: float = 0.0,
        jitter_law: str = "lognormal",
        *,
        flops: float | None = None,
        overhead: float = 0.0,
        **more: Any,
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.flops = check_optional_number("flops", flops, minimum=1, maximum=1e20)
        self.overhead = check_seconds("overhead", overhead, minimum=0)

    @abstractmethod
    def draw_gflops(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        """Return each client's speed in 10^9 FLOP/s, ``[clients]``; arguments as in ``draw_seconds_per_step``."""

    @property
    @override
    def counts_flops(self) -> bool:
        return True

    @property
    def counted(self) -> Flops:
        """The operations for one example with which the clock runs.

        Raises:
            ConfigError: if they were neither given nor counted.
        """
        if self.flops is not None:
            return Flops(self.flops, self.flops / 3)
        if self._counted is None:
            raise ConfigError("compute.flops=null: must be given, only fedsim.simulate() counts the operations")
        return self._counted

    def _cost_weights(self) -> NDArray[np.float64] | None:
        """Return the time of a FLOP and of an output, in FLOPs at each client's speed, ``[clients, 2]``.

        None stands for 1 and 0, so that outputs need not be counted.
        """
        return None

    def use_flops(self, counted: Flops, mean_batch: NDArray[np.float64]) -> None:
        """Set the operations of the model, and each client's examples per step ``[clients]``; after ``prepare``."""
        self._counted, self._mean_batch = counted, mean_batch
        self.seconds_per_step = self._mean_step_seconds()

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        self._speeds = 1e9 * np.asarray(self.draw_gflops(clients, draw), dtype=np.float64)
        if self._speeds.shape != (clients,) or not (np.isfinite(self._speeds) & (self._speeds > 0)).all():
            raise ConfigError(f"compute: {type(self).__name__}.draw_gflops() must give {clients} numbers > 0")
        if len(self._mean_batch) != clients:
            self._mean_batch = np.ones(clients)
        return np.zeros(clients) if self.flops is None and self._counted is None else self._mean_step_seconds()

    def _mean_step_seconds(self) -> NDArray[np.float64]:
        return self.overhead + self._mean_batch * self.counted.training / self._speeds

    @override
    def slowness(self) -> NDArray[np.float64]:
        return 1 / self._speeds if self.counts_flops else super().slowness()

    @override
    def mean_steps(self, client: int, steps: int, examples: float) -> Any:
        if not (self.counts_flops and examples):  # an evaluation in a Flower app has steps, but no examples
            return steps
        seconds = steps * self.overhead + examples * self.counted.training / self._speeds.item(client)
        return seconds / self.seconds_per_step.item(client)

    @override
    def loss_durations(self, clients: Ids, batches: NDArray[np.int64], examples: NDArray[np.int64]) -> Nanoseconds:
        if not self.counts_flops:
            return super().loss_durations(clients, batches, examples)
        passes = examples * self.counted.forward / self._speeds[clients]
        return nanoseconds(self._startup_of(clients) + batches * self.overhead + passes)
