"""Reads the state with which a local rule's clients begin."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from fedsim.client.sgd import LocalSGD
from fedsim.core.errors import SimulationError
from fedsim.core.vectors import Layout


def checked_initial_state(rule: LocalSGD, layout: Layout) -> dict[str, Tensor]:
    """Return ``rule.initial_state(layout)``, or raise a ``SimulationError`` if it is no mapping of tensors."""
    state: Any = rule.initial_state(layout)
    if not isinstance(state, Mapping) or not all(isinstance(each, Tensor) for each in state.values()):
        raise SimulationError(f"{type(rule).__name__}.initial_state() must give a dict of tensors, got {state!r}")
    return dict(state)
