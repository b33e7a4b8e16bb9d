"""Reads pickles of plain data without executing code from them."""

from __future__ import annotations

import pickle
import re
from typing import Any, BinaryIO

import numpy as np

from fedsim.core.disk.files import open_plain
from fedsim.core.errors import ConfigError, error_text

# A pickle names functions and classes, which are called when it is loaded. Here, only the names in REPLACEMENTS are
# allowed. Instead of functions of NumPy and pandas, the replacements below are called, because with crafted arguments
# the originals could corrupt memory.
#
# Loading has two steps. First, the unpickler calls the replacements. They only store their arguments, unchecked, in
# _DType, _Array and _Frame. Then _resolved() checks these objects and converts them to arrays and dictionaries.


def unpickled(file: BinaryIO, encoding: str = "ASCII") -> Any:
    """Return the content of a pickle that contains only plain values, arrays of numbers and data frames.

    A data frame becomes a dictionary of columns: arrays of numbers, or lists of objects.

    Args:
        file: an open binary file.
        encoding: encoding of strings from Python 2, as for :func:`pickle.load`.

    Raises:
        Exception: of any type, if the file is damaged or contains anything else.
    """
    return _resolved(_PlainUnpickler(file, encoding=encoding).load())


def load_plain(key: str, path: str) -> Any:
    """Return :func:`unpickled` for a file that the user has named.

    Args:
        key: name of the setting for messages, such as ``--capacity``.
        path: the file.

    Raises:
        ConfigError: if the file cannot be read, or contains anything else than plain data.
    """
    try:
        with open_plain(path) as file:
            return unpickled(file)
    except OSError as error:
        raise ConfigError(f"{key}={path}: cannot be read: {error.strerror}") from None
    except Exception as error:  # a damaged pickle can cause any error
        raise ConfigError(f"{key}={path}: refused as a pickle of plain data: {error_text(error)}") from None


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        key = "builtins" if module == "__builtin__" else module, name  # its name in protocols before 3
        if key not in REPLACEMENTS:
            raise pickle.UnpicklingError(f"it uses {module}.{name}, only plain values and arrays are allowed")
        return REPLACEMENTS[key]


def _resolved(value: Any) -> Any:
    """Replace all ``_Array`` objects in ``value`` by NumPy arrays, and all ``_Frame`` objects by dictionaries."""
    if isinstance(value, (_Array, _Frame)):
        return value.value()
    if isinstance(value, dict):
        return {key: _resolved(each) for key, each in value.items()}
    if isinstance(value, list):
        return [each if type(each) is str else _resolved(each) for each in value]  # columns of texts are long
    return tuple(_resolved(each) for each in value) if isinstance(value, tuple) else value


class _DType:
    """Replaces ``numpy.dtype``: a type code and a byte order."""

    def __init__(self, code: Any, *_: Any) -> None:
        self.code, self.order = _text(code), "="

    def __setstate__(self, state: Any) -> None:
        self.order = _text(state[1])

    def value(self) -> np.dtype[Any]:
        """Return the dtype; only numbers are allowed."""
        if re.fullmatch(r"b1|[iu][1248]|f[248]", self.code) is None or self.order not in ("<", ">", "|", "="):
            raise pickle.UnpicklingError(f"it holds an array of {self.code}")
        return np.dtype(f"{self.order}{self.code}")


class _Array:
    """Replaces ``numpy.ndarray``."""

    def __init__(self, *_: Any) -> None:
        self.shape: Any = ()
        self.dtype: Any = None
        self.by_columns: Any = False
        self.memory: Any = b""

    def __setstate__(self, state: Any) -> None:
        _, self.shape, self.dtype, self.by_columns, self.memory = state

    def value(self) -> Any:
        """Return the array; an array of objects becomes a flat list."""
        if self.dtype.code == "O8" and isinstance(self.memory, list):
            return _resolved(self.memory)
        flat = np.frombuffer(_bytes(self.memory), self.dtype.value())
        return flat.reshape(self.shape, order="F" if self.by_columns else "C").copy()


