"""Prepares the problem of a run. Simulations, the checks of sweeps, servers and nodes all call this."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from fedsim.core.errors import FedsimError
from fedsim.core.randomness import Randomness
from fedsim.pool import Pool
from fedsim.problems import Problem
from fedsim.problems.gradients.graphs import IN_LSTM
from fedsim.problems.optimized_copies import try_optimizer
from fedsim.problems.run_needs import Arithmetic, RunNeeds, take_needs
from fedsim.problems.supervised import Supervised
from fedsim.runs.loading import load
from fedsim.runs.preparation.convolutions import WINOGRAD, offer_convolutions
from fedsim.runs.preparation.norms import MANUAL_NORMS
from fedsim.runs.preparation.subnormals import FLUSHED_SUBNORMALS, flush_subnormals
from fedsim.runs.trained.saved_encoding import prepare_encoded
from fedsim.strategy import Strategy
from fedsim.training.native import kernel_for

__all__: list[str] = []


def needs_of(strategy: Strategy) -> RunNeeds:
    """Return what the local rules of a strategy need from a problem."""
    rules = strategy.jobs.values()
    return RunNeeds(
        trains_below_adapters=any(getattr(rule, "replaces_adapters", False) for rule in rules),
        keeps_all_layers=any(rule.keeps_all_layers for rule in rules),
        trains_singly={rule.batch_size for rule in rules} == {1},
    )


def arithmetic_of(pool: Pool, resumed: Any) -> Arithmetic:
    """Return the fastest code of a pool, or that with which the run in the directory ``resumed`` began."""
    is_cpu = pool.device == "cpu"
    has_kernel = is_cpu and kernel_for(pool.kernel) == "native"
    if isinstance(resumed, Path):
        with suppress(FedsimError):  # a missing or damaged run is rejected later
            manifest = load(resumed).manifest
            return Arithmetic(
                norms_by_autograd=not manifest.get(MANUAL_NORMS),
                winograd=has_kernel and bool(manifest.get(WINOGRAD)),
                flushes_subnormals=is_cpu and manifest.get(FLUSHED_SUBNORMALS, False),
            )
    return Arithmetic(winograd=has_kernel, flushes_subnormals=is_cpu and IN_LSTM)


def prepare_problem(
    problem: Problem, strategy: Strategy, arithmetic: Arithmetic, clients: int, randomness: Randomness, initial: Any,
    resumed: Any,
) -> None:  # fmt: skip
    """Prepare a problem for a strategy; the last four arguments are those of :func:`prepare_encoded`."""
    if isinstance(problem, Supervised):
        take_needs(problem, needs_of(strategy), arithmetic)
    prepare_encoded(problem, clients, randomness, initial, resumed)
    if arithmetic.winograd:
        offer_convolutions(problem, strategy)
    if arithmetic.flushes_subnormals:
        flush_subnormals(problem, arithmetic.flushes_subnormals)
    for rule in strategy.jobs.values():
        try_optimizer(rule, problem)
