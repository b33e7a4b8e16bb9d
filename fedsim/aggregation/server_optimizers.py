"""Server optimizers, which change a step before it is added to the model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import wraps
from typing import Any, ClassVar, TypeVar, cast

import torch
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import check_int, check_number
from fedsim.core.settings.arguments import Recorded
from fedsim.core.settings.descriptions import dotted_name
from fedsim.core.vectors import widened

_Method = TypeVar("_Method", bound=Callable[..., Tensor])

CALLS_BY_CLASS: Counter[str] = Counter()
"""How often this process has called server optimizers. Not by object, because a strategy may call copies of its own."""


class PlainStep(Recorded):
    """The server optimizer that does not change the strategy's step. Base class of the other server optimizers.

    An optimizer may have state, such as a velocity, so each run needs another object. The state is in float32
    or better, also if the model is not.
    """

    works_on_any_device: ClassVar[bool] = True
    """As in :class:`fedsim.Strategy`: a subclass does not inherit this."""

    def __call__(self, step: Tensor) -> Tensor:
        """Return the vector ``[d]`` that is added to the model. Strategies call this once for each new model.

        Args:
            step: the step that the strategy has computed from the updates, ``[d]``. It includes ``server_lr``.
        """
        return step

    def unused_settings(self) -> dict[str, str]:
        """Return the settings that have no effect in this run, as :meth:`fedsim.Strategy.unused_settings` does."""
        return {}


def counts_calls(server: object) -> bool:
    """Return whether ``CALLS_BY_CLASS`` has all calls of an object: not of the plain step or a user's ``__call__``."""
    return isinstance(server, PlainStep) and hasattr(server.__call__, "counts_calls")


def _counting(method: _Method) -> _Method:
    @wraps(method)
    def call(self: PlainStep, /, *args: Any, **kwargs: Any) -> Tensor:
        CALLS_BY_CLASS[dotted_name(self)] += 1
        return method(self, *args, **kwargs)

    vars(call)["counts_calls"] = True
    return cast(_Method, call)


class Momentum(PlainStep):
    """Heavy-ball momentum: ``v <- momentum v + step`` with ``v = 0`` at first, and ``x <- x + v``.

    With FedAvg this is FedAvgM (Hsu, Qi, Brown 2019, arXiv 1909.06335). It is not the FedAvg-M of arXiv 2306.16504,
    whose momentum is part of the local steps.

    Args:
        momentum: share of the velocity that is kept, in [0, 1). After some rounds, steps are 1 / (1 - momentum) times
            as long as without momentum, so choose a smaller strategy.server_lr.
    """

    works_on_any_device = True

    def __init__(self, momentum: float = 0.9) -> None:
        self.momentum = check_number("momentum", momentum, minimum=0, below=1)
        self.velocity: Tensor | float = 0.0

    @override
    @_counting
    def __call__(self, step: Tensor) -> Tensor:
        self.velocity = self.momentum * self.velocity + widened(step)
        return self.velocity.to(step.dtype, copy=True)


class NesterovMomentum(PlainStep):
    """Nesterov's momentum, which can be delayed for asynchronous strategies (Liu et al. 2024, arXiv 2401.09135).

    With ``v = 0`` at first::

        v <- momentum v + step
        x <- x + step + momentum v

    An asynchronous strategy calls this for each update, and momentum would amplify stale updates. With a ``window`` of
    ``N`` steps, ``v`` changes in every ``N``-th step only, by the mean of the last ``N`` steps::

        x <- x + step / N + spread momentum v                       N - 1 times
        v <- momentum v + mean step
        x <- x + step / N + (1 - (N - 1) spread) momentum v

    Args:
        momentum: share of the velocity v that is kept, in [0, 1).
        window: N, number of steps for one change of v, such as the number of concurrently training clients; 1 for no
            delay.
        spread: share of the momentum in each of the other N - 1 steps (c in the paper), from 0 to 1 / N.
    """

    works_on_any_device = True

    def __init__(self, momentum: float = 0.9, window: int = 1, spread: float = 0.0) -> None:
        self.momentum = check_number("momentum", momentum, minimum=0, below=1)
        self.window = check_int("window", window, minimum=1)
        self.spread = check_number("spread", spread, minimum=0, maximum=1 / self.window)
        self.velocity: Tensor | float = 0.0
        self.sum: Tensor | float = 0.0
        """Sum of the steps since the last change of the velocity."""
        self.steps = 0

    @override
    @_counting
    def __call__(self, step: Tensor) -> Tensor:
        dtype, step = step.dtype, widened(step)
        self.sum = self.sum + step
        self.steps += 1
        share = self.spread
        if self.steps % self.window == 0:
            self.velocity, self.sum = self.momentum * self.velocity + self.sum / self.window, 0.0
            share = 1 - (self.window - 1) * self.spread
        return (step / self.window + share * self.momentum * self.velocity).to(dtype)


