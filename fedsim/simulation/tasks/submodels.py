"""Converts between the whole model and the narrow model of a task, or its one architecture of several.

A narrow task is small from its download to its upload: attacks, noise and codecs act on the small vectors. What
outlasts the task has the size of the whole model, because the client's next task may have other units: the update that
the strategy gets, the client's state, and the feedback vectors of a codec. So strategies only see
vectors of the whole model. The job has a small module, layout and trainer of its own (``training/by_job.py``).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from fedsim.communication import Channel
from fedsim.core.errors import SimulationError
from fedsim.core.tensors.budget import loaded, tensor_of
from fedsim.core.tensors.device_copies import moved
from fedsim.federation import Task
from fedsim.problems.architecture_table import Architecture
from fedsim.problems.sharing import PRIVATE
from fedsim.simulation.state.run_state import RunState

if TYPE_CHECKING:
    from fedsim.problems.gradients.narrowing import Narrowing

HELD = "held"
"""Name of the mask ``[d]`` in the update of a narrow task."""


def job_of(job: str, architecture: int) -> str:
    """Return the name of the job that trains a strategy's job in one of several architectures."""
    return f"{job}.{architecture}" if architecture else job


class Submodel:
    """The numbers of the whole model ``[d]`` that one task trains.

    Args:
        sim: state of the run.
        narrowing: the model of the task's job.
        units: the task's units of each hidden layer.
    """

    def __init__(self, sim: RunState, narrowing: Narrowing | Architecture, units: tuple[Tensor, ...]) -> None:
        self._sim, self.layout, self.units = sim, narrowing.layout, units
        self.positions = moved(narrowing.positions(units), sim.layout.device)

    @classmethod
    def chosen_for(cls, sim: RunState, narrowing: Narrowing | Architecture, task: Task) -> Submodel:
        """Return the submodel with the units that the strategy chooses for a task that starts.

        Raises:
            SimulationError: unless these are as many different units as the narrow model has.
        """
        units = []
        for layer, (width, count) in enumerate(zip(narrowing.widths, narrowing.counts, strict=True)):
            given = np.asarray(sim.strategy.kept_units(sim, task, layer, width, count))
            kept = np.intersect1d(given, np.arange(width)).astype(np.int64)  # ascending
            if given.shape != (count,) or len(kept) != count:
                name = type(sim.strategy).__name__
                raise SimulationError(f"{name}.kept_units() must give {count} different units below {width}: {given}")
            units.append(torch.from_numpy(kept))
        return cls(sim, narrowing, tuple(units))

    def cut(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return named tensors in which those of shape ``[..., d]`` only have the task's numbers."""
        size, device = (self._sim.layout.size,), self.positions.device
        return {
            name: x.to(device).index_select(-1, self.positions) if x.shape[-1:] == size and name != PRIVATE else x
            for name, x in loaded(tensors).items()
        }

    def put_into(self, old: Mapping[str, Tensor], tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Undo :meth:`cut`. The other numbers are those of the tensor with the same name in ``old``, or else 0."""
        whole, device = loaded(tensors), self.positions.device
        for name, x in whole.items():
            if x.shape[-1:] == (self.layout.size,) and name != PRIVATE:
                others = tensor_of(old[name]) if name in old else x.new_zeros(*x.shape[:-1], self._sim.layout.size)
                whole[name] = others.to(device, x.dtype).index_copy(-1, self.positions, x.to(device))
        return whole

    def held(self) -> Tensor:
        """Return which numbers of the whole model the task has, ``[d]``."""
        return self.positions.new_zeros(self._sim.layout.size, dtype=torch.bool).index_fill_(0, self.positions, True)

    @contextmanager
    def channel(self, client: int) -> Iterator[Channel]:
        """Context with the run's channel for the task's vectors. Their feedback goes back into the client's."""
        whole = self._sim.channel
        own = whole.resized(self.layout)
        own.last_step = self.cut({"": whole.last_step})[""]
        own.budget = None
        old = whole.feedback_vectors.setdefault(client, {})
        own.feedback_vectors = {client: self.cut(old)}
        yield own
        for name, x in self.put_into(old, own.feedback_vectors[client]).items():
            whole._keep(old, name, x)
