"""Lets an observer keep a part of a run, such as ``sim.evaluation``, and read it after the run.

A run holds its parts, so they hold it only :func:`~.state.weakly`. An observer therefore gets a *handle*: an object
with the attributes of the part that also holds the run. After its end, the run holds no handles, so there is no cycle.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

from fedsim.simulation.state.run_state import RunState

PARTS = ("evaluation", "tasks", "links")


@contextmanager
def handing_out(sim: Any) -> Iterator[None]:
    """From now on, the ``PARTS`` of a run are handles. Within the block they are made only once, which is faster."""
    attributes = vars(sim)
    sim._parts = {name: attributes.pop(name) for name in PARTS}
    attributes.update({name: getattr(sim, name) for name in PARTS})
    preparation = sim.tasks.preparation
    sim.tasks.preparation = _handle(preparation, sim)
    try:
        yield
    finally:
        sim.tasks.preparation = preparation
        for name in PARTS:
            del attributes[name]


def _handle(part: Any, sim: RunState) -> Any:
    kind: Any = type(part)
    handle = object.__new__(_with_slot(kind))
    handle.__dict__, handle._run = vars(part), sim
    return handle


@cache
def _with_slot(kind: type) -> Any:
    return type(kind.__name__, (kind,), {"__slots__": ("_run",), "__module__": kind.__module__})


class _NewHandle:
    """Makes a handle for each use of a part, unless the run has an attribute of this name."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, sim: Any, owner: type) -> Any:
        return self if sim is None else _handle(sim._parts[self.name], sim)


for _name in PARTS:
    setattr(RunState, _name, _NewHandle(_name))
