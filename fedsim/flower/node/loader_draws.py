"""Lets a seed at the top of a user's module hold for each call of a loader, although the module is imported once.

Otherwise a random split of the data would change after the first task.
"""

from __future__ import annotations

import pickle
import random
import secrets
from collections.abc import Callable
from functools import cache
from typing import Any

import numpy as np
import torch

from fedsim.configuration.constructors import locate
from fedsim.core.randomness import seeded

_GENERATORS: list[tuple[Callable[[], Any], Callable[[Any], Any]]] = [
    (random.getstate, random.setstate),
    (np.random.get_state, np.random.set_state),
    (lambda: torch.get_rng_state().numpy(), lambda state: torch.set_rng_state(torch.from_numpy(state))),
]

_BEFORE_IMPORTS = {read: pickle.dumps(read()) for read, _ in _GENERATORS}


@cache
def _states_after_imports(loader: str) -> list[tuple[Callable[[Any], Any], Any]]:
    return [(restore, read()) for read, restore in _GENERATORS if pickle.dumps(read()) != _BEFORE_IMPORTS[read]]


def call_loader(name: str, settings: dict[str, Any]) -> Any:
    """Call a loader. Global generators that imports have changed start as in its first call, and others at random."""
    load, states = locate(name, "loader"), _states_after_imports(name)
    with seeded(secrets.randbits(63)):
        for restore, state in states:
            restore(state)
        return load(settings)