class _Frame:
    """Replaces ``pandas.DataFrame``.

    Pandas stores columns of the same type together in a *block*: an array ``[columns, rows]`` with the positions of
    these columns in the data frame.
    """

    def __setstate__(self, state: Any) -> None:
        self.blocks, (self.names, *_) = state["_mgr"]

    def value(self) -> dict[Any, Any]:
        """Return the columns by name: arrays of numbers, or lists of objects."""
        names, columns = self.names.value(), {}
        for array, positions, _ in self.blocks:
            block = array.value()
            is_list = isinstance(block, list)  # a flat list of objects, one column after another
            rows = len(block) // array.shape[0] if is_list else 0
            for i, position in enumerate(np.arange(len(names))[_resolved(positions)]):
                columns[names[position]] = block[i * rows :][:rows] if is_list else block[i]
        return {name: columns[name] for name in names}


def _text(value: Any) -> str:
    """Convert ``value`` to a text; Python 2 has written texts as bytes."""
    return value.decode("latin-1") if isinstance(value, bytes) else str(value)


def _bytes(value: Any) -> Any:
    """Convert a text to bytes; Python 2 has written bytes as texts."""
    return value.encode("latin-1") if isinstance(value, str) else value


def _frombuffer(content: Any, dtype: _DType, shape: Any, order: Any) -> _Array:
    array = _Array()
    array.shape, array.dtype, array.by_columns, array.memory = shape, dtype, _text(order) == "F", content
    return array


def _scalar(dtype: _DType, content: Any) -> Any:
    return np.frombuffer(_bytes(content), dtype.value())[0].item()


def _encode(text: str, _: Any) -> bytes:
    """Replaces ``_codecs.encode``, which old pickles use for bytes."""
    return text.encode("latin-1")


def _as_tuple(*values: Any) -> Any:
    """Replaces pandas' ``BlockManager`` and the function that makes its blocks: returns the arguments."""
    return values


def _index(_: Any, state: Any) -> Any:
    """Replaces the function that makes pandas' indexes: returns the labels, or None for row numbers."""
    return state.get("data")


def _plain_dict(*_: Any) -> dict[Any, Any]:
    """Replaces ``collections.defaultdict``, and drops its factory."""
    return {}


def _set(items: Any = ()) -> set[Any]:
    """Replaces ``set`` and ``frozenset``, which protocols before 4 call by name."""
    return set(items)


REPLACEMENTS = {
    ("builtins", "set"): _set,
    ("builtins", "frozenset"): _set,
    ("builtins", "bytes"): lambda: b"",  # the memory of an empty array, in protocols before 3
    ("collections", "defaultdict"): _plain_dict,
    ("builtins", "list"): None,  # only the factory of a defaultdict, and never called
    ("pandas.core.frame", "DataFrame"): _Frame,
    ("pandas.core.internals.managers", "BlockManager"): _as_tuple,
    ("pandas._libs.internals", "_unpickle_block"): _as_tuple,
    ("pandas.core.indexes.base", "_new_Index"): _index,
    ("pandas.core.indexes.base", "Index"): None,  # only an argument of _new_Index, and never called
    ("pandas.core.indexes.range", "RangeIndex"): None,  # the same
    ("builtins", "slice"): slice,
    ("numpy", "dtype"): _DType,
    ("numpy", "ndarray"): _Array,
    ("numpy", "matrix"): _Array,
    ("_codecs", "encode"): _encode,
    **{
        (f"numpy.{core}.{module}", name): function
        for core in ("core", "_core")
        for module, name, function in (
            ("multiarray", "_reconstruct", _Array),
            ("multiarray", "scalar", _scalar),
            ("numeric", "_frombuffer", _frombuffer),
        )
    },
}
"""The names that a pickle may contain, by module and name, and the classes and functions that replace them."""
