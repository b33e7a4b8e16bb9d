"""The model of a Flower app: converts between its ``ArrayRecord`` and the flat vector that strategies work on."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from flwr.app import Array, ArrayRecord
from numpy.typing import NDArray
from torch import Tensor
from typing_extensions import override

from fedsim.core.checks import suggest
from fedsim.core.errors import ConfigError, error_text
from fedsim.core.randomness import Randomness
from fedsim.core.vectors import Layout
from fedsim.data.hashing import content_sha256
from fedsim.flower.messages import MessageError
from fedsim.flower.server.node_pool import LARGEST_VALUE
from fedsim.problems import Problem

logger = logging.getLogger("fedsim")

STATISTICS = ("running_mean", "running_var", "moving_mean", "moving_variance")
"""How the names of the statistics of batch normalisation end, in PyTorch and in Keras."""

REAL_KINDS = "fiub"
"""NumPy's letters for floating-point numbers, signed and unsigned integers, and booleans."""


class ArrayModel(Problem):
    """The problem of a run whose data and training are in a ``ClientApp``. The server only has the model.

    The vector has all parameters, followed by the running statistics. It is in single precision if that is exact for
    all arrays, and otherwise in double precision.

    Args:
        initial: the first model.
        statistics: see :class:`~fedsim.flower.dropin.DropInSettings`.

    Raises:
        ConfigError: if there is nothing to train, or an array has no real numbers.
    """

    def __init__(self, initial: ArrayRecord, statistics: Sequence[str] | None) -> None:
        if not isinstance(initial, ArrayRecord):
            raise ConfigError(f"initial_arrays: must be an ArrayRecord, got a {type(initial).__name__}")
        try:
            arrays = {name: _numbers(name, each) for name, each in initial.items()}
        except MessageError as error:
            raise ConfigError(f"initial_arrays: {error}") from None
        self._dtypes = {name: each.dtype.newbyteorder("=") for name, each in arrays.items()}
        self._constants = {name: initial[name] for name, each in arrays.items() if not _is_in_range(each)}
        """Arrays that are not trained, such as a mask with -inf. No strategy could compute with them."""
        for name in self._constants:
            logger.warning("initial_arrays: '%s' has non-finite or huge values, and is kept as it is", name)
            del arrays[name]
        last = _find_statistics(arrays, statistics, list(initial))
        self.running_statistics = last
        names = (*(name for name in arrays if name not in last), *last)
        is_single = all(each.dtype.kind == "f" and each.itemsize <= 4 for each in arrays.values())
        self.layout = Layout(
            names,
            tuple(arrays[name].shape for name in names),
            torch.float32 if is_single else torch.float64,
            declared_bytes=sum(each.nbytes for each in arrays.values()),
            statistics=sum(arrays[name].size for name in last),
        )
        if self.layout.size == self.layout.statistics:
            raise ConfigError("initial_arrays: has no parameters to train; give the arrays of the client's model")
        self._initial = self.vector(initial)

    def vector(self, record: ArrayRecord) -> Tensor:
        """Return the vector ``[d]`` of a model that a node has sent.

        Raises:
            MessageError: if it has other arrays than the first model, or values that are not finite.
        """
        if differing := record.keys() ^ self._dtypes.keys():
            name = min(differing)
            raise MessageError(f"it {'lacks the' if name in self._dtypes else 'has an unknown'} array '{name:.80}'")
        vector = self.layout.zeros()
        for name, part in self.layout.split(vector).items():
            numbers = _numbers(name, record[name])
            if numbers.shape != part.shape:
                raise MessageError(f"'{name}' has the shape {numbers.shape}, expected {tuple(part.shape)}")
            if not _is_in_range(numbers):
                raise MessageError(f"'{name}' has non-finite values, or values beyond {LARGEST_VALUE:g}")
            part.numpy()[...] = numbers
        return vector

    def record(self, vector: Tensor) -> ArrayRecord:
        """Return a model ``[d]`` with the names and the order of the first model."""
        arrays = self._constants | {name: Array(each) for name, each in self._arrays(vector).items()}
        return ArrayRecord({name: arrays[name] for name in self._dtypes})

    def _arrays(self, vector: Tensor) -> dict[str, NDArray[Any]]:
        """Return the trained arrays in their first dtypes. A mean of integers that is not whole is a float64."""
        arrays = {}
        for name, part in self.layout.split(vector).items():
            numbers, dtype = part.numpy(), self._dtypes[name]
            if dtype.kind == "f":
                arrays[name] = numbers.astype(dtype)
                continue
            whole = np.asarray(np.rint(numbers)).astype(dtype)
            # Weights do not add up to exactly 1.
            arrays[name] = whole if np.allclose(whole, numbers, rtol=1e-14, atol=1e-9) else numbers.copy()
        return arrays

    @override
    def state_dict(self, x: Tensor) -> dict[str, Tensor]:
        return {name: torch.from_numpy(each.numpy().copy()) for name, each in self.record(x).items()}

    @override
    def prepare(self, clients: int, randomness: Randomness) -> None:
        self.clients, self.samples = clients, np.ones(clients, dtype=np.int64)  # unknown until a client replies

    @override
    def initial(self) -> Tensor:
        return self._initial.clone()

    @override
    def gradient(self, x: Tensor, client: int, batch: Tensor | None, seed: int) -> Tensor:
        raise ConfigError("strategy: the gradients of a Flower app are computed by its ClientApp alone")

    @override
    def evaluate(self, x: Tensor) -> dict[str, float]:
        return {}

    @override
    def data_sha256(self) -> str:
        return content_sha256(self._initial)  # the server has no other data


