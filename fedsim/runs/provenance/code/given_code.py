"""Classes and functions that a program gives to a sweep or a study, and that other processes cannot import.

Those of a notebook have no file. Configurations name them ``__main__.NAME``. They travel to the processes of the runs
by value, and only in memory: a folder never contains them, so that reading or continuing it runs no code. Their hashes
are part of each run's identity, as those of the user's files are.
"""

from __future__ import annotations

import contextlib
import dataclasses
import dis
import functools
import hashlib
import io
import pickle
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib import import_module
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from fedsim.core.errors import ConfigError, error_text
from fedsim.core.introspection import attributes_of, global_names, is_fedsim, is_user_code, is_users
from fedsim.core.snapshot import read_source
from fedsim.runs.provenance.code.imported_files import loaded_files
from fedsim.runs.provenance.stored_files import CodeVersion

_BOOKKEEPING = {"__module__", "__doc__", "__firstlineno__", "__slotnames__", "_abc_impl", "__dataclass_fields__"}
"""Attributes of classes that do not change what they compute, or that Python adds when they are used."""

_LATER_FIELDS = {"as_given", "has_random_transform"}
"""Attributes that fedsim's data sets have gained since 0.9.0. With them, an upgrade would repeat a study's runs."""


class Definition(NamedTuple):
    """The version of a given class or function, and the names of the modules that it may use."""

    version: CodeVersion
    modules: Sequence[str]


@dataclasses.dataclass(frozen=True)
class GivenCode:
    """Classes and functions in the form in which they are sent.

    Attributes:
        pickled: they and the classes that they use, by name.
        definitions: each by its name in configurations.
    """

    pickled: bytes
    definitions: Mapping[str, Definition]


_given: GivenCode | None = None
_objects: dict[str, Any] = {}


def has_file(value: Any) -> bool:
    """Return whether another process can import a class or function."""
    module = sys.modules.get(value.__module__)
    return value.__module__ != "__main__" and getattr(module, value.__qualname__, None) is value


@contextlib.contextmanager
def giving(objects: Mapping[str, Any]) -> Iterator[None]:
    """Within the block, configurations can name ``objects`` as ``__main__.NAME``.

    Raises:
        ConfigError: if one of them cannot be sent to other processes.
    """
    global _given, _objects
    before = _given, _objects
    if objects:
        digests = {name: _Digest(value) for name, value in objects.items()}
        # A checkpoint names the classes of its objects, so the classes that the given ones use need their names, too.
        used = {each.__name__: each for digest in digests.values() for each in digest.classes} | dict(objects)
        try:
            pickled = _pickled(used)
        except Exception as error:  # the objects that it uses may raise anything
            raise ConfigError(
                f"{', '.join(objects)}: cannot be sent to other processes ({error_text(error)}); "
                "create such objects in a method, not in a global variable"
            ) from None
        definitions = {f"__main__.{name}": digest.definition() for name, digest in digests.items()}
        _given, _objects = GivenCode(pickled, definitions), used
    try:
        yield
    finally:
        _given, _objects = before


def _pickled(value: Any) -> bytes:
    cloudpickle: Any = import_module("cloudpickle")

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def reducer_override(self, value: Any) -> Any:
            # The fields of a dataclass are compared with this object by identity.
            is_missing = value is dataclasses.MISSING
            return (getattr, (dataclasses, "MISSING")) if is_missing else super().reducer_override(value)

    Pickler(file := io.BytesIO()).dump(value)
    return file.getvalue()


def given_code() -> GivenCode | None:
    """Return what the process of a run must :func:`receive`; None outside :func:`giving`."""
    return _given


def receive(code: GivenCode | None) -> None:
    """In the process of a run, define the classes and functions that the starting process has sent."""
    global _given, _objects
    if code is not None and code != _given:
        _given, _objects = code, pickle.loads(code.pickled)
        vars(sys.modules["__main__"]).update(_objects)


def given_object(dotted: str) -> Any:
    """Return the class or function with a name such as ``__main__.Mine``; None if it is not given."""
    return _objects.get(dotted.removeprefix("__main__.")) if _given and dotted in _given.definitions else None


def given_definitions(names: Iterable[str]) -> dict[str, Definition]:
    """Return the definitions of those of the dotted ``names`` that are given."""
    return {name: _given.definitions[name] for name in names if _given and name in _given.definitions}


def is_given(name: object) -> bool:
    """Return whether a ``_target_``, or a name in a run's ``own_code``, stands for a definition without a file."""
    return isinstance(name, str) and name.startswith("__main__.") and name != "__main__.py"


