"""Finds the schedules whose factors were wrong in release 0.9.0.

It gave each subclass a copy of its inherited ``__call__``, which hid the ``__call__`` of a later base class.
"""

from __future__ import annotations

import copy
import inspect
from contextlib import ExitStack

from fedsim.core.introspection import attributes_of
from fedsim.optimizers import Schedule
from fedsim.simulation.engine import Simulation


def had_hidden_schedule(sim: Simulation) -> bool:
    """Return whether a schedule of the strategy, its local rules or its topology has had other factors so far."""
    strategy = sim.strategy
    holders = strategy, *strategy.jobs.values(), getattr(strategy, "topology", None)
    values = (each for holder in holders for each in attributes_of(holder).values())
    return any(isinstance(each, Schedule) and _had_other_factors(each, sim.round + 1) for each in values)


def _had_other_factors(schedule: Schedule, rounds: int) -> bool:
    classes = [each for each in type(schedule).__mro__ if issubclass(each, Schedule)]
    if all(len(each.__bases__) == 1 for each in classes):
        return False
    # Only the values show whether a user's `__call__` has reached such a copy by `super()`.
    try:
        factors = _factors(schedule, rounds)
        if factors != _factors(schedule, rounds):  # they are random
            return False
        with ExitStack() as undo:
            for each in reversed(classes):
                if "__call__" not in vars(each):
                    each.__call__ = inspect.getattr_static(each, "__call__")  # type: ignore[method-assign]
                    undo.callback(delattr, each, "__call__")
            return factors != _factors(schedule, rounds)
    except Exception:  # the user's code may raise anything
        return False


def _factors(schedule: Schedule, rounds: int) -> list[float]:
    """Return the factors without the warm-up, which was right."""
    other = copy.deepcopy(schedule)  # a call may change it
    other._fedsim_warmup = 0
    return [other(each) for each in range(rounds)]
