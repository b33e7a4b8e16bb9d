"""Warns of settings that were assigned to a supervised problem after its constructor has used them."""

from __future__ import annotations

from typing import Any

from fedsim.core.errors import ConfigError, warn_once
from fedsim.core.introspection import is_fedsim

__all__: list[str] = []

_OF_THE_LOSS = ("loss", "class_weights", "label_smoothing")
_OTHERS = ("metrics", "monitor", "server_examples", "output", "channels_last", "evaluate_train")


def constructor_settings(problem: Any) -> dict[str, Any]:
    """Return the present values of the settings that only the constructor reads."""
    values = {name: vars(problem).get(name) for name in (*_OF_THE_LOSS, *_OTHERS)}
    values |= {name: each.copy() for name, each in values.items() if isinstance(each, (list, dict))}
    return {name: None if each is False else each for name, each in values.items()}


def warn_of_assignments(problem: Any, has_own_loss: bool) -> None:
    """Warn of assignments without effect. With ``has_own_loss``, a subclass may read the settings of the loss."""
    if not (used := problem._fedsim_constructed):
        return
    names = {name for name, now in constructor_settings(problem).items() if _differs(now, used[name])}
    shares = {"test": problem.client_test, "validation": problem.client_validation}
    unheld = {f"client_{part}" for part, share in shares.items() if share and part not in problem.client_parts}
    if not is_fedsim(type(problem).__module__):  # a subclass may have the other names for something else
        names -= set(_OTHERS)
    # The preparation reads these again, or has assigned them.
    if has_own_loss or problem.loss in ("model", "discrete_hazard") or isinstance(problem.class_weights, str):
        names -= set(_OF_THE_LOSS)
    if problem._fedsim_takes_items or not (problem.metrics or problem._metrics):
        names.discard("metrics")
    for name in sorted(names | unheld):
        line = f"problem.{name}: was assigned, but only the constructor applies it; make a new problem with {name}=..."
        if name in unheld and not problem.client_parts:  # clients would train on their held-out examples
            raise ConfigError(line)
        warn_once(line)


def _differs(one: Any, other: Any) -> bool:
    return one is not other and (hasattr(one, "shape") or hasattr(other, "shape") or one != other)
