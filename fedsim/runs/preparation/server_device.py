"""Decides whether the server of a run computes on the GPU of its pool, or in main memory.

The choice changes the last bits of results. So it follows from the parts of the run and the size of the GPU, never from
the free memory, and a resumed run keeps it.

Code that was written for main memory may mix in tensors of the CPU, or call ``.numpy()``. Therefore every part that
gets the server's tensors must declare ``works_on_any_device = True`` in its own class. Problems and local rules only
need this if they override a method that gets such tensors.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch

from fedsim.core.errors import FedsimError
from fedsim.core.records.gpu_keys import SERVER_DEVICE
from fedsim.core.tensors.gpu import available_device
from fedsim.core.tensors.gpu_memory import gpu_memory
from fedsim.core.user_code.introspection import Overridable, is_fedsim
from fedsim.core.user_code.shortcuts import ending_override
from fedsim.core.vectors import CPU
from fedsim.pool import InlinePool
from fedsim.problems.supervised import Supervised
from fedsim.runs.limits import load_continuable
from fedsim.runs.parts import find
from fedsim.runs.preparation.memory import server_bytes
from fedsim.simulation.engine import Simulation

DECLARATION = "works_on_any_device"

DECLARING_PARTS = ("strategy", "aggregator", "server", "selection", "compression", "privacy", "attack")

METHODS_OF_PROBLEM = ("evaluate", "evaluate_clients", "example_losses")
METHODS_OF_RULE = ("untrained_payload", "planned_work")
"""The methods that get the server's tensors."""

LARGEST_SHARE = 0.5
"""The share of a GPU that the server's vectors may take. The training and the clients' states need the rest."""


class ServerDevice(NamedTuple):
    """Where the server of a run keeps its tensors."""

    device: torch.device
    why_not_gpu: str = ""
    """Why this is main memory; empty if the pool has no GPU."""

    def identity(self) -> dict[str, str]:
        """Return the entry for the run's identity; none for main memory."""
        return {} if self.device == CPU else {SERVER_DEVICE: self.device.type}

    def apply(self, sim: Simulation) -> None:
        """Put the server of a run on the device, and give the run the line for its log."""
        if self.device != CPU:
            sim.move_server(self.device)
            sim.remarks = [*sim.remarks, f"the server runs on {self.device}, because all its parts work on any device"]
        elif self.why_not_gpu:
            sim.remarks = [*sim.remarks, f"the server runs in main memory, because {self.why_not_gpu}"]


def choose_server_device(sim: Simulation, observer: Any, resumed: Any) -> ServerDevice:
    """Return the device for the server of a prepared run.

    Args:
        sim: the run.
        observer: the argument of :func:`fedsim.simulate`.
        resumed: the directory of the run if it is resumed, otherwise None.

    Raises:
        ConfigError: if this machine lacks the pool's GPU.
    """
    if sim.pool.device == "cpu":
        return ServerDevice(CPU)
    if reason := next(_obstacles(sim, observer), ""):
        return ServerDevice(CPU, reason)
    if sim.pool.device.startswith("cuda"):
        available_device("pool.device", sim.pool.device)
    device = torch.empty(0, device=sim.pool.device).device  # with its number, as tensors state it
    if resumed is not None:
        return ServerDevice(device) if _began_on_gpu(resumed) else ServerDevice(CPU, "the run has begun there")
    needed, capacity = server_bytes(sim), gpu_memory(device).capacity
    if needed > LARGEST_SHARE * capacity:
        return ServerDevice(CPU, f"it needs about {needed / 1e9:,.1f} GB, and the GPU has {capacity / 1e9:,.1f} GB")
    return ServerDevice(device)


def _began_on_gpu(folder: Any) -> bool:
    execution = None
    if isinstance(folder, Path):
        with suppress(FedsimError):  # `check_resumable` says what is wrong
            execution = load_continuable(folder).manifest.get("execution")
    return isinstance(execution, dict) and SERVER_DEVICE in execution


def _obstacles(sim: Simulation, observer: Any) -> Iterator[str]:
    """Yield the reasons why the server must stay in main memory."""
    if not isinstance(sim.pool, InlinePool):
        yield "only the inline pool shares its GPU with the server"
    elif not sim.pool.server_on_gpu:
        yield "of pool.server_on_gpu=false"
    elif type(sim.pool) is not InlinePool and not _declares(sim.pool):
        yield _undeclared(sim.pool)
    for name in DECLARING_PARTS:
        for part in find(sim, name):
            yield from _obstacles_of_part(part)
    if not _declares(sim.problem):
        if isinstance(sim.problem, Supervised):
            yield from _overrides(sim.problem, METHODS_OF_PROBLEM)
        else:
            yield _undeclared(sim.problem)
    for rule in sim.strategy.jobs.values():
        yield from _overrides(rule, METHODS_OF_RULE)
    if observer is not None and not (_declares(observer) or is_fedsim(str(getattr(observer, "__module__", "")))):
        yield f"the observer {_undeclared(observer)}"


def _obstacles_of_part(part: Any) -> Iterator[str]:
    kind = type(part)
    if not _declares(part):
        yield _undeclared(part)
    elif is_fedsim(kind.__module__):  # its declaration does not cover the user's functions
        methods = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("__")}
        methods -= vars(Overridable).keys()
        if found := ending_override(part, methods, described=kind.__mro__):
            yield f"a function was assigned to {found}"


def _overrides(part: Any, methods: tuple[str, ...]) -> Iterator[str]:
    if not _declares(part) and (found := ending_override(part, methods)):
        yield f"{found} gets the server's tensors, and {_undeclared(part)}"


def _declares(part: Any) -> bool:
    """Return whether an object or its own class has the declaration. Those of base classes do not count."""
    of_class = vars(type(part)).get(DECLARATION, False)
    return bool(getattr(part, "__dict__", {}).get(DECLARATION, of_class))


def _undeclared(part: Any) -> str:
    name = part.__name__ if inspect.isroutine(part) else type(part).__name__
    return f"{name} does not declare {DECLARATION} = True"
