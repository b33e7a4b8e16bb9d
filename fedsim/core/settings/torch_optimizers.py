"""The names under which configurations refer to the optimizers of ``torch.optim``, and their switches."""

from __future__ import annotations

import inspect
import re
from functools import cache, partial
from typing import Any

from fedsim.core.errors import ConfigError

TORCH_OPTIMIZER = ("fedsim.optimizers.TorchOptimizer", "fedsim.optimizers.from_torch.TorchOptimizer")
"""The ``_target_`` of a section whose setting ``make`` names code, and whose other keys are arguments of that code."""


@cache
def torch_optimizers() -> dict[str, type]:
    """Return the optimizer classes by names such as ``torch.optim.Adam`` and ``torch.optim.adam.Adam``.

    They only compute, so any file may name them. Other names below ``torch.optim`` lead to arbitrary code.
    """
    from torch import optim

    classes = [each for each in vars(optim).values() if isinstance(each, type) and optim.Optimizer in each.__mro__[1:]]
    own = [each for each in classes if each.__module__.startswith("torch.optim.")]
    return {f"{module}.{each.__name__}": each for each in own for module in ("torch.optim", each.__module__)}


def truth_of(value: object) -> bool | None:
    """Return what a text such as ``no`` or ``On`` means; None for other texts and values."""
    word = value.strip().lower() if isinstance(value, str) else None
    if word in ("yes", "y", "on", "true", "1"):
        return True
    return False if word in ("no", "n", "off", "false", "0", "none") else None


def is_switch(make: Any, name: str, by_default: bool = True) -> bool:
    """Return whether a class or function declares an argument as true or false, by its type or else ``by_default``."""
    if (parameter := inspect.signature(make).parameters.get(name)) is None:
        return False
    if parameter.annotation is parameter.empty:
        return by_default and isinstance(parameter.default, bool)
    types = set(re.findall(r"\w+", inspect.formatannotation(parameter.annotation)))  # it may be a text
    return types - {"typing", "Optional", "None"} == {"bool"}


def reject_bare_optimizer(given: object) -> None:
    """Raise a ConfigError that names the right form, if an optimizer of torch or its class stands for fedsim's."""
    from torch import optim

    if isinstance(given, partial):
        given = given.func
    kind = given if isinstance(given, type) else type(given)
    if issubclass(kind, optim.Optimizer):
        module = "torch.optim" if kind in torch_optimizers().values() else kind.__module__
        name = f"{module}.{kind.__name__}"
        raise ConfigError(
            f"optimizer={kind.__name__}: is an optimizer of torch; give fedsim.optimizers.TorchOptimizer({name}), or "
            f"the settings optimizer=torch optimizer.make={name}"
        )
