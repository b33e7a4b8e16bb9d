"""Checks and defaults of the settings of ``LocalSGD``."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any, TypeGuard

import numpy as np
from numpy.typing import NDArray

from fedsim.core.checks import check_int, check_number, check_optional_int
from fedsim.core.errors import ConfigError
from fedsim.core.settings.torch_optimizers import reject_bare_optimizer
from fedsim.optimizers import Optimizer, Schedule
from fedsim.optimizers.base import SGD_RATE, rate_with_momentum

MAX_STEPS = 10**9
"""Largest number of steps in a task, and of examples in a mini-batch."""

MAX_EPOCHS = 1e6


def check_epochs(epochs: float | list[float]) -> float | list[float]:
    """Return ``epochs`` as one number, or as a list with one for each client."""
    if _is_list(epochs):
        return [check_number("epochs", each, above=0, maximum=MAX_EPOCHS) for each in epochs]
    return check_number("epochs", epochs, above=0, maximum=MAX_EPOCHS)


def check_steps(steps: int | list[int] | None) -> int | list[int] | None:
    """Return ``steps`` as None, as one number, or as a list with one for each client."""
    if _is_list(steps):
        return [check_int("steps", each, maximum=MAX_STEPS) for each in steps]
    return check_optional_int("steps", steps, maximum=MAX_STEPS)


def _is_list(setting: Any) -> TypeGuard[Sequence[Any]]:
    return hasattr(setting, "__len__") and not isinstance(setting, str)


def check_gradient_upload(lr: float | list[float], momentum: float) -> None:
    """Reject settings with which ``(start - x) / (lr * steps)`` is not the mean gradient of a task."""
    if not np.all(lr):
        raise ConfigError("local.lr=0.0: must be > 0, clients upload their mean gradient")
    if momentum:
        raise ConfigError(
            f"local.momentum={momentum}: must be 0, clients upload their mean gradient, and momentum adds "
            "earlier gradients to each step"
        )


def check_optimizer_and_schedule(optimizer: object, schedule: object) -> None:
    """Reject objects of other classes than those of ``fedsim.optimizers``."""
    reject_bare_optimizer(optimizer)
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(f"local.optimizer={optimizer!r}: must be an object of fedsim.optimizers")
    if not isinstance(schedule, Schedule):
        raise ConfigError(f"local.schedule={schedule!r}: must be an object of fedsim.optimizers")


def check_settings_of_sgd(momentum: float, keep_optimizer: bool) -> None:
    """Reject ``keep_optimizer`` if SGD has no velocity to keep."""
    if keep_optimizer and not momentum:
        raise ConfigError("local.keep_optimizer=true: has no effect with SGD, unless you set local.momentum")


def check_settings_of_optimizer(optimizer: Optimizer, momentum: float, keep_optimizer: bool) -> None:
    """Reject settings that do not work with another optimizer than SGD."""
    if momentum:
        raise ConfigError(
            f"local.momentum={momentum}: must be 0 with {type(optimizer).__name__}, which has its own formula; if it "
            "takes a momentum, set optimizer.momentum"
        )
    if keep_optimizer and optimizer.needs_model_parameters:
        raise ConfigError(
            "local.keep_optimizer=true: clients cannot keep the state of a TorchOptimizer; leave it out, or take "
            "another optimizer, such as adamw, or sgd with local.momentum"
        )


def default_rate(optimizer: Optimizer, momentum: float) -> float:
    """Return the learning rate of a rule that was given no ``lr``."""
    if momentum:
        return _lowered_default_rate(momentum)
    return optimizer.default_lr or SGD_RATE


def is_default_rate(lr: float | list[float], optimizer: Optimizer, momentum: float) -> bool:
    """Return whether ``lr`` is an object that :func:`default_rate` returns. An equal number does not count."""
    if lr is SGD_RATE or lr is optimizer.default_lr:
        return True
    return isinstance(momentum, float) and lr is _lowered_default_rate(momentum)


@cache  # is_default_rate recognises the object
def _lowered_default_rate(momentum: float) -> float:
    return rate_with_momentum(SGD_RATE, momentum)


def per_client(setting: float | list[float] | list[int], clients: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the setting of each client, ``[k]``, given one number for all clients or a list with one per client id."""
    values = np.asarray(setting, dtype=np.float64)
    if values.ndim:
        return values[clients]
    return np.full(len(clients), values)
