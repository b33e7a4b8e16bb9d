"""Random numbers that are functions of a key, and seeds for user code that draws from global generators.

``Randomness(0)("speed", 7).uniform()`` is a random number for client 7 in a run with seed 0. It depends only on the
seed (0), the purpose (``"speed"``) and the ids (7), and never on earlier draws. Therefore there is no generator state
to save, and any worker can draw in any order. Ids may be arrays: one call then draws numbers for all ids, and each id
gets the same numbers as in a separate call.

The seed, the purpose and the ids are hashed to a key of 64 bits. The n-th random word of a key, counted from 0, is the
output ``mix(key + (n + 1) * golden)`` of the generator SplitMix64.

User code may also draw from the global generators of Python, NumPy and torch. :func:`seeded` seeds them for such code,
so that its results depend neither on the worker nor on the tasks that are trained together.
"""

from __future__ import annotations

import hashlib
import math
import random
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from threading import RLock
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from fedsim.core.tensors.thread_generator import GENERATOR, own_generator

if TYPE_CHECKING:  # `fedsim --help` imports this module, and loading torch takes seconds
    import torch

Ids = NDArray[np.int64]
"""Ids of clients, ``[k]``."""

Size = int | tuple[int, ...]
"""The shape of the numbers drawn for each key; ``()`` for a single number."""

MAXIMUM_SIGMA = 20.0
"""Maximum of the settings ``sigma`` of lognormal distributions. With larger values, samples are 0 or infinite."""

_MASK = (1 << 64) - 1
_GOLDEN = 0x9E3779B97F4A7C15
_ID_OFFSET = 0xD1B54A32D192ED03
"""Added to each id before it is hashed, because the hash of 0 is 0."""
_M1, _M2 = 0xBF58476D1CE4E5B9, 0x94D049BB133111EB

_NORMALS_AT_ONCE = 2**18
"""More normal numbers are drawn in parts, because the intermediate arrays take eight times their memory."""


def _mix(word: int) -> int:
    """Return the hash of a 64-bit word by the last step of SplitMix64."""
    word = ((word ^ (word >> 30)) * _M1) & _MASK
    word = ((word ^ (word >> 27)) * _M2) & _MASK
    return word ^ (word >> 31)


def _mix_array(words: NDArray[np.uint64]) -> NDArray[np.uint64]:
    """Return :func:`_mix` of each word."""
    words = (words ^ (words >> np.uint64(30))) * np.uint64(_M1)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(_M2)
    return words ^ (words >> np.uint64(31))


