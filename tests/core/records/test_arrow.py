"""Conversions without pandas give the arrays of pyarrow's own."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow as pa
import pytest

from fedsim.core.records.arrow import from_lists, from_numpy, from_values, to_numpy


@pytest.mark.parametrize(
    ("kind", "some"),
    [
        (pa.int64(), [-(2**63), 0, np.int64(7), 2**63 - 1]),
        (pa.float64(), [-0.0, 0.0, 3, float("inf")]),
        (pa.string(), ["", "Zürich", "a\nb\0", np.str_("late")]),
    ],
)
def test_values(kind: pa.DataType, some: list[Any]) -> None:
    for values in ([], some[:1], some, [some[1]] * 9, [None] * 3, [None, *some] * 5):
        array = from_values(values, kind)
        array.validate(full=True)
        assert array.type == kind
        assert repr(array.to_pylist()) == repr(pa.array(values, kind).to_pylist())


@pytest.mark.parametrize("dtype", ["int64", "uint8", "float32", "float64", "bool", "str"])
def test_numpy_arrays(dtype: str) -> None:
    values = np.arange(20).astype(dtype)[::3]
    array = from_numpy(values)
    assert array.equals(pa.array(values))
    if dtype in ("int64", "float64", "bool"):
        assert to_numpy(pa.chunked_array([array[2:5], array[:0], array])).tolist() == [*values[2:5], *values]


@pytest.mark.parametrize("rows", [[], [[], []], [[0.5, float("nan")], [], [np.float64(2), 3, -0.0]]])
def test_lists(rows):
    array, expected = from_lists(rows), pa.array(rows, pa.list_(pa.float64()))
    array.validate(full=True)
    assert (array.type, repr(array.to_pylist())) == (expected.type, repr(expected.to_pylist()))
