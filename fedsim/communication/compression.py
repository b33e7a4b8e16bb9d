"""Codecs: lossy compression of the vectors that clients and server send each other.

A codec encodes a vector as *parts*, which are tensors of numbers with few bits. From these parts, the receiver decodes
a vector that differs a little from the original. A simulation encodes and decodes each update when it arrives, so that
the strategy gets the same vector as on a real server. A deployment (:mod:`fedsim.flower`) sends the parts as bytes. The
sizes of the parts depend only on the size of the vector, because a simulation must know how long a transfer takes
before the update exists.

Without correction, the errors of a codec add up. For example, ``TopK`` never sends a number that is never among the
largest. Therefore clients keep a **feedback vector** ``e`` for each tensor that they send, at first 0. For a codec
``C`` and an update ``x``, the setting ``feedback`` has these values:

============== ================== ==================== ===============================================================
``feedback``   the client sends   and then computes    the server's strategy gets
============== ================== ==================== ===============================================================
``error``      ``c = C(x + e)``   ``e <- x + e - c``   ``c``; so ``e`` is what all messages so far have lost
``difference`` ``c = C(x - e)``   ``e <- e + c``       the new ``e``, because the server adds ``c`` to a copy of ``e``
``none``       ``c = C(x)``                            ``c``
============== ================== ==================== ===============================================================

A rejected update leaves ``e`` as it was. If the server may add up the updates to follow the clients' state, as in
SCAFFOLD, every error would stay in its sum. Then codecs whose default is ``none`` use ``error``, too.

Sources: error feedback is from Seide et al. 2014 and Karimireddy et al. 2019 (arXiv 1901.09847). ``difference`` is
EF21, Richtarik et al. 2021 (arXiv 2106.05203), if all clients take part in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import prod
from typing import ClassVar, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.client import TensorSpec
from fedsim.core.checks import check_bool, check_choice, check_int, check_number
from fedsim.core.errors import ConfigError
from fedsim.core.randomness import Draw
from fedsim.core.settings.arguments import Recorded
from fedsim.core.tensors.device_copies import moved
from fedsim.core.user_code.introspection import Overridable
from fedsim.core.vectors import Layout


class Part(NamedTuple):
    """Numbers of the same size in a compressed vector."""

    values: Tensor
    """The numbers, ``[k]``."""
    bits: int
    """Number of bits of each number. If the dtype has more bits, the numbers must be integers from 0 to ``2^bits - 1``,
    so that the other bits are 0."""

    @property
    def nbytes(self) -> int:
        """Size of all numbers together, rounded up to whole bytes."""
        return -(-self.values.numel() * self.bits // 8)

    def pack(self) -> Tensor:
        """Return the numbers as bytes without gaps, ``[nbytes]`` of uint8."""
        if self.bits == 8 * self.values.element_size():
            return self.values.contiguous().view(torch.uint8)
        numbers = self.values.numpy().astype(np.uint32)
        return torch.from_numpy(np.packbits(numbers[:, None] >> np.arange(self.bits, dtype=np.uint32) & 1))

    def unpack(self, data: Tensor) -> Part:
        """Return the part that :meth:`pack` has converted to ``data [nbytes]``.

        This part is a template: the result has the same number of values, the same dtype and the same bits.
        """
        count, dtype = self.values.numel(), self.values.dtype
        if self.bits == 8 * dtype.itemsize:
            return Part(data.view(dtype), self.bits)
        bits = np.unpackbits(data.numpy(), count=count * self.bits).reshape(count, self.bits).astype(np.int64)
        return Part(torch.from_numpy(bits @ (1 << np.arange(self.bits))).to(dtype), self.bits)


Message = list[Part]
"""The parts of a compressed vector."""


@dataclass(frozen=True, kw_only=True)
class Compression(Overridable, Recorded):
    """No compression. Base class of the codecs.

    A codec overrides :meth:`encode` and :meth:`decode`.

    Args:
        direction: ``"up"`` compresses the clients' updates, ``"down"`` the models that clients download, ``"both"``
            compresses both. With peers, gossip steps are compressed in any case.
        per: ``"model"`` compresses all parameters as one vector, ``"tensor"`` compresses each tensor separately.
        feedback: how clients correct the errors of earlier messages: ``"error"``, ``"difference"`` or ``"none"``.
        consensus: step size of gossip steps, in (0, 1]; only with peers: clients that average their models without a
            server. The less a codec sends, the smaller the step size must be, or the models diverge.
    """

    direction: str = "up"
    per: str = "model"
    feedback: str = "error"
    consensus: float = 0.2
    works_on_any_device: ClassVar[bool] = True
    """As in :class:`fedsim.Strategy`: a subclass does not inherit this."""

    def __post_init__(self) -> None:
        check_choice("direction", self.direction, ("up", "down", "both"))
        check_choice("per", self.per, ("model", "tensor"))
        check_choice("feedback", self.feedback, ("error", "difference", "none"))
        check_number("consensus", self.consensus, above=0, maximum=1)

    @property
    def active(self) -> bool:
        """Whether anything is compressed."""
        return type(self) is not Compression

    @override
    def unused_settings(self) -> dict[str, str]:
        if not self.active:
            return dict.fromkeys((f"compression.{each}" for each in vars(self)), "with compression=none")
        return {"compression.feedback": "with compression.direction=down"} if self.direction == "down" else {}

    def check_errors_shrink(self) -> None:
        """Reject settings with which the error of a message may be larger than the vector itself.

        With ``feedback``, for compressed models, and in gossip steps, each error becomes part of the next message.
        Errors would then grow from message to message, so this method is called in these cases. Codecs whose error is
        always smaller than the vector need not override it.

        Raises:
            ConfigError: naming the setting.
        """

    def encode(self, x: Tensor, draw: Draw) -> Message:
        """Return a vector ``x [m]`` as parts. Their number and sizes may only depend on ``m`` and on the dtype.

        Args:
            x: the vector, with finite numbers.
            draw: random numbers for this vector.
        """
        return [Part(x, x.element_size() * 8)]

    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        """Return the vector ``[size]`` that a receiver decodes from the result of :meth:`encode`."""
        return parts[0].values

    # ---- vectors of the model's size, which are encoded as a whole or tensor by tensor -----------

    def compress(self, x: Tensor, layout: Layout, rng: Callable[[str], Draw]) -> Message:
        """Return a vector with the model's layout as parts.

        Args:
            x: the vector, ``[d]``.
            layout: layout of the model.
            rng: a function that returns random numbers, given the name of a tensor, or ``""`` with ``per="model"``.
        """
        vectors = layout.split(x) if self.per == "tensor" else {"": x}
        return [part for name, vector in vectors.items() for part in self.encode(vector.reshape(-1), rng(name))]

    def decompress(self, message: Message, layout: Layout) -> Tensor:
        """Return the vector ``[d]`` that a receiver decodes from the result of :meth:`compress`."""
        sizes = [layout.size] if self.per == "model" else [prod(shape) for shape in layout.shapes]
        parts = len(message) // max(len(sizes), 1)  # of each vector that was encoded
        vectors = [self.decode(message[i * parts : (i + 1) * parts], size) for i, size in enumerate(sizes)]
        maximum = torch.finfo(layout.dtype).max  # codecs may round to numbers beyond the range of the dtype
        return torch.cat(vectors).clamp(-maximum, maximum).to(layout.dtype)

    def nbytes(self, layout: Layout) -> int:
        """Return the size in bytes of a compressed vector with this layout."""
        if not layout.size:
            # In runs without training, models are empty, and the layout only declares the bytes of the models that they
            # stand for. So compress a vector with this number of bytes.
            layout = Layout.flat(layout.nbytes // layout.dtype.itemsize, layout.dtype)
        return sum(part.nbytes for part in self.compress(layout.zeros(), layout, lambda name: Draw(0)))


# ---- codecs that send some of the numbers --------------------------------------------------------------


def _count(share: float, size: int) -> int:
    """Return ``share * size``, rounded to a whole number, but at least 1 unless ``size`` is 0."""
    return min(size, max(1, round(share * size)))


@dataclass(frozen=True)
class TopK(Compression):
    """Sends the numbers with the largest absolute values, and their positions. The receiver sets all others to 0.

    Error: ``||C(x) - x||^2 <= (1 - share) ||x||^2``. Size: the numbers in full; and for the positions either 32 bits
    each, or one bit for every number of the vector, if this is less.

    Args:
        share: share of the numbers that are sent, in (0, 1].
    """

    share: float = 0.01
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("share", self.share, above=0, maximum=1)

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        count = _count(self.share, len(x))
        positions = x.abs().topk(count, sorted=False).indices.sort().values
        values = Part(x[positions], x.element_size() * 8)
        if len(x) < 32 * count:
            return [values, Part(x.new_zeros(len(x), dtype=torch.uint8).index_fill_(0, positions, 1), 1)]
        return [values, Part(positions.int(), 32)]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        values, positions = parts
        indices = positions.values.nonzero()[:, 0] if positions.bits == 1 else positions.values.long()
        return values.values.new_zeros(size).index_copy_(0, indices, values.values)


@dataclass(frozen=True)
class RandomK(Compression):
    """Sends randomly chosen numbers of the vector, and the seed from which the receiver computes their positions.

    Error: ``E ||C(x) - x||^2 = (1 - share) ||x||^2``, and ``(1 / share - 1) ||x||^2`` with ``unbiased``.

    Args:
        share: share of the numbers that are sent, in (0, 1].
        unbiased: divide the numbers by ``share``, so that the expectation is the vector itself. Needs ``feedback=none``
            and ``direction=up``, because errors would grow from message to message.
    """

    share: float = 0.01
    unbiased: bool = False
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_number("share", self.share, above=0, maximum=1)
        check_bool("unbiased", self.unbiased)

    @override
    def check_errors_shrink(self) -> None:
        if self.unbiased:
            raise ConfigError(
                "compression.unbiased=true: needs compression.feedback=none, compression.direction=up and a server, or "
                "errors grow from message to message; with SCAFFOLD and its like, leave it out"
            )

    def _positions(self, draw: Draw, size: int, device: torch.device) -> Tensor:
        return moved(torch.from_numpy(np.sort(draw.choice(size, _count(self.share, size)))), device)

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        values = x[self._positions(draw, len(x), x.device)]
        if self.unbiased:
            values = values * (len(x) / max(len(values), 1))
        seed = torch.from_numpy(np.array([draw.key], dtype=np.uint64).view(np.int64))
        return [Part(values, x.element_size() * 8), Part(seed, 64)]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        values, seed = (part.values for part in parts)
        positions = self._positions(Draw(int(seed.numpy().view(np.uint64)[0])), size, values.device)
        return values.new_zeros(size).index_copy_(0, positions, values)


# ---- codecs that send all numbers with fewer bits ------------------------------------------------------


@dataclass(frozen=True)
class QSGD(Compression):
    """Rounds each number at random to one of few levels, without bias (Alistarh et al. 2017, arXiv 1610.02132).

    The vector is divided into buckets of ``B`` numbers. A number ``x_j`` of a bucket ``b`` is sent as its sign and the
    level ``s |x_j| / ||b||``, with ``s = 2^(bits - 1) - 1``. The level is rounded up with a probability equal to its
    fraction, and otherwise down. Error: ``E ||C(x) - x||^2 <= min(B / s^2, sqrt(B) / s) ||x||^2``.

    Args:
        bits: bits per number, including the sign: 2 to 16.
        bucket: B, numbers in a bucket. The norm of each bucket is sent in full.
    """

    feedback: str = field(default="none", kw_only=True)
    bits: int = 4
    bucket: int = 512
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_int("bits", self.bits, minimum=2, maximum=16)
        check_int("bucket", self.bucket, minimum=1, maximum=10**9)

    @property
    def _highest_level(self) -> int:
        """``s``, the level of a number whose absolute value is the norm of its bucket."""
        return int(2 ** (self.bits - 1) - 1)

    @override
    def check_errors_shrink(self) -> None:
        # Rounding at random to multiples of ||b|| / s has a variance of at most (||b|| / s)^2 / 4 for each number. For
        # all B numbers of the bucket, this is less than ||b||^2 if B < 4 s^2.
        largest = 4 * self._highest_level**2 - 1
        if self.bucket > largest:
            raise ConfigError(
                f"compression.bucket={self.bucket}: must be <= {largest} with compression.bits={self.bits}, because "
                "errors become part of later messages and would grow; or use more bits"
            )

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        padding = -len(x) % self.bucket
        # In double precision, because the squares of large numbers would overflow.
        buckets = torch.nn.functional.pad(x, (0, padding)).view(-1, self.bucket).double()
        norms = buckets.norm(dim=1).clamp_max(torch.finfo(x.dtype).max).to(x.dtype)
        norm_of_each = self._norm_of_each(norms, len(x)).double().clamp_min(1e-300)  # 0 in a bucket of zeros
        exact_levels = x.abs().double() * self._highest_level / norm_of_each
        is_rounded_up = moved(torch.from_numpy(draw.uniform(len(x))), x.device) < exact_levels - exact_levels.floor()
        levels = (exact_levels.floor() + is_rounded_up).clamp_max(self._highest_level).int()
        return [Part(2 * levels + (x < 0), self.bits), Part(norms, x.element_size() * 8)]  # the last bit is the sign

    def _norm_of_each(self, norms: Tensor, size: int) -> Tensor:
        """Return for each of ``size`` numbers the norm of its bucket, ``[size]``."""
        return norms.repeat_interleave(self.bucket)[:size]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        codes, norms = (part.values for part in parts)
        signed_levels = torch.where(codes % 2 > 0, -(codes // 2), codes // 2).to(norms.dtype)
        x: Tensor = signed_levels * self._norm_of_each(norms, size) / self._highest_level
        return x


@dataclass(frozen=True)
class Sign(Compression):
    """Sends one bit per number, its sign, and the mean absolute value: ``||x||_1 / d * sign(x)``, with ``sign(0) = 1``.

    Error: ``||C(x) - x||^2 = ||x||^2 - ||x||_1^2 / d``. Source: EF-SignSGD (arXiv 1901.09847).
    """

    works_on_any_device = True

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        scale = x.abs().mean().reshape(1) if len(x) else x.new_zeros(1)
        return [Part((x < 0).to(torch.uint8), 1), Part(scale, x.element_size() * 8)]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        negative, scale = (part.values for part in parts)
        return torch.where(negative > 0, -scale, scale)


@dataclass(frozen=True)
class NaturalCompression(Compression):
    """Rounds each number at random to a power of two, without bias, and sends 9 bits: the sign and the exponent.

    A number with ``2^a <= |x| < 2^(a + 1)`` becomes ``2^(a + 1)`` with probability ``|x| / 2^a - 1``, else ``2^a``.
    Exponents are from -126 to 127; smaller numbers become 0. Error: ``E ||C(x) - x||^2 <= ||x||^2 / 8``.

    Source: Horvath et al. 2019 (arXiv 1905.10988).
    """

    feedback: str = field(default="none", kw_only=True)
    works_on_any_device = True

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        mantissa, exponent = torch.frexp(x.abs().double())  # |x| = mantissa * 2^exponent, 0.5 <= mantissa < 1
        up = moved(torch.from_numpy(draw.uniform(len(x))), x.device) < 2 * mantissa - 1
        power = (exponent - 1 + up).clamp_max(127)
        code = torch.where((x == 0) | (power < -126), 0, power + 127)  # 1 to 254; 0 stands for the number 0
        return [Part((2 * code + (x < 0)).int(), 9)]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        codes = parts[0].values
        magnitude = torch.where(codes >= 2, torch.exp2((codes // 2 - 127).double()), 0.0)
        return torch.where(codes % 2 > 0, -magnitude, magnitude)


@dataclass(frozen=True)
class Half(Compression):
    """Sends each number with 16 bits, rounded to the nearest.

    Args:
        dtype: ``"float16"`` has 11 significant bits, and its largest number is 65504. ``"bfloat16"`` has 8 significant
            bits, and the range of a 32-bit float.
    """

    feedback: str = field(default="none", kw_only=True)
    dtype: str = "float16"
    works_on_any_device = True

    def __post_init__(self) -> None:
        super().__post_init__()
        check_choice("dtype", self.dtype, ("float16", "bfloat16"))

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        dtype: torch.dtype = getattr(torch, self.dtype)
        maximum = torch.finfo(dtype).max
        return [Part(x.clamp(-maximum, maximum).to(dtype), 16)]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        return parts[0].values.double()  # decompress() cannot clamp 16-bit numbers to the range of a larger dtype


@dataclass(frozen=True)
class Int8(Compression):
    """Sends each number with 8 bits: rounded to the nearest multiple of ``max |x| / 127``, which is sent in full."""

    feedback: str = field(default="none", kw_only=True)
    works_on_any_device = True

    @override
    def encode(self, x: Tensor, draw: Draw) -> Message:
        step = x.abs().max().reshape(1) / 127 if len(x) else x.new_zeros(1)
        codes = torch.where(step > 0, x / step, 0).round().clamp(-127, 127)
        return [Part(codes.to(torch.int8), 8), Part(step, x.element_size() * 8)]

    @override
    def decode(self, parts: Sequence[Part], size: int) -> Tensor:
        codes, step = (part.values for part in parts)
        return codes.to(step.dtype) * step


# ---- rounding within a strategy ------------------------------------------------------------------------

INTEGERS = {8: torch.int8, 16: torch.int16, 32: torch.int32}
"""Signed integer types by number of bits."""


@dataclass(frozen=True)
class Quantiser:
    """Unbiased rounding of numbers to multiples of ``step``, which are sent as integers with ``bits`` bits.

    This is no choice of ``compression``. FedADMM uses it, because server and clients must compute with the same rounded
    numbers.

    The *code* of a number ``x`` is a whole number near ``x / step``: with ``q = floor(x / step)`` it is ``q + 1`` with
    probability ``x / step - q``, and else ``q``. The expectation of ``step`` times the code is therefore ``x``. The
    receiver must have the same ``step``.

    Source: the quantised exchange of consensus ADMM in SLIM-KL (arXiv 2309.08201).

    Args:
        step: distance between neighbouring values, > 0.
        bits: size of the signed whole numbers: 8, 16 or 32.

    Raises:
        ConfigError: if ``step`` or ``bits`` is not allowed.
    """

    step: float
    bits: int = 16

    def __post_init__(self) -> None:
        check_number("step", self.step, above=0)
        if self.bits not in INTEGERS:
            raise ConfigError(f"bits={self.bits}: must be 8, 16 or 32")

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of codes."""
        return INTEGERS[self.bits]

    def spec(self, layout: Layout) -> TensorSpec:
        """Return the shape and dtype of a model's codes."""
        return TensorSpec((layout.size,), self.dtype)

    def codes(self, x: Tensor, uniform: NDArray[np.float64]) -> Tensor:
        """Return the codes of ``x``, rounded at random.

        Args:
            x: numbers, of any shape.
            uniform: random numbers in (0, 1) of the same shape.

        Raises:
            ValueError: if the code of a number has more than ``bits`` bits.
        """
        scaled = x.double() / self.step
        low = scaled.floor()
        return self._as_codes(low + (torch.from_numpy(uniform).to(x.device) < scaled - low))

    def nearest(self, x: Tensor) -> Tensor:
        """Return the codes of numbers that are multiples of ``step``, apart from floating-point errors.

        Raises:
            ValueError: if the code of a number has more than ``bits`` bits.
        """
        return self._as_codes((x.double() / self.step).round())

    def values(self, codes: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the numbers that codes stand for."""
        return (codes.double() * self.step).to(dtype)

    def _as_codes(self, codes: Tensor) -> Tensor:
        maximum = torch.iinfo(self.dtype).max
        if codes.numel() and not bool(codes.abs().max() <= maximum):  # also True for NaN
            largest, limit = float(codes.abs().max()) * self.step, maximum * self.step
            raise ValueError(
                f"{largest:g} is too large: {self.bits} bits in steps of {self.step:g} hold up to {limit:g}; use more "
                "bits or larger steps"
            )
        return codes.to(self.dtype)
