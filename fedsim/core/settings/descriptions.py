"""Describes values in a form that JSON can represent, and that is equal for equal values in every process."""

from __future__ import annotations

import contextlib
import enum
import functools
import hashlib
import inspect
import json
import math
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedsim.core.checks import is_omegaconf

SCALARS = (bool, int, float, str, type(None), np.number, np.bool_, enum.Enum)

DTYPES = (torch.dtype, np.dtype)

CONVERTED = (np.number, np.bool_, np.str_, PurePath, torch.device, *DTYPES)
"""The single values that :func:`ordinary` converts."""

LONGEST = 24
"""Longer texts, lists and arrays are described by a hash. So labels are short."""


def ordinary(value: Any) -> Any:
    """Return a value with Python's numbers, texts and lists in place of NumPy's, and of paths, devices and dtypes.

    This also holds inside lists and dictionaries. Other objects stay as they are.
    """
    if isinstance(value, dict):
        return {ordinary(key) if isinstance(key, CONVERTED) else key: ordinary(each) for key, each in value.items()}
    if isinstance(value, (list, tuple, range)):
        return list(map(ordinary, value))
    if isinstance(value, np.floating):  # the item of a long double is no float
        return float(value)
    if isinstance(value, (np.generic, np.ndarray, Tensor)) and not isinstance(value, np.complexfloating):
        return ordinary(value.tolist())
    if isinstance(value, type) and issubclass(value, np.generic):  # as in dtype=np.float32
        return value.__name__
    return str(value) if isinstance(value, CONVERTED) else value


def scalar(value: Any) -> Any:
    """Return one of the ``SCALARS`` as JSON has it. Numbers that are not finite become texts."""
    if isinstance(value, enum.Enum):
        return value.name
    value = ordinary(value)
    if isinstance(value, float):
        return value if math.isfinite(value) else json.dumps(value)
    return value if isinstance(value, (int, str, type(None))) else str(value)


def is_list(value: Any) -> bool:
    """Return whether a value is a plain sequence. Others, such as data sets, may compute their items."""
    return isinstance(value, (list, tuple)) or (is_omegaconf(value) and not isinstance(value, Mapping))


def is_dict(value: Any) -> bool:
    """Return whether a value is a plain mapping. Others, such as open npz files, may load their items."""
    return isinstance(value, dict) or (is_omegaconf(value) and isinstance(value, Mapping))


def readable_items(mapping: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the items of a mapping, without those that OmegaConf lacks or cannot resolve."""
    found = {}
    for name in list(mapping):
        with contextlib.suppress(Exception):
            found[name] = mapping[name]
    return found


def shortened(description: Any) -> Any:
    """Return a description with hashes in place of long texts and lists."""
    if isinstance(description, (str, list)) and len(description) > LONGEST:
        return short_hash(description)
    return list(map(shortened, description)) if isinstance(description, list) else description


def short_hash(description: Any) -> str:
    """Return a text that stands for a description."""
    return "#" + hashlib.sha256(json.dumps(description, default=str).encode()).hexdigest()[:12]


def dotted_name(value: Any) -> str:
    """Return the name of a function or a class, or of the class of any other object."""
    value = value.func if isinstance(value, functools.partial) else value
    is_named = isinstance(value, type) or (inspect.isroutine(value) and hasattr(value, "__qualname__"))
    named = value if is_named else type(value)
    return f"{getattr(named, '__module__', None)}.{named.__qualname__}"


def array_items(value: Any) -> Any:
    """Return the items of a small array, tensor or table as lists, and a hash of a large one."""
    if isinstance(value, Tensor):
        value = value.detach().cpu().to_dense()
        value = value.float() if value.dtype is torch.bfloat16 else value  # NumPy has no such type
    array = np.asarray(value)
    if array.size <= LONGEST or array.dtype.hasobject:
        return array.tolist()
    content = hashlib.sha256(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data).hexdigest()
    return short_hash([array.dtype.str, array.shape, content])
