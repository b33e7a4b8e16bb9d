"""What the hash of data covers. Stored runs hold such hashes, so its bytes are spelled out."""

from __future__ import annotations

import hashlib
import struct
import threading
import zlib
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import pandas as pd
import pytest
import torch

from fedsim.data.hashing import content_sha256, unordered_sha256

ARRAY = np.array([[1, 2]], np.int16)
OF_ARRAY = b"i2[1, 2]" + struct.pack("=2h", 1, 2)
TWICE, CYCLE = [3], []
CYCLE.append(CYCLE)


@dataclass
class Holder:
    rows: Any
    ignored: Any = field(compare=False)
    setting: float = 0.5
    labels: Any = (7,)

    def _hashed(self) -> dict[str, Any]:
        raise AssertionError("only classes of fedsim may replace their attributes")


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (ARRAY, OF_ARRAY),
        (ARRAY.astype(">i2"), OF_ARRAY),
        (np.array([[1, 9, 2]], np.int16)[:, ::2], OF_ARRAY),
        (torch.from_numpy(ARRAY), OF_ARRAY),
        (pd.DataFrame(ARRAY), OF_ARRAY),
        (torch.tensor([1.0], dtype=torch.bfloat16, requires_grad=True), b"bfloat16i2[1]" + struct.pack("=h", 0x3F80)),
        (np.array(["a", None], object), b"2;'a';None;"),
        ((1.5, np.int64(2), b"x"), b"3;1.5;np.int64(2);b'x';"),
        ({"b": 1, 2: 0}, b"\"'b'\";1;'2';0;"),
        ({3, "a"}, b"'a';3;"),
        ([TWICE, TWICE, [3]], b"3;1;3;@2;1;3;"),
        (CYCLE, b"1;@1;"),
        ([len, Holder, np, threading.Event()], b"4;"),
        (Holder(ARRAY, [0]), b"'labels';1;7;'rows';" + OF_ARRAY),
    ],
    ids=lambda each: type(each).__name__,
)
def test_the_hash_has_type_shape_and_items_but_no_code_or_settings(value: Any, text: bytes) -> None:
    assert content_sha256(value) == hashlib.sha256(b"1;" + text).hexdigest()


def test_the_unordered_hash_keeps_each_example_with_its_label_and_its_part() -> None:
    x, y = torch.arange(2060.0).reshape(1030, 2), torch.arange(1030)

    def of(*parts: Any, labels: Any = y, **options: bool) -> str:
        return unordered_sha256([x[each] for each in parts], [labels[each] for each in parts], **options)

    first, rest = y[:1026], y[1026:]
    assert of(first, rest) == of(first.flip(0), rest.flip(0)) != of(y[:4], y[4:])
    assert (
        of(first, rest, pooled=True) == of(y[:4], y[4:], pooled=True) != of(first, rest, labels=y.flip(0), pooled=True)
    )
    sums = sorted(zlib.crc32(struct.pack("=q2f", n, 2 * n, 2 * n + 1)) for n in range(1030))
    assert of(y) == content_sha256(np.array(sums, np.uint32))
    with pytest.raises(ValueError, match="zip"):
        unordered_sha256([x, x], [y])


@pytest.mark.parametrize("column", [lambda rows: np.array(rows, object), pd.DataFrame, lambda rows: pd.Series(rows[0])])
def test_the_texts_of_each_of_several_arrays_count(column):
    """The rows of such arrays exist only while they are read, and later ones get the ids of earlier ones."""
    rows = [["a", "b"], ["c", "d"]]
    hashes = {content_sha256(*[column(rows) for _ in range(5)], column([[last, "b"], ["c", "d"]])) for last in "xyz"}
    assert len(hashes) == 3
