"""What a problem hands over so that the models of several clients can be trained in the same calls."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn

from fedsim.core.vectors import Layout
from fedsim.problems.scoring.losses import CROSS_ENTROPY
from fedsim.problems.scoring.measures import Measure


@dataclass(frozen=True)
class StackableModule:
    """What :class:`~fedsim.training.engines.Vmapped` needs to train the models of several clients in the same calls.

    The loss of a client is the mean of ``loss(module(example), target)`` over its examples. The module draws no random
    numbers.
    """

    module: nn.Module
    """The module from examples ``[n, ...]`` to outputs, in training mode; must not be changed."""
    layout: Layout
    """Names and shapes of the module's trainable parameters in a flat vector."""
    inputs: Tensor
    """All examples ``[n, ...]``."""
    targets: Tensor
    """The target of each example, ``[n, ...]``."""
    examples_of: Callable[[NDArray[np.int64]], Tensor]
    """Returns the rows ``[examples]`` of ``inputs`` on which clients ``[k]`` train, in the order of these clients."""
    precision: str = "float32"
    """Precision of forward passes, one of ``PRECISIONS``."""
    loss: Measure = CROSS_ENTROPY
    """The loss, which returns one number for each example."""
    computing: Callable[[], AbstractContextManager[Any]] = nullcontext
    """Returns the context of a forward pass."""
