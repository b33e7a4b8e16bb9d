"""Builds the model or the data source that a stored configuration names. Code of others needs the user's trust."""

from __future__ import annotations

import hmac
import inspect
import json
import os
import sys
from collections.abc import Mapping
from importlib import import_module
from typing import Any

from fedsim.core.errors import ConfigError, error_text
from fedsim.runs.trust import sign


def section_of(config: Any, group: str) -> Mapping[str, Any]:
    """Return the settings of a part, such as ``model``; empty if the run has none."""
    found = config.get(group) if isinstance(config, Mapping) else None
    return found if isinstance(found, Mapping) else {}


def model_signature(section: Mapping[str, Any]) -> str:
    """Return the signature by which this user, in this folder, recognises the model of an own run."""
    return sign("model " + json.dumps(section, sort_keys=True, default=str))


def is_signed(section: Mapping[str, Any], signature: str) -> bool:
    """Return whether this user has started a run with this model in the current folder."""
    return bool(signature) and hmac.compare_digest(model_signature(section).encode(), signature.encode())


def build_part(section: Mapping[str, Any], key: str, is_called: bool = True) -> Any:
    """Call the class or function of a section with its settings.

    Args:
        section: a mapping with ``_target_``. Keys that are no arguments are ignored.
        key: name of the section in error messages.
        is_called: whether a function without settings is called, too.

    Raises:
        ConfigError: if this fails.
    """
    dotted = str(section.get("_target_"))
    target = import_named(dotted, key)
    if not (is_called or isinstance(target, type) or len(section) > 1):
        return target
    try:
        accepted = inspect.signature(target).parameters
        takes_any = any(each.kind is each.VAR_KEYWORD for each in accepted.values())
        names = [name for name in section if name != "_target_" and (takes_any or name in accepted)]
        return target(**{name: _built(section[name], f"{key}.{name}") for name in names})
    except ConfigError as error:
        raise ConfigError(f"{key}.{error}") from None
    except Exception as error:  # user code may raise anything
        raise ConfigError(f"{key}={dotted}: cannot be built ({error_text(error)})") from error


def _built(value: Any, key: str) -> Any:
    if isinstance(value, Mapping):
        if "_target_" in value:
            return build_part(value, key, is_called=False)
        return {name: _built(each, f"{key}.{name}") for name, each in value.items()}
    return [_built(each, key) for each in value] if isinstance(value, list) else value


def import_named(dotted: str, key: str) -> Any:
    """Import ``module.name`` from an installed package, or else from the current folder.

    Raises:
        ConfigError: if this fails; ``key`` is the setting in the message.
    """
    module, _, name = dotted.rpartition(".")
    if module and not dotted.startswith("fedsim.") and os.getcwd() not in sys.path:
        sys.path.append(os.getcwd())  # at the end, so that no file there takes the place of a library
    try:
        return getattr(import_module(module), name)
    except Exception as error:  # user code may raise anything
        raise ConfigError(f"{key}={dotted}: cannot be imported as module.name ({error_text(error)})") from None
