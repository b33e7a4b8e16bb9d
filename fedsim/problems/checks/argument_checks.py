"""Checks the arguments of a supervised problem, and fills in their defaults."""

from __future__ import annotations

from typing import Any

from torch import nn

from fedsim.core.checks import check_choice
from fedsim.core.errors import ConfigError
from fedsim.data.dataset import Dataset
from fedsim.data.files import TableFile
from fedsim.problems.models import Architectures, Mlp, Model
from fedsim.problems.torch_modules.module_checks import check_compiler


def default_targets(data: Any, allowed: tuple[str, ...]) -> str:
    """Return the kind of targets that the data state, or else the first of those that a problem allows."""
    if isinstance(data, TableFile) and data.default_targets in allowed:
        return data.default_targets
    if isinstance(data, Dataset) and data.targets in allowed:
        return data.targets
    return allowed[0]


def as_model(model: Any) -> Any:
    """Return the argument ``model`` as one object."""
    if model is None:
        return Mlp()
    if isinstance(model, (list, tuple)):
        return Architectures(model)
    return model


def check_model(model: Any) -> None:
    """Reject an object from which no module can be made."""
    if not (isinstance(model, (nn.Module, Model)) or callable(model)):
        raise ConfigError(f"model={model!r}: must be a torch module, a function that makes one, or have build()")


def check_compile(channels_last: bool) -> None:
    """Reject ``compile=true`` together with ``channels_last``, or without a compiler."""
    if channels_last:
        raise ConfigError("channels_last=true: does not work with compile=true; leave one of them out")
    check_compiler()


def check_private(private: str) -> str:
    """Return the checked setting ``private``."""
    if not isinstance(private, str) or not private:
        raise ConfigError(f"private={private}: must be none, head, norms, or a pattern for names of parameters")
    return private


def check_monitor(monitor: str, client_parts: tuple[str, ...]) -> str:
    """Return the checked setting ``monitor``, given the parts that clients hold out."""
    checked = check_choice("monitor", monitor, ("shared", "personal"))
    if monitor == "personal" and "validation" not in client_parts:
        raise ConfigError("monitor=personal: test data must not decide, set problem.client_validation=0.1")
    return checked
