"""Flat parameter vectors: all tensors of a model in one vector ``[d]``, and sums of vectors in a fixed order."""

from __future__ import annotations

import ctypes
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor

from fedsim.core.errors import SimulationError

CPU = torch.device("cpu")


@dataclass(frozen=True)
class Layout:
    """Names and shapes of a model's tensors, in their order in a flat vector.

    Args:
        names: name of each tensor.
        shapes: shape of each tensor.
        dtype: type of the numbers in the vector.
        declared_bytes: size of one vector in a message, in bytes; default: its size in memory. Problems without
            training have empty vectors, and declare the size of the model whose transfer they simulate.
        device: where :meth:`zeros` puts its vectors. In ``fed.layout``, this is the server's device from the strategy's
            ``start`` on.
    """

    names: tuple[str, ...]
    shapes: tuple[tuple[int, ...], ...]
    dtype: torch.dtype = torch.float32
    declared_bytes: int | None = None
    statistics: int = 0
    """Number of items at the end that are running statistics. Forward passes in training change these items, while
    gradient steps do not."""
    device: torch.device = field(default=CPU, kw_only=True, compare=False, repr=False)
    size: int = field(init=False)
    """Number of items of the vector, called ``d`` in shapes."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", sum(prod(shape) for shape in self.shapes))

    @classmethod
    def of(cls, tensors: Mapping[str, Tensor], statistics: int = 0) -> Layout:
        """Return the layout of named tensors, in their order.

        Raises:
            ValueError: if the tensors have different dtypes, or no floating-point dtype.
        """
        dtypes = {tensor.dtype for tensor in tensors.values()}
        if len(dtypes) != 1 or not next(iter(dtypes)).is_floating_point:
            raise ValueError(f"a flat vector needs one floating-point dtype, got {sorted(map(str, dtypes))}")
        shapes = tuple(tuple(tensor.shape) for tensor in tensors.values())
        return cls(tuple(tensors), shapes, next(iter(dtypes)), statistics=statistics)

    @classmethod
    def flat(cls, size: int, dtype: torch.dtype = torch.float64) -> Layout:
        """Return the layout of a single tensor ``x`` with ``size`` items."""
        return cls(("x",), ((size,),), dtype)

    @property
    def nbytes(self) -> int:
        """Size of one vector in a message, in bytes."""
        if self.declared_bytes is not None:
            return self.declared_bytes
        return self.size * self.dtype.itemsize

    def zeros(self) -> Tensor:
        """Return a new vector ``[size]`` of zeros."""
        return torch.zeros(self.size, dtype=self.dtype, device=self.device)

    def split(self, vector: Tensor) -> dict[str, Tensor]:
        """Return the named tensors as views of ``vector [size]``, so that a change of a tensor changes the vector."""
        parts = torch.split(vector, [prod(shape) for shape in self.shapes])
        return {name: part.view(shape) for name, shape, part in zip(self.names, self.shapes, parts, strict=True)}

    def join(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return a new vector ``[size]`` from tensors by name. Other names than those of the layout are ignored."""
        return torch.cat([tensors[name].detach().reshape(-1).to(self.dtype) for name in self.names])


# ---- memory --------------------------------------------------------------------------------------------

ALIGNED = 64
"""torch puts new tensors at memory addresses that are multiples of this number of bytes. The rows of a stack must be
aligned in the same way, because the alignment can change the last bits of results, and a client must get the same
result alone and in a stack."""


