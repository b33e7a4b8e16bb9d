"""Converts the values of settings from Python or YAML to Hydra's grammar."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from fedsim.core.checks import parse_scalar
from fedsim.core.errors import ConfigError
from fedsim.core.shell import quoted


def plain(value: Any) -> Any:
    """Return a value with the types of YAML only. Texts such as ``1e-3``, as PyYAML reads them, become numbers."""
    if isinstance(value, Mapping):
        return {key: plain(each) for key, each in value.items()}
    if isinstance(value, (list, tuple, range, np.ndarray)):
        return [plain(each) for each in value]
    if isinstance(value, np.generic):
        return value.item()
    if isinstance(value, str):
        return parse_scalar(value) if re.fullmatch(r"[+-]?[\d.]+[eE][+-]?\d+", value) else value
    if value is None or isinstance(value, (int, float)):
        return value
    if isinstance(value, Path) or type(value).__module__ == "datetime":
        return str(value)
    raise ConfigError(
        f"{value!r}: settings are names, numbers and lists, as on the command line, not objects; give the class of a "
        "part, and its arguments as settings"
    )


def value_text(value: Any) -> str:
    """Return a plain value in Hydra's grammar."""
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{key}:{value_text(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list):
        return f"[{','.join(map(value_text, value))}]"
    if isinstance(value, str):
        is_word = re.fullmatch(r"[a-z]\w*", value, re.ASCII) and value.lower() not in (
            "null",
            "true",
            "false",
            "inf",
            "nan",
        )
        return value if is_word else quoted(value)
    return "null" if value is None else str(value).lower()
