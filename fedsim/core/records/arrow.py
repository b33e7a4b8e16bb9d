"""Converts between arrow arrays and plain values without importing pandas.

``pa.array``, ``pa.scalar`` and ``to_numpy`` import it, which takes a tenth of the time of a short run.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

if TYPE_CHECKING:
    import pyarrow as pa


def from_values(values: Sequence[Any], kind: pa.DataType) -> pa.Array:
    """Return ``pa.array(values, kind)`` for int64, float64 or string; None is a missing value."""
    import pyarrow as pa

    count, validity, filled = len(values), None, values
    is_text, is_float = pa.types.is_string(kind), pa.types.is_floating(kind)
    if count > 1 and not is_float and values[0] == values[-1] and values.count(values[0]) == count:  # -0.0 == 0.0
        return pa.repeat(from_values(values[:1], kind)[0], count)
    if None in values:
        validity = pa.py_buffer(np.packbits([each is not None for each in values], bitorder="little"))
        filled = [("" if is_text else 0) if each is None else each for each in values]
    try:
        if is_text:
            distinct = {each: str.encode(each) for each in set(filled)}
            texts = list(map(distinct.__getitem__, filled))
            ends = np.fromiter(map(len, [b"", *texts]), np.int32).cumsum(dtype=np.int32)
            content = [ends.tobytes(), b"".join(texts)]
        else:
            content = [struct.pack(f"{count}{'d' if is_float else 'q'}", *filled)]
    except (struct.error, TypeError):  # arrow converts further types, or names the wrong value
        return pa.array(values, type=kind)
    return pa.Array.from_buffers(kind, count, [validity, *map(pa.py_buffer, content)])


def from_numpy(values: NDArray[Any]) -> pa.Array:
    """Return ``pa.array(values)``."""
    import pyarrow as pa

    if values.ndim != 1 or values.dtype.kind not in "iuf" or not values.dtype.isnative:
        return pa.array(values)
    return pa.Array.from_buffers(pa.from_numpy_dtype(values.dtype), len(values), [None, pa.py_buffer(values.tobytes())])


def from_lists(rows: Sequence[Sequence[float]]) -> pa.Array:
    """Return ``pa.array(rows, pa.list_(pa.float64()))``."""
    import pyarrow as pa

    ends = np.cumsum([0, *map(len, rows)], dtype=np.int32)
    return pa.ListArray.from_arrays(from_numpy(ends), from_values(list(chain(*rows)), pa.float64()))


def to_numpy(column: pa.ChunkedArray) -> NDArray[Any]:
    """Return a column of int64, float64 or bool without missing values as a new array."""
    import pyarrow as pa

    if pa.types.is_boolean(column.type):
        return to_numpy(column.cast(pa.int64())).astype(bool)
    dtype = np.float64 if pa.types.is_floating(column.type) else np.int64
    parts = [np.frombuffer(each.buffers()[1], dtype, len(each), 8 * each.offset) for each in column.chunks if len(each)]
    return np.concatenate([np.empty(0, dtype), *parts])
