"""The hashes that releases up to 0.9.0 have stored for a class or function of a script.

They miss some edits, as of a ``range``. A run that has only them is compared by them, so an upgrade repeats nothing.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import sys
from collections.abc import Iterator, Mapping
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from fedsim.aggregation.means import Mean, counting_results
from fedsim.aggregation.server_optimizers import PlainStep
from fedsim.core.arguments import CALLS
from fedsim.core.introspection import attributes_of, global_names, is_fedsim, is_user_code, is_users
from fedsim.core.snapshot import read_source
from fedsim.devices.availability import Cyclic
from fedsim.optimizers.schedules import Schedule
from fedsim.runs.provenance.code.digest import PLAIN, Digest, closure_of, has_file, is_of_script, written_members
from fedsim.runs.provenance.code.imported_files import loaded_files

__all__: list[str] = []

_LATER_FIELDS = {"as_given", "has_random_transform"}
"""Attributes that fedsim's data sets have gained since 0.9.0."""


def earlier_hashes(value: Any, present: Digest) -> tuple[str, ...]:
    """Return the hash up to 0.8.0, which covers the texts of the imported files, and that of 0.9.0."""
    latest = first = _EarlierDigest(value, present, has_warmup=True)
    if latest.has_schedule:
        first = _EarlierDigest(value, present, has_warmup=False)
    return first.with_files.hexdigest(), latest.without_files.hexdigest()


class _EarlierDigest:
    def __init__(self, value: Any, present: Digest, has_warmup: bool) -> None:
        self.with_files, self.without_files = hashlib.sha256(), hashlib.sha256()
        self.has_schedule = False
        self._present, self._has_warmup = present, has_warmup
        self._seen: dict[int, tuple[int, Any]] = {}
        self.add(value)

    def add(self, value: Any) -> None:
        if isinstance(value, PLAIN):
            text = f"{value!r};".encode()
            self.with_files.update(text)
            self.without_files.update(text)
        elif isinstance(value, (tuple, frozenset)):
            self._add_all(type(value).__name__, *(value if isinstance(value, tuple) else sorted(value, key=repr)))
        elif id(value) in self._seen:
            self.add(f"object {self._seen[id(value)][0]}")
        else:
            self._seen[id(value)] = len(self._seen), value
            if isinstance(value, ModuleType):
                self._add_module(value)
            else:
                self.has_schedule |= isinstance(value, Schedule)
                self._add_all(
                    *(self._present.array_content(value) or _code_of(value) or _data_of(value, self._has_warmup))
                )

    def _add_module(self, module: ModuleType) -> None:
        files = loaded_files(module.__name__) if is_users(module) else {}
        self.without_files.update(f"{module.__name__!r};".encode())
        for each in (len(files) + 1, module.__name__, *(read_source(files[name]).text for name in sorted(files))):
            self.with_files.update(f"{each!r};".encode())

    def _add_all(self, *values: Any) -> None:
        for each in (len(values), *values):
            self.add(each)


def _code_of(value: Any) -> tuple[Any, ...]:
    if isinstance(value, (type, FunctionType)) and has_file(value):
        return value.__qualname__, sys.modules[value.__module__]
    if isinstance(value, type):
        if is_of_script(value):
            return value.__name__, value.__bases__, *_wrapped_members(value)
        return value.__module__, value.__qualname__
    if isinstance(value, FunctionType):
        if (file := value.__globals__.get("__file__")) and not is_user_code(file):
            return value.__qualname__, *(each for each in closure_of(value) if isinstance(each, FunctionType))
        names = sorted(global_names(value.__code__) & value.__globals__.keys())
        used = [(name, value.__globals__[name]) for name in names]
        return value.__code__, value.__defaults__, value.__kwdefaults__, *closure_of(value), *used
    if isinstance(value, CodeType):
        return value.co_code, value.co_consts, value.co_names, value.co_varnames, value.co_exceptiontable
    if isinstance(value, (staticmethod, classmethod, MethodType)):
        return value.__func__, getattr(value, "__self__", None)
    if isinstance(value, property):
        return value.fget, value.fset
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    return ()


def _wrapped_members(cls: type) -> Iterator[tuple[str, Any]]:
    """These releases have wrapped the ``__call__`` of each aggregator and server optimizer."""
    for name, member in written_members(cls):
        is_call = name == "__call__" and issubclass(cls, (Mean, PlainStep)) and isinstance(member, FunctionType)
        if is_call and not hasattr(member, "counts_results"):
            yield name, counting_results(member)
        else:
            yield name, member


def _data_of(value: Any, has_warmup: bool) -> tuple[Any, ...]:
    if isinstance(value, Mapping):
        return tuple(value.items())
    if isinstance(value, (list, set)):
        return (frozenset(value) if isinstance(value, set) else tuple(value),)
    if str(type(value).__module__).partition(".")[0] in ("logging", "typing", "builtins"):
        return type(value).__name__, getattr(value, "__name__", None)
    attributes = attributes_of(value)
    if isinstance(value, Cyclic) and CALLS in attributes:  # its constructor has gained two arguments
        attributes[CALLS] = attributes[CALLS].replace(', "slot": null, "groups": null', "")
    if is_fedsim(str(type(value).__module__)):
        attributes = {name: each for name, each in attributes.items() if name not in _LATER_FIELDS}
        if isinstance(value, Schedule) and "warmup" in attributes:
            if has_warmup or attributes["warmup"]:
                attributes["_fedsim_warmup"] = attributes["warmup"]
            else:
                del attributes["warmup"]
    with contextlib.suppress(Exception):
        return type(value), dict(sorted(attributes.items())) or value.__reduce_ex__(2)[1:3]
    return (type(value),)
