"""Finds values that a script has assigned in one of the user's modules, which the runs of its sweep import anew.

They are not sent, because a run's identity has the hashes of files: a stored run would count for any value.
"""

from __future__ import annotations

import reprlib
from collections.abc import Iterator, Mapping
from types import FunctionType
from typing import Any

from fedsim.core.introspection import is_users
from fedsim.pool.transport import user_modules
from fedsim.problems.torch_modules.references import parts_of

__all__: list[str] = []

_PLAIN = (type(None), bool, int, float, str)


def module_values() -> dict[str, str]:
    """Return the plain values in the user's loaded modules and in their classes and objects, as texts by path."""
    return {path: text for name, module in user_modules().items() for path, text in _values(name, vars(module), 3)}


def _values(prefix: str, variables: Mapping[Any, Any], depth: int) -> Iterator[tuple[str, str]]:
    for key, value in variables.items():
        if not isinstance(key, str) or key.startswith("_"):  # caches and counters
            continue
        if type(value) in _PLAIN or (type(value) in (list, tuple) and all(type(each) in _PLAIN for each in value)):
            yield f"{prefix}.{key}", reprlib.repr(value)
        elif depth > 1 and type(value) is not FunctionType:
            inner = vars(value) if isinstance(value, type) and is_users(value) else parts_of(value)
            yield from _values(f"{prefix}.{key}", inner, depth - 1)


def lost_value(of_script: Mapping[str, str]) -> str:
    """Return a warning if this process has another value than the :func:`module_values` of a script; else nothing."""
    own = module_values() if of_script else {}
    return next(
        (
            f"{path} is {text} in your program, but {own[path]} in the runs, which import the file anew; make it a "
            "setting of the sweep, or change the file"
            for path, text in of_script.items()
            if own.get(path, text) != text
        ),
        "",
    )