class Draw:
    """Random numbers of one key, or of each key in an array.

    ``size`` is the shape of the numbers for each key. Results have the shape of the keys, followed by ``size``. Every
    call starts at the first number of the key, so a second call returns the same numbers. For independent numbers, use
    another purpose or other ids.
    """

    __slots__ = ("key",)

    def __init__(self, key: int | NDArray[np.uint64]) -> None:
        self.key = key

    def words(self, size: Size = ()) -> NDArray[np.uint64]:
        """Return uniform 64-bit words."""
        shape = (size,) if isinstance(size, int) else tuple(size)
        keys = np.asarray(self.key, dtype=np.uint64)
        count = int(math.prod(shape))
        steps = np.arange(1, count + 1, dtype=np.uint64) * np.uint64(_GOLDEN)
        # keys[..., None] is an array even for a single key. NumPy would warn about the (intended) overflow of a scalar.
        return _mix_array(keys[..., None] + steps).reshape(keys.shape + shape)

    def uniform(self, size: Size = ()) -> NDArray[np.float64]:
        """Return numbers that are uniform in the open interval (0, 1)."""
        # The upper 52 bits plus 0.5, divided by 2^52, are neither 0 nor 1: the largest value is 1 - 2^-53.
        if type(self.key) is int and size in ((), 1, 2, 3):  # NumPy is slow for few numbers
            count = size or 1
            words = [_mix((self.key + n * _GOLDEN) & _MASK) for n in range(1, count + 1)]
            values = np.array([((word >> 12) + 0.5) * 2.0**-52 for word in words])
            return values if size else values[0]
        return ((self.words(size) >> np.uint64(12)).astype(np.float64) + 0.5) * 2.0**-52

    def exponential(self, size: Size = ()) -> NDArray[np.float64]:
        """Return exponential numbers with mean 1."""
        return -np.log(self.uniform(size))

    def normal(self, size: Size = ()) -> NDArray[np.float64]:
        """Return standard normal numbers, by the Box-Muller method from two words each."""
        shape = (size,) if isinstance(size, int) else tuple(size)
        if type(self.key) is int and math.prod(shape) > _NORMALS_AT_ONCE:
            values = np.empty(math.prod(shape))
            for first in range(0, len(values), _NORMALS_AT_ONCE):
                part = values[first : first + _NORMALS_AT_ONCE]
                part[:] = Draw((self.key + 2 * first * _GOLDEN) & _MASK).normal(len(part))  # skips 2 * first words
            return values.reshape(shape)
        pair = self.uniform((*shape, 2) if shape else 2)
        return np.sqrt(-2.0 * np.log(pair[..., 0])) * np.cos(2.0 * np.pi * pair[..., 1])

    def positive_normal(self, deviation: float) -> NDArray[np.float64]:
        """Draw for each key from a normal distribution with mean 1 until the number is positive."""
        keys = np.atleast_1d(np.asarray(self.key, dtype=np.uint64))
        values = np.atleast_1d(1.0 + deviation * self.normal())
        n = 1  # how many numbers of a key were drawn
        while len(rejected := np.flatnonzero(values <= 0)):
            n += 1
            first_n = Draw(keys[rejected]).normal(n)  # [keys, n]; a draw always begins with the first number
            values[rejected] = 1.0 + deviation * first_n[:, -1]
        return values.reshape(np.shape(self.key))

    def integers(self, high: int, size: Size = ()) -> NDArray[np.int64]:
        """Return whole numbers from 0 to ``high - 1``."""
        return np.minimum(np.floor(self.uniform(size) * high), high - 1).astype(np.int64)

    def permutation(self, n: int) -> NDArray[np.int64]:
        """Return the numbers 0 to ``n - 1`` in random order (one key only)."""
        return np.argsort(self.words(n), kind="stable").astype(np.int64)

    def permutations(self, sizes: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return :meth:`permutation` of ``sizes[i]`` for each key ``i``, joined to one array ``[sum of sizes]``."""
        starts = np.cumsum(sizes) - sizes
        owner = np.repeat(np.arange(len(sizes)), sizes)
        position = np.arange(len(owner)) - starts[owner]
        keys = np.asarray(self.key, dtype=np.uint64)
        words = _mix_array(keys[owner] + (position + 1).astype(np.uint64) * np.uint64(_GOLDEN))
        if len(sizes) and sizes.min() == sizes.max():  # sorting row by row takes half the time
            return np.argsort(words.reshape(len(sizes), -1), axis=1, kind="stable").ravel().astype(np.int64)
        orders: NDArray[np.int64] = np.lexsort((words, owner)) - starts[owner]
        return orders

    def choice(self, n: int, k: int) -> NDArray[np.int64]:
        """Return ``k`` different numbers from 0 to ``n - 1`` in random order (one key only).

        Raises:
            ValueError: if ``k > n``.
        """
        if k > n:
            raise ValueError(f"cannot choose {k} of {n}")
        if 4 * k >= n:
            return self.permutation(n)[:k]
        # Draw with repetitions, and keep each number once. If there are fewer than k numbers, draw twice as many.
        count = 2 * k
        while True:
            drawn = self.integers(n, count)
            _, first = np.unique(drawn, return_index=True)
            if len(first) >= k:
                return drawn[np.sort(first)[:k]]
            count *= 2

    def generator(self) -> np.random.Generator:
        """Return a NumPy generator for other distributions (one key only). This takes 20 us, too long for each task."""
        return np.random.Generator(np.random.Philox(key=int(self.key)))

    def torch_seed(self) -> int:
        """Return a 63-bit seed for torch (one key only)."""
        return int(self.key) >> 1


@lru_cache(maxsize=4096)
def _purpose_key(root: int, purpose: str) -> int:
    """Return the key of a purpose without ids."""
    word = int.from_bytes(hashlib.blake2b(purpose.encode(), digest_size=8).digest(), "little")
    return _mix(root ^ word)


class Randomness:
    """The source of all random numbers of a run: ``randomness("speed", client)`` returns the :class:`Draw` of this key.

    Args:
        seed: the run's setting ``seed``.
    """

    def __init__(self, seed: int) -> None:
        self.seed = int(seed)
        self._root = _mix((self.seed + _GOLDEN) & _MASK)

    def branch(self, key: int) -> Randomness:
        """Return a source with the same ``seed``, whose numbers are independent for each ``key``; 0 keeps them."""
        other = Randomness(self.seed)
        other._root = self._root ^ key
        return other

    def __call__(self, purpose: str, *ids: Any) -> Draw:
        """Return the draw of ``purpose`` and ``ids`` (integers or integer arrays, broadcast against each other)."""
        key: Any = _purpose_key(self._root, purpose)
        for each in ids:
            if isinstance(key, int) and (type(each) is int or np.ndim(each) == 0):
                key = _mix(key ^ _mix((int(each) + _ID_OFFSET) & _MASK))
            else:
                # A single id becomes an array, too. NumPy would warn about the (intended) overflow of a scalar.
                words = np.atleast_1d(np.asarray(each).astype(np.int64).astype(np.uint64)) + np.uint64(_ID_OFFSET)
                key = _mix_array(np.asarray(key, dtype=np.uint64) ^ _mix_array(words))
        return Draw(key)


# ---- global generators ---------------------------------------------------------------------------------

_SEEDING = RLock()
"""Held by the thread that has seeded the global generators, because all threads of the process share them."""

SAFE_PACKAGES = ("fedsim", "torch", "builtins")
"""Packages whose code does not need :func:`seeded`: it does not use the global generators, or fedsim seeds them by
:func:`torch_seeded`."""


@contextmanager
def torch_seeded(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Context in which torch's generators for the CPU and, if ``device`` is a GPU, for this GPU are seeded."""
    import torch

    if GENERATOR.get() is not None:
        with own_generator(seed):
            yield
        return
    devices = [device] if device is not None and device.type == "cuda" else []
    with _SEEDING, torch.random.fork_rng(devices=devices):
        # torch.manual_seed would seed all GPUs, while fork_rng only restores the state of `devices`.
        torch.default_generator.manual_seed(seed)
        for each in devices:
            with torch.cuda.device(each):
                torch.cuda.manual_seed(seed)
        yield


@contextmanager
def seeded(seed: int, device: torch.device | None = None) -> Iterator[None]:
    """Context in which the global generators of torch, NumPy and Python are seeded. They are restored at its end.

    A thread with its own generator seeds only that. The thread that gave it work must check that the others are unused.
    """
    with torch_seeded(seed, device):
        if GENERATOR.get() is not None:
            yield
            return
        before = _numpy_state(), random.getstate()
        np.random.seed(seed % 2**32)
        random.seed(seed)
        try:
            yield
        finally:
            np.random.set_state(before[0])
            random.setstate(before[1])


def _numpy_state() -> Any:
    """Return the state of NumPy's global generator, in the form that it restores fastest."""
    state: Any = np.random.get_state(legacy=False)
    if state["bit_generator"] == "MT19937":  # NumPy reads its 624 words one by one, four times as fast from a list
        state["state"]["key"] = state["state"]["key"].tolist()
    return state


def has_drawn(seed: int, device: torch.device) -> bool:
    """Return whether any number was drawn in a context ``seeded(seed)``. Call this function within the context.

    It draws numbers itself, and compares them with the first numbers after seeding.
    """
    if (own := GENERATOR.get()) is not None:
        return not own.get_state().equal(type(own)().manual_seed(seed).get_state())
    return _next_draws(device) != _first_draws(seed, device)


def cpu_generator() -> torch.Generator:
    """Return the generator from which torch draws for the CPU in this thread."""
    import torch

    return GENERATOR.get() or torch.default_generator


@lru_cache(maxsize=2)
def _first_draws(seed: int, device: torch.device) -> tuple[float, ...]:
    with seeded(seed, device):
        return _next_draws(device)


def _next_draws(device: torch.device) -> tuple[float, ...]:
    """Return the next number of each generator."""
    import torch

    on_gpu = [torch.rand((), device=device).item()] if device.type == "cuda" else []
    return torch.rand(()).item(), float(np.random.random()), random.random(), *on_gpu


def needs_seeding(*parts: object) -> bool:
    """Return whether any of these objects and functions may draw from the global generators and needs :func:`seeded`.

    The answer is yes if a function, or the class of an object, is defined outside the ``SAFE_PACKAGES``.
    """
    return any(str(getattr(part, "__module__", "builtins")).partition(".")[0] not in SAFE_PACKAGES for part in parts)
