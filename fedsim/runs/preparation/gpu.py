"""Tells the user of a GPU that a run leaves idle, and of a setting that needs one."""

from __future__ import annotations

import torch

from fedsim.core.errors import warn_once
from fedsim.problems.supervised import Supervised
from fedsim.simulation.engine import Simulation
from fedsim.simulation.large_models import large_bytes


def note_unused_gpu(sim: Simulation) -> None:
    """Warn if a large model trains on the CPU of a machine with a GPU, or if a CPU has ``deterministic=false``."""
    if sim.pool.device != "cpu":
        return
    if not sim.pool.deterministic:  # no error: the server of a deployment may have a CPU, and its nodes GPUs
        warn_once("pool.deterministic=false: has no effect on a CPU; leave it out, or add pool.device=cuda")
    if not (isinstance(sim.problem, Supervised) and large_bytes(sim.layout)):  # first, as the search loads a driver
        return
    if torch.cuda.is_available():
        warn_once("This large model trains on the CPU, although the machine has a GPU. To use it, set pool.device=cuda")
    elif torch.backends.mps.is_available():
        warn_once("This large model trains on the CPU, because fedsim does not support this machine's Apple GPU")
