"""Gives a run the FLOPs of its model, if its time follows from them: counted, given, or stored by the same run."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedsim.client import LocalSGD, PlannedTask
from fedsim.communication.example_privacy import ExampleNoise
from fedsim.core.checks import check_number
from fedsim.core.errors import ConfigError, error_text, warn_once
from fedsim.devices.flop_compute import FlopCompute
from fedsim.problems import Problem
from fedsim.problems.architectures import architectures_of, trains_part, with_architecture
from fedsim.problems.flops.counter import FlopCounter, OutputCounter, PassFlops
from fedsim.problems.flops.lengths import Lengths
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.uses.trainer_copies import problem_of_job
from fedsim.runs.loading import load
from fedsim.simulation.engine import Simulation
from fedsim.simulation.tasks.submodels import job_of
from fedsim.simulation.tasks.task_flops import Counts, ModelFlops, TaskFlops, declared_work

_REMEDY = "give those of a forward and backward pass of one example, such as compute.flops=1e8"


def prepare_flops(sim: Simulation, resumed: Any = None) -> None:
    """Give the compute model and the tasks the operations of the model, if the time depends on them.

    Args:
        sim: the simulation.
        resumed: the directory of a run that goes on. It keeps its counts, which another version of torch might change.

    Raises:
        ConfigError: if they cannot be counted.
    """
    compute, jobs, problem = sim.system.compute, sim.strategy.jobs, sim.problem
    if caveat := compute.caveat():
        warn_once(caveat)
    if not (isinstance(compute, FlopCompute) and compute.counts_flops and jobs):
        return
    job, manifest = "train" if "train" in jobs else next(iter(jobs)), _manifest(resumed)
    rule = jobs[job]
    if compute.flops:
        counts = _given(sim, compute.flops)
    else:
        counts = _stored(manifest.get("pass_flops"), resumed) or _counted_flops(sim, rule)
    layout = gradients_of(problem).flat.layout if isinstance(problem, Supervised) else problem.layout
    at_once = problem.micro_batch if isinstance(problem, Supervised) else None
    is_private = isinstance(sim.channel.privacy, ExampleNoise)  # each example needs a gradient of its own
    sim.tasks.preparation.flops = flops = TaskFlops(problem, layout, counts, 1 if is_private else at_once)
    flops.weights = compute._cost_weights()
    if flops.weights is not None:
        flops.outputs = _stored(manifest.get("pass_outputs"), resumed) or _counted(sim, rule, OutputCounter)[0]
    batches = _mean_batches(sim, rule, flops)
    compute.use_flops(flops.unit, batches)
    if flops.weights is not None and (several := architectures_of(problem)):
        own = [_mean_batches(sim, rule, flops, job_of(job, number)) for number in range(len(several))]
        flops.shares = np.array(own)[sim.architecture_of, np.arange(sim.clients)] / batches
    sim.system._check_pace()


def device_traits(sim: Simulation) -> dict[str, Any]:
    """Return a manifest's ``flops``, ``pass_flops``, ``pass_outputs`` and ``compute_caveat``, if a run has them."""
    compute, flops = sim.system.compute, sim.tasks.preparation.flops
    traits: dict[str, Any] = {"compute_caveat": caveat} if (caveat := compute.caveat()) else {}
    if isinstance(compute, FlopCompute) and compute.counts_flops:
        traits["flops"] = compute.counted._asdict()
        if flops is not None and not compute.flops:
            traits["pass_flops"] = _as_stored(flops.counts)
            if flops.outputs is not None:
                traits["pass_outputs"] = _as_stored(flops.outputs)
    return traits


def _as_stored(counts: Counts) -> dict[str, Any]:
    model, *of_jobs = (
        {kind: each._asdict() for kind, each in costs.items()} for costs in (counts.model, *counts.of_jobs.values())
    )
    lengths = {"padding": counts.lengths.padding, "polynomial": list(counts.lengths.polynomial)}
    return {"model": model, "jobs": dict(zip(counts.of_jobs, of_jobs, strict=True)), **lengths}


def _given(sim: Simulation, flops: float) -> Counts:
    """Return the costs for ``compute.flops``. A forward pass, and each half of a backward pass, takes a third."""

    def costs(flops: float) -> ModelFlops:
        thirds = {"gradient": flops, "loss": flops / 3, "input_gradient": 2 * flops / 3}
        return {kind: PassFlops(0.0, each) for kind, each in thirds.items()}

    narrowings = sim.tasks.preparation.narrowings
    return Counts(costs(flops), {job: costs(flops * each.work) for job, each in narrowings.items()}, Lengths())


