"""Tells the user of a GPU that a run leaves idle, of a setting that needs one, and of its failures at the server."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import torch

from fedsim.core.errors import warn_once
from fedsim.core.records.special_cases import NOT_DETERMINISTIC
from fedsim.core.tensors.gpu_errors import forget_shown_warnings, needing_memory, on_alert
from fedsim.problems.supervised import Supervised
from fedsim.problems.uses.server_examples import ExamplesAtServer
from fedsim.simulation.engine import Simulation
from fedsim.simulation.tasks.large_models import large_bytes


def note_unused_gpu(sim: Simulation) -> None:
    """Warn if a large model trains on the CPU of a machine with a GPU, or if a CPU has a setting for a GPU."""
    if sim.pool.device != "cpu":
        return
    if not sim.pool.deterministic:  # no error: the server of a deployment may have a CPU, and its nodes GPUs
        warn_once("pool.deterministic=false: has no effect on a CPU; leave it out, or add pool.device=cuda")
    if sim.pool.graphs:
        warn_once("pool.graphs=true: has no effect on a CPU; leave it out, or add pool.device=cuda")
    if not (isinstance(sim.problem, Supervised) and large_bytes(sim.layout)):  # first, as the search loads a driver
        return
    if torch.cuda.is_available():
        warn_once("This large model trains on the CPU, although the machine has a GPU. To use it, set pool.device=cuda")
    elif torch.backends.mps.is_available():
        warn_once("This large model trains on the CPU, because fedsim does not support this machine's Apple GPU")


@contextmanager
def watching_gpu(sim: Simulation) -> Iterator[None]:
    """Context of a run, which reports if the server's GPU is missing, not deterministic or full."""
    if sim.pool.device != "cpu" and sim.pool._assistance().device is None:
        warn_once(
            f"pool.device={sim.pool.device}: only the workers have GPUs, so evaluations and the server's passes use "
            "the CPU; to change this, start the run on a node with a GPU"
        )
    with ExitStack() as stack:
        if sim.pool.device != "cpu":
            forget_shown_warnings()
            stack.enter_context(on_alert(partial(sim.note_case, NOT_DETERMINISTIC)))
        remedy = "lower cohort or clients, or take pool=ray, whose server runs in main memory"
        stack.enter_context(needing_memory(sim.layout.device, "the server's vectors", remedy))
        if isinstance(examples := sim.examples_at_server, ExamplesAtServer):
            # Backward passes and optimizers run in the strategy's code, so only the whole run contains them.
            remedy = (
                "set a small problem.micro_batch, and give each gradient fewer rows (FedDF: strategy.server_batch_size)"
            )
            stack.enter_context(needing_memory(examples.device, "the passes over the server's examples", remedy))
            stack.enter_context(examples.backward_flags)
        yield
