"""Rejects settings that were assigned to a supervised problem after its constructor has used them."""

from __future__ import annotations

from typing import Any

from fedsim.core.errors import ConfigError
from fedsim.core.user_code.introspection import is_fedsim

_OF_THE_LOSS = ("loss", "class_weights", "label_smoothing")
_OTHERS = (
    "metrics", "targets", "monitor", "server_examples", "output", "channels_last", "evaluate_train", "evaluate_fn",
)  # fmt: skip
_OF_PERSONAL_MODELS = ("private", "buffers")


def constructor_settings(problem: Any) -> dict[str, Any]:
    """Return the present values of the settings that the constructor applies."""
    values = {name: vars(problem).get(name) for name in (*_OF_THE_LOSS, *_OTHERS, *_OF_PERSONAL_MODELS)}
    values |= {name: each.copy() for name, each in values.items() if isinstance(each, (list, dict))}
    return {name: None if each is False else each for name, each in values.items()}


def check_assignments(problem: Any, has_own_loss: bool) -> None:
    """Reject assignments without effect. With ``has_own_loss``, a subclass may read the settings of the loss."""
    if not (used := problem._settings_at_construction):
        return
    if names := {name for name, now in constructor_settings(problem).items() if _differs(now, used[name])}:
        names -= _in_effect(problem, has_own_loss)
    shares = {"test": problem.client_test, "validation": problem.client_validation}
    unheld = {f"client_{part}" for part, share in shares.items() if share and part not in problem.client_parts}
    if rejected := names | unheld:
        name = min(rejected)
        line = f"problem.{name}: was assigned, but only the constructor applies it; make a new problem with {name}=..."
        if not is_fedsim(type(problem).__module__):
            line += ", or rename an attribute of your own"
        raise ConfigError(line)


def _in_effect(problem: Any, has_own_loss: bool) -> set[str]:
    """Return the settings that the preparation of this problem reads again, or has assigned itself."""
    names: set[str] = set()
    if not is_fedsim(type(problem).__module__):  # a subclass may have these names for something else
        names.update(_OTHERS)
    elif problem._takes_items or not (problem.metrics or problem._metrics):
        names.update(("metrics", "targets"))
    if has_own_loss or problem.loss in ("model", "discrete_hazard") or isinstance(problem.class_weights, str):
        names.update(_OF_THE_LOSS)
    is_personal = problem.private != "none" or problem.buffers == "local"
    if is_personal == problem._has_personal_models or (problem.client_test and not problem.validation):
        names.update(_OF_PERSONAL_MODELS)
    return names


def _differs(one: Any, other: Any) -> bool:
    return one is not other and (hasattr(one, "shape") or hasattr(other, "shape") or one != other)