def _counted(sim: Simulation, main: LocalSGD, counter_class: type[FlopCounter]) -> tuple[Counts, set[str]]:
    """Return the counts of the run's models, and the names of the products that they leave out."""
    problem, jobs = sim.problem, sim.strategy.jobs
    kinds = ["gradient", "loss"]
    if any(rule.changes_examples for rule in jobs.values()):
        kinds.append("input_gradient")
    if problem.sharing is not None and problem.sharing.private_parameters:
        kinds += ["private_gradient", "shared_gradient"]
    largest = next((number for number, each in enumerate(architectures_of(problem)) if each.work == 1), None)
    counter = counter_class(with_architecture(problem, largest), _adapters(problem, main))
    of_jobs: dict[str | None, ModelFlops] = {}
    try:
        model = {kind: counter.count(kind) for kind in kinds}
        for job, rule in jobs.items():
            if trains_part(rule) or (rule is not main and _adapters(problem, rule)):
                trained = problem_of_job(problem, rule) if trains_part(rule) else problem
                other = counter_class(trained, _adapters(problem, rule), like=counter)
                of_jobs[job] = {kind: other.count(kind) for kind in kinds}
    except Exception as error:  # user code may raise anything
        reason = error_text(error)
        raise ConfigError(f"compute.flops=null: the FLOPs cannot be counted ({reason}); {_REMEDY}") from error
    return Counts(model, of_jobs, counter.lengths), counter.uncounted


def _counted_flops(sim: Simulation, main: LocalSGD) -> Counts:
    counts, uncounted = _counted(sim, main, FlopCounter)
    if not counts.model["gradient"].of(1, 1):
        name = type(sim.problem).__name__
        raise ConfigError(
            f"compute.flops=null: {name} computes no matrix product whose FLOPs can be counted; {_REMEDY}"
        )
    if uncounted:
        names = ", ".join(sorted(uncounted))
        warn_once(f"compute.flops=null: the FLOPs of {names} are not counted, so times are too short; {_REMEDY}")
    return counts


def _adapters(problem: Problem, rule: LocalSGD) -> Any:
    return getattr(rule, "low_rank_adapters", lambda layout: None)(problem.layout)


def _manifest(resumed: Any) -> Mapping[str, Any]:
    with contextlib.suppress(ConfigError):  # a directory without a run is rejected later
        return load(resumed).manifest if isinstance(resumed, Path) else {}
    return {}


@contextlib.contextmanager
def _reading(resumed: Any) -> Iterator[None]:
    """Context in which an error means that the stored counts are damaged."""
    try:
        yield
    except (ConfigError, LookupError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{resumed}: its FLOPs are damaged ({error_text(error)}); run it again with overwrite=true"
        ) from None


def _stored(stored: Any, resumed: Any) -> Counts | None:
    def costs(stored: Any) -> ModelFlops:
        return {
            kind: PassFlops(*(check_number(name, stored[kind][name], minimum=0) for name in PassFlops._fields))
            for kind in ("gradient", "loss", *stored)
        }

    if stored is None:
        return None
    with _reading(resumed):
        model, polynomial = costs(stored["model"]), [check_number("polynomial", each) for each in stored["polynomial"]]
        check_number("gradient", model["gradient"].of(1, 1) * len(polynomial), above=0)
        padding = None if stored["padding"] is None else check_number("padding", stored["padding"])
        return Counts(model, {job: costs(each) for job, each in stored["jobs"].items()}, Lengths(padding, polynomial))


def _mean_batches(
    sim: Simulation, rule: LocalSGD, flops: TaskFlops | None, job: str | None = None
) -> NDArray[np.float64]:
    """Return the examples per gradient of each client's usual task, ``[clients]``, so that its expected time is exact.

    With ``flops``, these are the examples whose gradients cost as much as the task, with the model of ``job``.
    """
    if sim.problem is getattr(sim.strategy, "_clients", None):  # a Flower app reports its examples after each task
        return np.full(sim.clients, float(getattr(sim.strategy, "batch_size", 1)))
    steps = rule.batches_per_epoch(sim.samples)
    if not rule.redefines(LocalSGD, "local_steps"):  # a user's method may count its calls, or draw numbers
        steps = rule.local_steps(np.arange(sim.clients), sim.samples)
    examples = rule.examples(steps, sim.samples)
    if flops is None:
        return np.maximum(examples / np.maximum(steps, 1), 1.0)
    tasks = np.stack(np.broadcast_arrays(sim.samples, steps, examples, rule.extra_gradients(sim.samples)), axis=1)
    keys = tasks if flops.weights is None else np.hstack([tasks, flops.weights])
    _, clients, of_client = np.unique(keys, axis=0, return_index=True, return_inverse=True)
    means, per_step = [], rule.gradients_per_step
    for client, (samples, count, processed, extra) in zip(clients.tolist(), tasks[clients].tolist(), strict=True):
        task = PlannedTask(client, samples, count, processed, per_step, extra, flops.layout, {}, has_state=True)
        cost = flops.of_task(declared_work(rule, task), task, job, is_usual=True)
        means.append(cost / flops.unit.training / max(count * per_step + extra, 1) or 1.0)
    return np.array(means)[of_client.reshape(-1)]