class Adagrad(PlainStep):
    """Adagrad with the strategy's step in place of a gradient (Reddi et al. 2021, arXiv 2003.00295, algorithm 2).

    For each parameter, with ``m = 0`` and ``v = tau^2`` at first, and without bias correction::

        m <- beta1 m + (1 - beta1) step
        v <- v + step^2
        x <- x + lr m / (sqrt(v) + tau)

    With FedAvg this is FedAdagrad. The defaults of ``beta1`` and ``tau`` are those of the paper, which tunes ``lr``
    together with ``local.lr`` for each data set. The default ``lr`` suits the images that come with fedsim and the
    default ``local.lr``.

    Args:
        lr: eta, the server learning rate. Tune it together with local.lr. It takes the place of strategy.server_lr.
        beta1: share of the old mean step m that is kept, in [0, 1).
        tau: added to the root of v. The smaller it is, the more the learning rates of the parameters differ.
    """

    works_on_any_device = True

    def __init__(self, lr: float = 0.03, beta1: float = 0.0, tau: float = 1e-3) -> None:
        self.lr = check_number("lr", lr, above=0)
        self.beta1 = check_number("beta1", beta1, minimum=0, below=1)
        self.tau = check_number("tau", tau, above=0)
        self.m: Tensor | float = 0.0
        self.v: Tensor | None = None

    @override
    @_counting
    def __call__(self, step: Tensor) -> Tensor:
        dtype, step = step.dtype, widened(step)
        v = torch.full_like(step, self.tau**2) if self.v is None else self.v
        self.m = self.beta1 * self.m + (1 - self.beta1) * step
        self.v = self.second_moment(v, step**2)
        return (self.lr * self.m / (self.v.sqrt() + self.tau)).to(dtype)

    @override
    def unused_settings(self) -> dict[str, str]:
        return {"strategy.server_lr": f"with server.lr={self.lr}"}

    def second_moment(self, v: Tensor, square: Tensor) -> Tensor:
        """Return the next ``v [d]``, given the last ``v`` and the square of the step."""
        return v + square


class Adam(Adagrad):
    """Adam with the strategy's step in place of a gradient (Reddi et al. 2021, arXiv 2003.00295, algorithm 2).

    As :class:`Adagrad`, but with ``v <- beta2 v + (1 - beta2) step^2``. With FedAvg this is FedAdam. The default ``lr``
    suits the images that come with fedsim and the default ``local.lr``; 0.1 is too large for them.

    Args:
        lr: eta, the server learning rate. Tune it together with local.lr. It takes the place of strategy.server_lr.
        beta1: share of the old mean step m that is kept, in [0, 1).
        beta2: share of the old mean square v that is kept, in [0, 1).
        tau: added to the root of v. The smaller it is, the more the learning rates of the parameters differ.
    """

    works_on_any_device = True

    def __init__(self, lr: float = 0.01, beta1: float = 0.9, beta2: float = 0.99, tau: float = 1e-3) -> None:
        super().__init__(lr, beta1, tau)
        self.beta2 = check_number("beta2", beta2, minimum=0, below=1)

    @override
    def second_moment(self, v: Tensor, square: Tensor) -> Tensor:
        return self.beta2 * v + (1 - self.beta2) * square


class Yogi(Adam):
    """Yogi with the strategy's step in place of a gradient (Reddi et al. 2021, arXiv 2003.00295, algorithm 2).

    As :class:`Adam`, but with ``v <- v - (1 - beta2) step^2 sign(v - step^2)``, so that ``v`` changes by at most
    ``step^2``. With FedAvg this is FedYogi.
    """

    works_on_any_device = True

    @override
    def second_moment(self, v: Tensor, square: Tensor) -> Tensor:
        return v - (1 - self.beta2) * square * torch.sign(v - square)
