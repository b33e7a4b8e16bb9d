"""Matrix products by oneDNN, with a bounded number of shapes.

oneDNN generates code for each shape, and keeps over half a megabyte for each of the last 1,024. Only an environment
variable lowers this number, and it would do so for all convolutions of the process, too. Instead, the number of
examples or tokens in a product is rounded to one of a few sizes: rows are filled up with zeros, and the last terms of a
sum are left to torch's default library.
"""

from __future__ import annotations

import torch
from torch import Tensor

SMALLEST_PRODUCT, SHORTEST_SIDE = 2**21, 16
"""A call of oneDNN does not pay for fewer multiplications, or if a matrix has fewer rows or columns."""


def suits(a: Tensor, b: Tensor) -> bool:
    """Return whether oneDNN computes ``a @ b``. This depends only on the shapes, types and strides."""
    if a.ndim != 2 or b.ndim != 2 or a.is_nested or b.is_nested:
        return False
    (rows, inner), (inner_of_b, columns) = a.shape, b.shape
    if rows * inner * columns < SMALLEST_PRODUCT or min(rows, inner, columns) < SHORTEST_SIDE or inner != inner_of_b:
        return False
    return all(each.dtype is torch.float32 and each.is_cpu and each.layout is torch.strided for each in (a, b))


def rounded_rows(rows: int) -> int:
    """Round up to the next number of rows that :func:`product` takes without a copy."""
    return rows + -rows % _step(rows)


def _step(count: int) -> int:
    """Return the distance of the sizes near ``count``. There are at most 16 between a size and its double."""
    return max(SHORTEST_SIDE, (1 << count.bit_length()) // 32)


def product(a: Tensor, b: Tensor, bias: Tensor | None = None) -> Tensor:
    """Return ``a @ b`` for matrices that oneDNN :func:`suits`, with ``bias [columns]`` added to each row."""
    rows, inner = a.shape
    if a.stride(0) == 1:  # `a` is transposed, as in the gradient of a weight, which is a sum over the examples
        end = inner - inner % _step(inner)
        result = _linear(a[:, :end], b[:end], bias)
        if end < inner:
            torch.addmm(result, a[:, end:], b[end:], out=result)
        return result
    missing = rounded_rows(rows) - rows
    if not missing:
        return _linear(a, b, bias)
    return _first_rows(_linear(torch.cat([a, a.new_zeros(missing, inner)]), b, bias), rows)


def _first_rows(x: Tensor, rows: int) -> Tensor:
    """Return ``x[:rows]`` without a copy, and with a storage of its own size, by which nested tensors find theirs."""
    storage = x.untyped_storage()[: rows * x.shape[1] * x.element_size()]
    return x.new_empty(0).set_(storage, 0, (rows, x.shape[1]), x.stride())


def _linear(a: Tensor, b: Tensor, bias: Tensor | None) -> Tensor:
    if not (b.is_contiguous() or b.t().is_contiguous()):  # oneDNN may take its slow reference code for other strides
        b = b.contiguous()
    result: Tensor = torch.ops.mkldnn._linear_pointwise.default(a, b.t(), bias, "none", [], "")
    return result