def aligned_stack(rows: int, like: Tensor) -> Tensor:
    """Return an uninitialised tensor ``[rows, d]`` with aligned rows, for vectors like ``like [..., d]``."""
    size, item = like.shape[-1], like.element_size()
    stride = -(-size * item // ALIGNED) * ALIGNED // item
    return torch.empty((rows, stride), dtype=like.dtype, device=like.device)[:, :size]


def is_aligned(stack: Tensor) -> bool:
    """Return whether all rows of ``stack [n, d]`` are contiguous, aligned and share no memory."""
    step = stack.stride(0) * stack.element_size()
    if len(stack) > 1 and (step % ALIGNED or stack.stride(0) < stack.shape[1]):
        return False
    return stack.stride(1) == 1 and stack.data_ptr() % ALIGNED == 0


BLOCK_COLUMNS = 768
"""Width of :func:`column_blocks`. The blocks of 100 models fit into the processor's cache."""

GPU_BLOCK = 2**25
"""Number of items in such a block on a GPU, where each operation must be large."""


def column_blocks(stack: Tensor, rows: int | None = None) -> tuple[Tensor, ...]:
    """Return views of the columns of ``stack [n, d]``, for operations that would otherwise copy the whole stack.

    torch sums the columns that do not fill its registers in another order. So that these are the same columns as in the
    whole stack, the width is a multiple of 256, and the last block includes the rest. With ``rows``, the blocks have
    the columns of those of a stack ``[rows, d]``.
    """
    width = BLOCK_COLUMNS
    if not stack.is_cpu:
        width *= max(1, GPU_BLOCK // (BLOCK_COLUMNS * max(1, rows or len(stack))))
    return stack.tensor_split(list(range(width, stack.shape[1] - width + 1, width)), dim=1)


# ---- arithmetic ----------------------------------------------------------------------------------------


def widened(tensor: Tensor) -> Tensor:
    """Return a float32 copy of a bfloat16 or float16 tensor, and any other tensor itself.

    Sums over clients or rounds need this: in bfloat16, adding less than 1/512 of a sum does not change it, and in
    float16 the square of 0.0001 is 0.
    """
    return tensor.float() if tensor.dtype in (torch.bfloat16, torch.float16) else tensor


LONG_VECTOR, NORM_BLOCK = 10**6, 1024
"""The norms of longer vectors are computed in blocks. The C kernel has the same two numbers."""


def row_norms(x: Tensor) -> Tensor:
    """Return the Euclidean norms ``[..., 1]`` of vectors ``x [..., d]``, accurate to 1e-5 also if they are long.

    On a CPU, torch adds the squares one after the other in float32. At 66 million numbers, its norm is 0.5 % too small.
    """
    size = x.shape[-1]
    if size > LONG_VECTOR and x.is_cpu and x.dtype is not torch.float64:
        whole, rest = x.tensor_split([size - size % NORM_BLOCK], dim=-1)
        blocks = torch.unflatten(whole, -1, (-1, NORM_BLOCK)), rest.unsqueeze(-2)
        parts = torch.cat([torch.linalg.vector_norm(each, dim=-1, dtype=torch.float32) for each in blocks], dim=-1)
        return parts.double().square().sum(dim=-1, keepdim=True).sqrt().to(x.dtype)
    norms: Tensor = x.norm(dim=-1, keepdim=True)
    return norms


def clipping_factors(x: Tensor, bound: float) -> Tensor:
    """Return the factors ``[..., 1]`` that shorten vectors ``x [..., d]`` to a norm of at most ``bound``."""
    norms = row_norms(x)
    factors: Tensor = bound / norms.clamp_min(torch.finfo(norms.dtype).tiny)
    return factors.clamp_max(1.0)


class SummandError(SimulationError, AttributeError, ValueError):
    """A strategy needs more of its updates than the weighted sum that it has declared."""


SUMMAND_REMEDY = "delete the strategy's method weights_on_arrival, so that it gets each update as a tensor"


def _no_tensor(*arguments: Any, **named: Any) -> NoReturn:
    raise SummandError(f"this update of a large model was added to a running sum on its arrival; {SUMMAND_REMEDY}")


class RunningSum:
    """A weighted sum to which vectors are added one by one, so that they need not be kept.

    Args:
        total: zeros ``[d]`` in the dtype of the sum.
        dtype: type of the vectors.
    """

    __call__ = _no_tensor  # as in `reply["delta"].sum()`

    def __init__(self, total: Tensor, dtype: torch.dtype) -> None:
        self.total, self.dtype = total, dtype
        self.count = 0
        """Number of vectors in the sum."""

    def add(self, vector: Tensor, weight: float, norm: float = math.nan) -> Summand:
        """Add ``weight * vector``, and return the object that stands for the vector from now on."""
        self.total.add_(vector, alpha=weight)
        self.count += 1
        return Summand(self, weight, norm)

    def reweighted(self, vectors: Sequence[object], weights: Sequence[float]) -> Tensor:
        """Return a copy of the sum for other weights. If they are those of :meth:`add`, no bit changes.

        Args:
            vectors: all results of :meth:`add`, which other vectors may follow. These are ignored.
            weights: the weight of each vector. They may differ from those of :meth:`add` by a common factor.

        Raises:
            ValueError: if summands are missing, or the weights differ in another way.
        """
        added = [each.weight for each in vectors[: self.count] if isinstance(each, Summand) and each.sum is self]
        wanted = weights[: self.count]
        if len(added) == self.count:
            factor = math.fsum(wanted) / math.fsum(added) if any(added) else 1.0
            if all(math.isclose(factor * old, new, rel_tol=1e-9) for old, new in zip(added, wanted, strict=True)):
                return self.total * factor
        raise SummandError(
            "a sum of updates must have all waiting updates, and the weights of weights_on_arrival() times one factor; "
            f"for another sum, {SUMMAND_REMEDY}"
        )


class _Length(float):
    __call__ = _no_tensor  # as in `reply["delta"].norm()`


class _SummandFields(NamedTuple):
    sum: RunningSum
    weight: float
    norm: float


class Summand(_SummandFields):
    """Stands for a vector that was added to a :class:`RunningSum`. :func:`weighted_sum` accepts it as a vector.

    Other uses raise an error with the remedy, also those that have a meaning for a tuple, such as ``2 * summand``.
    """

    __slots__ = ()

    @property
    def norm(self) -> float:
        """The length of the vector before it was clipped; NaN if it was not measured."""
        return _Length(super().norm)

    __torch_function__: Any = classmethod(_no_tensor)
    __getattr__ = __getitem__ = __setitem__ = __array__ = __neg__ = __abs__ = __pow__ = _no_tensor
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _no_tensor
    __matmul__ = __lt__ = __le__ = __gt__ = __ge__ = _no_tensor


def weighted_sum(vectors: Sequence[Tensor], weights: Iterable[float]) -> Tensor:
    """Return ``sum_i weights[i] * vectors[i]``, added from first to last, so that rounding is always the same.

    The sum is computed in float32 or better, and returned in the dtype of the first vector. The first vectors may be
    the :class:`Summand` objects of one running sum.

    Raises:
        ValueError: if there are no vectors, or the number of weights differs from the number of vectors.
    """
    factors = [float(weight) for weight in weights]
    if not vectors or len(vectors) != len(factors):
        raise ValueError(f"weighted_sum needs one weight per vector, got {len(factors)} and {len(vectors)}")
    first: Tensor | Summand = vectors[0]
    if isinstance(first, Summand):
        total, dtype = first.sum.reweighted(vectors, factors), first.sum.dtype
        vectors, factors = vectors[first.sum.count :], factors[first.sum.count :]
    else:
        if not first.numel():  # in runs without training
            return first
        total, dtype = widened(torch.zeros_like(first)), first.dtype
    for vector, factor in zip(vectors, factors, strict=True):
        total.add_(vector, alpha=factor)
    return total.to(dtype)


def mean(vectors: Sequence[Tensor]) -> Tensor:
    """Return the unweighted mean of ``vectors``, added from first to last."""
    return weighted_sum(vectors, [1.0 / len(vectors)] * len(vectors))


def same_values(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have the same shape and items. Unlike in ``torch.equal``, NaN equals NaN."""
    if one.layout is not torch.strided or other.layout is not torch.strided:
        one, other = one.to_sparse().coalesce(), other.to_sparse().coalesce()
        same_places = one.shape == other.shape and torch.equal(one.indices(), other.indices())
        return same_places and same_values(one.values(), other.values())
    if torch.equal(one, other):
        return True
    return one.shape == other.shape and bool(((one == other) | (one.isnan() & other.isnan())).all())


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Return whether two dense tensors on one device have the same type, shape and bits; False for other tensors.

    ``torch.equal`` takes several times as long as a copy, and does not distinguish -0.0 from 0.0.
    """
    is_dense = one.device == other.device and one.layout is other.layout is torch.strided
    if not is_dense or one.dtype != other.dtype or one.shape != other.shape:
        return False
    one, other = one.contiguous(), other.contiguous()
    if not one.is_cpu:
        return torch.equal(one.view(-1).view(torch.uint8), other.view(-1).view(torch.uint8))
    return not _memcmp(one.data_ptr(), other.data_ptr(), one.nbytes)


_memcmp = ctypes.CDLL(None).memcmp
_memcmp.argtypes = [ctypes.c_void_p, ctypes.c_void_p, ctypes.c_size_t]


def all_finite(tensor: Tensor) -> bool:
    """Return whether no item is NaN or infinite, without a copy of the tensor."""
    if tensor.numel() == 0 or not tensor.is_floating_point():
        return True
    if math.isfinite(tensor.sum().item()):  # with a NaN or an infinity, the sum would not be finite
        return True
    low, high = torch.aminmax(tensor)  # the sum of finite items may overflow, so check the extremes
    return math.isfinite(low.item()) and math.isfinite(high.item())