class _Digest:
    """The hash of a class or function with all that it uses: other definitions and global values.

    It is the same in another process. The hash of a pickle would not be, because that has the names of cells.
    """

    def __init__(self, value: Any) -> None:
        self._without_files = hashlib.sha256()
        self._with_files = hashlib.sha256()  # runs before 0.9.0 have only this hash, and no entries for the files
        self._modules: set[str] = set()
        self.classes: list[type] = []
        """The classes without a file that were found."""
        self._seen: dict[int, tuple[int, Any]] = {}  # keeps the objects alive, so that their ids stay unique
        self._add(value)

    def definition(self) -> Definition:
        """Return the result."""
        version = CodeVersion(self._with_files.hexdigest(), self._without_files.hexdigest())
        return Definition(version, sorted(self._modules))

    def _add(self, value: Any) -> None:
        if isinstance(value, (bool, int, float, complex, str, bytes, type(None), type(...))):
            text = f"{value!r};".encode()
            self._with_files.update(text)
            self._without_files.update(text)
        elif isinstance(value, (tuple, frozenset)):  # whether equal ones are the same object differs between processes
            self._add_all(type(value).__name__, *(value if isinstance(value, tuple) else sorted(value, key=repr)))
        elif id(value) in self._seen:
            self._add(f"object {self._seen[id(value)][0]}")
        else:
            self._seen[id(value)] = len(self._seen), value
            if isinstance(value, ModuleType):
                self._add_module(value)
            else:
                self._add_all(*self._parts(value))

    def _add_module(self, module: ModuleType) -> None:
        texts = _user_files(module)
        if texts:
            self._modules.add(module.__name__)
        self._without_files.update(f"{module.__name__!r};".encode())
        for each in (len(texts) + 1, module.__name__, *texts):
            self._with_files.update(f"{each!r};".encode())

    def _add_all(self, *values: Any) -> None:
        self._add(len(values))
        for each in values:
            self._add(each)

    def _parts(self, value: Any) -> tuple[Any, ...]:
        """Return the values on which the behaviour of an object depends."""
        if isinstance(value, (type, FunctionType)) and has_file(value):
            return value.__qualname__, sys.modules[value.__module__]
        if isinstance(value, type) and (value.__module__ == "__main__" or "<locals>" in value.__qualname__):
            self.classes.append(value)
            return value.__name__, value.__bases__, *sorted(_written_members(value))
        if isinstance(value, FunctionType):
            cells = [each.cell_contents for each in value.__closure__ or () if "empty" not in repr(each)[:30]]
            names = sorted(global_names(value.__code__) & value.__globals__.keys())
            if (file := value.__globals__.get("__file__")) and not is_user_code(file):  # a library's decorator
                return value.__qualname__, *(each for each in cells if isinstance(each, FunctionType))
            used = [(name, value.__globals__[name]) for name in names]
            return value.__code__, value.__defaults__, value.__kwdefaults__, *cells, *used
        if isinstance(value, CodeType):
            self._modules.update(_imported_in(value))
            return value.co_code, value.co_consts, value.co_names, value.co_varnames, value.co_exceptiontable
        if isinstance(value, (staticmethod, classmethod, MethodType)):
            return value.__func__, getattr(value, "__self__", None)
        if isinstance(value, property):
            return value.fget, value.fset
        if isinstance(value, functools.partial):
            return value.func, value.args, value.keywords
        if isinstance(value, Mapping):
            return tuple(value.items())
        if isinstance(value, (list, set)):
            return (frozenset(value) if isinstance(value, set) else tuple(value),)
        return _data_of(value)


def _written_members(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield the attributes of a class by name, without the wrappers that fedsim adds to a schedule."""
    for name in vars(cls).keys() - _BOOKKEEPING:
        members = [vars(cls)[name]]
        if isinstance(members[0], FunctionType):
            members = getattr(members[0], "_fedsim_written", members)
        yield from ((name, each) for each in members)


def _imported_in(code: CodeType) -> Iterator[str]:
    """Yield what the import statements of a function name. A notebook's function has no source to read them from."""
    module = ""
    for each in dis.get_instructions(code):
        if each.opname == "IMPORT_NAME" and each.argval:
            yield (module := each.argval)
        elif each.opname == "IMPORT_FROM" and module:
            yield f"{module}.{each.argval}"


def _data_of(value: Any) -> tuple[Any, ...]:
    """Return the content of an object that is neither code nor a container."""
    import torch  # takes seconds, and help texts need this module

    if isinstance(value, torch.Tensor) and not torch.nn.parameter.is_lazy(value):
        memory = value.detach().cpu().to_dense().reshape(-1).contiguous().view(torch.uint8).numpy()
        return str(value.dtype), tuple(value.shape), hashlib.sha256(memory.data).hexdigest()
    if isinstance(value, (np.ndarray, np.generic)):
        content = value.tolist() if value.dtype.hasobject else hashlib.sha256(value.tobytes()).hexdigest()
        return str(value.dtype), value.shape, content
    if isinstance(value, type):
        return value.__module__, value.__qualname__
    if type(value).__module__.startswith("pandas") and hasattr(value, "to_csv"):  # its attributes have caches
        return (value.to_csv(),)
    if type(value).__module__.partition(".")[0] in ("logging", "typing", "builtins"):
        return type(value).__name__, getattr(value, "__name__", None)
    attributes = dict(sorted(attributes_of(value).items()))  # the order of slots differs between processes
    if is_fedsim(type(value).__module__):
        attributes = {name: each for name, each in attributes.items() if name not in _LATER_FIELDS}
    with contextlib.suppress(Exception):  # objects that are written in C; those without a pickle are rejected later
        return type(value), attributes or value.__reduce_ex__(2)[1:3]
    return (type(value),)


def _user_files(module: ModuleType) -> list[bytes]:
    """Return the content of a user's module and of the files that it imports; nothing for libraries and fedsim."""
    if not is_users(module):
        return []
    return [read_source(each).text for _, each in sorted(loaded_files(module.__name__).items())]
