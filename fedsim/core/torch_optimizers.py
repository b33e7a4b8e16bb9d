"""The names under which configurations refer to the optimizers of ``torch.optim``."""

from __future__ import annotations

from functools import cache, partial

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
