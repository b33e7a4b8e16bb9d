"""Compute models: how long the local training of a task takes.

The duration of a task is ``(startup + seconds_per_step[client] * steps) * jitter_factor``. A step is one mini-batch
gradient step. The seconds per step of each client are drawn once per run. The jitter factor is drawn for each task,
with mean 1. With ``step_jitter_ratio``, the two terms have a factor each.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from typing import Any

import numpy as np
from numpy.typing import NDArray
from typing_extensions import override

from fedsim.core.checks import (
    check_choice,
    check_int,
    check_number,
    check_optional_number,
    check_seconds,
    without_omegaconf,
)
from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import Nanoseconds, nanoseconds
from fedsim.core.randomness import MAXIMUM_SIGMA, Draw, Ids, Randomness
from fedsim.core.settings.arguments import Recorded
from fedsim.core.user_code.introspection import Overridable
from fedsim.devices.availability.base import ClassCounts

MAXIMUM_JITTER = {"lognormal": 100.0, "exponential": 1.0, "normal": 0.3}
"""Maximum of ``jitter`` for each ``jitter_law``."""


class Compute(Overridable, Recorded, ABC):
    """Base class of all compute models; a subclass defines :meth:`draw_seconds_per_step`.

    An update that arrives before a round's deadline counts as on time, even if it then waits for the server. A step of
    the server takes priority over the waiting updates. New tasks and their deadlines start when this step ends, except
    in FedFix, which aggregates at fixed intervals. In a timeline plot, the wait for the step appears as download time.

    Args:
        jitter: standard deviation of the jitter factor; 0 for no jitter.
        jitter_law: distribution of the jitter factor: ``lognormal``; ``exponential``, which is
            ``1 - jitter + jitter * Exp(1)`` and needs ``jitter <= 1``; or ``normal``, which needs ``jitter <= 0.3``.
            Normal factors are drawn again until they are positive, which raises their mean by less than 0.05 %.
        startup: seconds that each task takes besides its steps, for example to load the model and the data.
        step_jitter_ratio: gives the steps a factor of their own, with the standard deviation ``jitter`` times this
            ratio; with 0, only ``startup`` varies. None for one factor for the whole task.
        server_update: seconds that the server itself needs for each update that arrives.
        server_step: seconds that the server itself needs for each of its steps.
        server_gflops: speed of the server in 10^9 FLOP/s for its work on ``problem.server_examples``; None takes no
            time for this work.
        slow_classes: numbers of classes, such as ``[0,1]``. The clients with the largest share of these classes get the
            slowest of the drawn devices. None leaves each client the device that it has drawn.
    """

    seconds_per_step: NDArray[np.float64]
    """Mean seconds of one local step, ``[clients]``; set by :meth:`prepare`."""

    step_jitter_ratio: float | None = None
    server_update = 0.0
    server_step = 0.0
    server_gflops: float | None = None

    _startup: float | NDArray[np.float64] = 0.0
    """The fixed seconds of a task, one number or ``[clients]``. A subclass may use the name ``startup`` for a time that
    it adds itself."""

    slow_classes: list[int] | None = None
    _speeds_drawn_by: Ids | None = None
    """The client that has drawn the device of each client, ``[clients]``; None if each has its own."""

    def __init__(
        self,
        jitter: float = 0.0,
        jitter_law: str = "lognormal",
        *,
        startup: float = 0.0,
        step_jitter_ratio: float | None = None,
        server_update: float = 0.0,
        server_step: float = 0.0,
        server_gflops: float | None = None,
        slow_classes: list[int] | None = None,
    ) -> None:
        self.jitter_law = check_choice("jitter_law", jitter_law, MAXIMUM_JITTER)
        largest = MAXIMUM_JITTER[self.jitter_law]
        self.jitter = check_number("jitter", jitter, minimum=0, maximum=largest)
        most = largest / self.jitter if self.jitter else math.inf
        self.step_jitter_ratio = check_optional_number("step_jitter_ratio", step_jitter_ratio, minimum=0, maximum=most)
        self.startup = self._startup = check_seconds("startup", startup, minimum=0)
        self.server_update = check_seconds("server_update", server_update, minimum=0)
        self.server_step = check_seconds("server_step", server_step, minimum=0)
        self.server_gflops = check_optional_number("server_gflops", server_gflops, minimum=1e-6)
        self.slow_classes = _checked_classes(slow_classes)

    @abstractmethod
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        """Return each client's mean seconds per local step, ``[clients]``.

        Args:
            clients: number of clients.
            draw: random numbers for each client. They do not depend on the number of clients.
        """

    def use_class_counts(self, class_counts: ClassCounts) -> None:
        """Store the clients' class counts, for models that depend on the data. Called before :meth:`prepare`.

        Args:
            class_counts: a function that returns how many examples of each class each client has,
                ``[clients, classes]``, or None if there are no classes.
        """

    def prepare(self, clients: int, randomness: Randomness) -> None:
        """Draw the seconds per step of all clients."""
        self._randomness = randomness
        ids = np.arange(clients) if self._speeds_drawn_by is None else self._speeds_drawn_by
        drawn = self.draw_seconds_per_step(clients, randomness("compute.speed", ids))
        self.seconds_per_step = np.asarray(drawn, dtype=np.float64)
        if self.seconds_per_step.shape != (clients,) or not (self.seconds_per_step >= 0).all():
            name = type(self).__name__
            raise ConfigError(f"compute: {name}.draw_seconds_per_step() must give {clients} numbers >= 0")

    @override
    def unused_settings(self) -> dict[str, str]:
        # Not the ratio, so that compute.jitter=0 gives the mean times of a calibration.
        return {} if self.jitter else {"compute.jitter_law": "with compute.jitter=0"}

    def durations(self, clients: Ids, steps: int | NDArray[np.int64], nth: NDArray[np.int64]) -> Nanoseconds:
        """Return the duration of local training for a task of each client, in ns, ``[k]``.

        Args:
            clients: ids of the clients, ``[k]``.
            steps: number of local steps, one number or ``[k]``; with :attr:`counts_flops`, :meth:`mean_steps`.
                A step of a narrower model counts as its share of the FLOPs.
            nth: number of tasks that each client had before, ``[k]``.
        """
        return self._with_jitter(self._startup_of(clients), self.seconds_per_step[clients] * steps, clients, nth)

    def expected(self, clients: Ids, steps: int | NDArray[np.int64]) -> Nanoseconds:
        """Return the mean duration of ``steps`` local steps, without jitter, in ns, ``[k]``."""
        return nanoseconds(self._startup_of(clients) + self.seconds_per_step[clients] * steps)

    @property
    def counts_flops(self) -> bool:
        """Whether the duration of a step follows from the FLOPs of the model and the batch."""
        return False

    def slowness(self) -> NDArray[np.float64]:
        """Return numbers ``[clients]`` that order the processors from fast to slow for any model and batch."""
        return self.seconds_per_step

    def mean_steps(self, client: int, steps: int, examples: float) -> Any:
        """Return how many of a client's mean steps take as long as ``steps`` steps over ``examples`` examples."""
        return steps

    def loss_durations(self, clients: Ids, batches: NDArray[np.int64], examples: NDArray[np.int64]) -> Nanoseconds:
        """Return how long each client needs to compute its loss, in ns, ``[k]``.

        This is the fixed time of a task, and a third of the time of a step for each batch.

        Args:
            clients: ids of the clients, ``[k]``.
            batches: number of batches of each client, ``[k]``.
            examples: number of examples in all of these batches, ``[k]``.
        """
        return (self.expected(clients, batches) + 2 * nanoseconds(self._startup_of(clients))) // 3

    def watts(self) -> tuple[NDArray[np.float64], NDArray[np.float64]] | None:
        """Return each client's power while it trains and while it is idle (W), ``[clients]`` each; after ``prepare``.

        Unknown values are NaN. The result is None if the model has no powers.
        """
        return None

    def device_names(self) -> NDArray[Any] | None:
        """Return the name of each client's device or class of device, ``[clients]``; None if devices have no names."""
        return None

    def caveat(self) -> str:
        """Return a warning about the model's times, which runs and reports show; empty for none."""
        return ""

    def _startup_of(self, clients: Ids) -> float | NDArray[np.float64]:
        return self._startup[clients] if isinstance(self._startup, np.ndarray) else self._startup

    def _with_jitter(
        self, startup: Any, of_steps: Any, clients: Ids, nth: NDArray[np.int64], slowdown: Any = 1.0
    ) -> Nanoseconds:
        """Return the durations of tasks, given their mean seconds of startup and of steps, and a factor for both."""
        factors = self._jitter_factors(self.jitter, "compute.jitter", clients, nth)
        seconds: NDArray[np.float64] = (startup + of_steps) * slowdown * factors
        if (ratio := self.step_jitter_ratio) is not None:
            step_factors = self._jitter_factors(self.jitter * ratio, "compute.step_jitter", clients, nth)
            seconds = (startup * factors + of_steps * step_factors) * slowdown
        return nanoseconds(seconds)

    def _jitter_factors(self, jitter: float, key: str, clients: Ids, nth: NDArray[np.int64]) -> Any:
        """Return a factor with the mean 1 and the standard deviation ``jitter`` for a task of each client."""
        if not jitter:
            return 1.0
        draw = self._randomness(key, clients, nth)
        if self.jitter_law == "exponential":
            return 1.0 - jitter + jitter * draw.exponential()
        if self.jitter_law == "normal":
            return draw.positive_normal(jitter)
        # The logarithm of the factor is normal. This variance gives the factor the standard deviation `jitter`.
        variance = math.log1p(jitter**2)
        return np.exp(math.sqrt(variance) * draw.normal() - variance / 2)


