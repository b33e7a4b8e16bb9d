"""Rejects settings that were assigned to a supervised problem after its constructor has used them."""

from __future__ import annotations

from typing import Any, Protocol

from fedsim.core.errors import ConfigError
from fedsim.core.user_code.introspection import is_fedsim
from fedsim.problems.examples.held_out import HoldOutSettings
from fedsim.problems.given.options import PreparationOptions
from fedsim.problems.scoring.label_settings import LabelSettings

_OF_THE_LOSS = ("loss", "class_weights", "label_smoothing")
_OTHERS = (
    "metrics", "targets", "monitor", "server_examples", "output", "channels_last", "evaluate_train", "evaluate_fn",
    "unpadded",
)  # fmt: skip
_OF_PERSONAL_MODELS = ("private", "buffers")


class AssignableSettings(HoldOutSettings, LabelSettings, Protocol):
    """The attributes of a problem that decide whether an assignment takes effect."""

    buffers: str


def constructor_settings(settings: AssignableSettings) -> dict[str, Any]:
    """Return the present values of the settings that the constructor applies."""
    values = {}
    for name in (*_OF_THE_LOSS, *_OTHERS, *_OF_PERSONAL_MODELS):
        value = vars(settings).get(name)
        if isinstance(value, (list, dict)):  # it may be changed in place
            value = value.copy()
        elif name == "unpadded":  # the constructor sets no attribute unless this is off
            value = value is not False
        elif value is False:  # the constructor sets no attribute for some settings that are off
            value = None
        values[name] = value
    return values


def check_assignments(
    settings: AssignableSettings, options: PreparationOptions, has_own_loss: bool, sets_metrics: bool
) -> None:
    """Reject assignments without effect.

    Args:
        settings: the problem's present settings.
        options: has those with which it was constructed.
        has_own_loss: whether a subclass overrides a method that may read the settings of the loss.
        sets_metrics: whether the preparation itself assigns ``metrics`` or ``targets``.
    """
    applied = options.settings_at_construction
    if not applied:
        return
    rejected = {name for name, now in constructor_settings(settings).items() if _differs(now, applied[name])}
    if rejected:
        rejected -= _in_effect(settings, options, has_own_loss, sets_metrics)
    for part, share in (("test", settings.client_test), ("validation", settings.client_validation)):
        if share and part not in settings.client_parts:
            rejected.add(f"client_{part}")
    if not rejected:
        return
    name = min(rejected)
    line = f"problem.{name}: was assigned, but only the constructor applies it; make a new problem with {name}=..."
    if _is_users_class(settings):
        line += ", or rename an attribute of your own"
    raise ConfigError(line)


def _in_effect(
    settings: AssignableSettings, options: PreparationOptions, has_own_loss: bool, sets_metrics: bool
) -> set[str]:
    """Return the settings that the preparation of this problem reads again, or has assigned itself."""
    names: set[str] = set()
    if _is_users_class(settings):  # a subclass may have these names for something else
        names.update(_OTHERS)
    elif sets_metrics:
        names.update(("metrics", "targets"))
    if has_own_loss or settings.loss in ("model", "discrete_hazard") or isinstance(settings.class_weights, str):
        names.update(_OF_THE_LOSS)
    is_personal = settings.private != "none" or settings.buffers == "local"
    if is_personal == options.has_personal_models or (settings.client_test and not settings.validation):
        names.update(_OF_PERSONAL_MODELS)
    return names


def _is_users_class(settings: AssignableSettings) -> bool:
    return not is_fedsim(type(settings).__module__)


def _differs(one: Any, other: Any) -> bool:
    return one is not other and (hasattr(one, "shape") or hasattr(other, "shape") or one != other)