def _numbers(name: str, array: Array) -> NDArray[Any]:
    """Return the items of an array; raises a MessageError unless they are real numbers."""
    try:
        numbers = array.numpy()
        kind = numbers.dtype.kind
    except Exception as error:  # NumPy raises many kinds of errors for damaged bytes
        raise MessageError(f"'{name}' is no NumPy array: {error_text(error):.200}") from None
    if kind not in REAL_KINDS:
        raise MessageError(f"'{name}' has the dtype {numbers.dtype!s:.80}, but must have real numbers")
    return numbers


def _is_in_range(numbers: NDArray[Any]) -> bool:
    return not numbers.size or -LARGEST_VALUE <= float(numbers.min()) <= float(numbers.max()) <= LARGEST_VALUE


def _unnamed_statistics(initial: ArrayRecord) -> list[str]:
    """Return the means and variances of batch normalisation in a list of arrays, whose names are their positions.

    PyTorch has them before a counter of batches. Keras has none; its new layer has ones, zeros, zeros and ones.
    """
    names, found = list(initial), []
    if not all(name.isdigit() for name in names):
        return []
    arrays = initial.to_numpy_ndarrays()
    for i in range(1, len(arrays)):
        mean, variance = arrays[i - 1 : i + 1]
        is_pair = mean.ndim == 1 and mean.shape == variance.shape and mean.dtype.kind == variance.dtype.kind == "f"
        of_torch = any(each.ndim == 0 and each.dtype.kind == "i" for each in arrays[i + 1 : i + 2])
        layer = zip(arrays[i - 3 : i + 1], (1, 0, 0, 1), strict=False)
        if is_pair and (of_torch or (i >= 3 and all(x.shape == mean.shape and (x == y).all() for x, y in layer))):
            found += names[i - 1 : i + 1]
    return found


def _find_statistics(arrays: dict[str, NDArray[Any]], given: Sequence[str] | None, known: list[str]) -> list[str]:
    """Return the names of the arrays that are running statistics."""
    if given is None:
        has_floats = any(each.dtype.kind == "f" for each in arrays.values())  # otherwise integers are the parameters
        given = [name for name, each in arrays.items() if name.endswith(STATISTICS) or each.dtype.kind != "f"]
        return given if has_floats else []
    for name in given:
        if name not in known:
            raise ConfigError(f"statistics={name!r}: is no array of initial_arrays, {suggest(str(name), known)}")
    return [name for name in arrays if name in given]