def _checked_classes(classes: Any) -> list[int] | None:
    if classes is None:
        return None
    if not isinstance(listed := without_omegaconf(classes), list | tuple | range) or not listed:
        raise ConfigError(f"slow_classes={classes}: must be a list of the numbers of classes, such as [0,1]")
    return [check_int("slow_classes", each) for each in listed]


class ConstantCompute(Compute):
    """Every client takes ``mean`` seconds per step.

    Args:
        mean: seconds per local step.
    """

    def __init__(self, mean: float = 0.1, jitter: float = 0.0, jitter_law: str = "lognormal", **more: Any) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.mean = check_seconds("mean", mean, above=0)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return np.full(clients, self.mean)


class UniformCompute(Compute):
    """Seconds per step are uniform between ``low`` and ``high``.

    Args:
        low: minimum of the seconds per local step.
        high: maximum of the seconds per local step.
    """

    def __init__(
        self, low: float = 0.05, high: float = 0.5, jitter: float = 0.0, jitter_law: str = "lognormal", **more: Any
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.low = check_seconds("low", low, minimum=0)
        self.high = check_seconds("high", high, minimum=self.low, above=0)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return self.low + (self.high - self.low) * draw.uniform()


class LognormalCompute(Compute):
    """Seconds per step are lognormal over clients: ``mean * exp(sigma * N(0, 1) - sigma^2 / 2)``.

    Args:
        mean: mean seconds per local step (the median is mean * exp(-sigma^2 / 2)).
        sigma: standard deviation of the logarithm; with 0, all clients are equally fast.
    """

    def __init__(
        self, mean: float = 0.1, sigma: float = 1.0, jitter: float = 0.0, jitter_law: str = "lognormal", **more: Any
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.mean = check_seconds("mean", mean, above=0)
        self.sigma = check_number("sigma", sigma, minimum=0, maximum=MAXIMUM_SIGMA)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return self.mean * np.exp(self.sigma * draw.normal() - self.sigma**2 / 2)


class ExponentialCompute(Compute):
    """Seconds per step are exponentially distributed over clients, as in FedCompass (arXiv:2309.14675).

    Args:
        mean: mean seconds per local step.
    """

    def __init__(self, mean: float = 0.1, jitter: float = 0.0, jitter_law: str = "lognormal", **more: Any) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.mean = check_seconds("mean", mean, above=0)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return self.mean * draw.exponential()


class NormalCompute(Compute):
    """Seconds per step are normally distributed over clients, and drawn again until they are positive.

    The mean is ``mean`` and the standard deviation ``spread * mean``. The defaults are those of the released code of
    FedCompass (arXiv:2309.14675). That code draws the numbers of all clients again until all are positive. Here only
    negative numbers and zeros are drawn again, so that no client depends on the others. This raises the mean by the
    factor ``1 + spread * pdf(1 / spread) / cdf(1 / spread)``, with the density and the distribution function of the
    standard normal distribution: 1.0005 for a spread of 0.3, and 1.29 for a spread of 1.

    Args:
        mean: mean seconds per local step.
        spread: standard deviation over clients as a share of the mean, at most 1; with 0, all clients are equally fast.
    """

    def __init__(
        self, mean: float = 0.1, spread: float = 0.3, jitter: float = 0.05, jitter_law: str = "normal", **more: Any
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.mean = check_seconds("mean", mean, above=0)
        self.spread = check_number("spread", spread, minimum=0, maximum=1)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return self.mean * draw.positive_normal(self.spread)


class LinearCompute(Compute):
    """Seconds per step fall linearly, from ``slowest`` for the first client to ``slowest * (1 - spread / 100)``.

    This is scenario F-X of FedFix (arXiv:2206.10189), where X is the ``spread``. The seconds per step are not random.
    They depend on the number of clients.

    Args:
        slowest: seconds per local step of client 0, the slowest client.
        spread: how much less time the last client needs, in percent as in the scenarios' names, below 100; with 0, all
            clients are equally fast.
    """

    def __init__(
        self,
        slowest: float = 0.1,
        spread: float = 80.0,
        jitter: float = 0.0,
        jitter_law: str = "lognormal",
        **more: Any,
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.slowest = check_seconds("slowest", slowest, above=0)
        self.spread = check_number("spread", spread, minimum=0, below=100)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        position = np.arange(clients) / max(1, clients - 1)
        return self.slowest * (1.0 - self.spread / 100 * position)


class BurstyCompute(Compute):
    """Every client takes ``mean`` seconds per step, but all clients are slow from time to time, for several tasks.

    This is the Gilbert-Elliott model: a client is slow or not for a whole task, by a Markov chain with one transition
    per task. The seed determines which tasks of a client are slow, by their number and not by the time at which they
    start. So all strategies have the same slow tasks. The chains start in their stationary distribution.

    Args:
        mean: seconds per local step of a task that is not slow.
        startup: seconds that a task takes besides its steps, if it is not slow.
        slow_share: share of slow tasks in the long run, below 1.
        burst: mean number of consecutive slow tasks, at least ``1 / (1 - slow_share)``, the value of independent tasks.
        factor: how many times as long a slow task takes.
    """

    def __init__(
        self,
        mean: float = 0.1,
        startup: float = 0.0,
        slow_share: float = 0.05,
        burst: float = 2.0,
        factor: float = 10.0,
        jitter: float = 0.0,
        jitter_law: str = "lognormal",
        **more: Any,
    ) -> None:
        super().__init__(jitter, jitter_law, **more)
        self.mean = check_seconds("mean", mean, above=0)
        self.startup = check_seconds("startup", startup, minimum=0)
        self.slow_share = check_number("slow_share", slow_share, minimum=0, below=1)
        self.burst = check_number("burst", burst, minimum=1 / (1 - self.slow_share))
        self.factor = check_number("factor", factor, minimum=1, maximum=1e6)

    @override
    def draw_seconds_per_step(self, clients: int, draw: Draw) -> NDArray[np.float64]:
        return np.full(clients, self.mean)

    @override
    def unused_settings(self) -> dict[str, str]:
        constant = (
            {} if self.slow_share else dict.fromkeys(("compute.burst", "compute.factor"), "with compute.slow_share=0")
        )
        return super().unused_settings() | constant

    def is_slow(self, clients: Ids, nth: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return whether the task of each client is slow, ``[k]``; for the arguments see :meth:`durations`."""
        # A uniform number u for each task gives the transition: the task is slow if u < p, not slow if u >= 1 - q, and
        # like the task before in between. So the last task with a u outside [p, 1 - q) decides, and no state is stored.
        q = 1 / self.burst
        p = q * self.slow_share / (1 - self.slow_share)
        slow = np.zeros(len(clients), dtype=np.bool_)
        undecided, task = np.arange(len(clients)), np.array(nth)
        while len(undecided):
            u = self._randomness("compute.burst", clients[undecided], task[undecided]).uniform()
            first = task[undecided] == 0
            slow[undecided] = u < np.where(first, self.slow_share, p)
            undecided = undecided[~(first | slow[undecided] | (u >= 1 - q))]
            task[undecided] -= 1
        return slow

    @override
    def durations(self, clients: Ids, steps: int | NDArray[np.int64], nth: NDArray[np.int64]) -> Nanoseconds:
        slowdown = np.where(self.is_slow(clients, nth), self.factor, 1.0)
        return self._with_jitter(self.startup, self.seconds_per_step[clients] * steps, clients, nth, slowdown)

    @override
    def expected(self, clients: Ids, steps: int | NDArray[np.int64]) -> Nanoseconds:
        slowdown = 1 + self.slow_share * (self.factor - 1)
        return nanoseconds((self.startup + self.seconds_per_step[clients] * steps) * slowdown)
