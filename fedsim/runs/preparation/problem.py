"""Prepares the problem of a run. Simulations, the checks of sweeps, servers and nodes all call this."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from torch import nn

from fedsim.communication.privacy import Privacy
from fedsim.core.errors import warn_once
from fedsim.core.randomness import Randomness
from fedsim.core.records.release_keys import DRAWN_NUMBERS
from fedsim.data.preprocessing.encoding import Encoding
from fedsim.data.preprocessing.fitting import Fit
from fedsim.pool import Pool
from fedsim.problems import LabelledProblem, Problem
from fedsim.problems.architectures import each_model
from fedsim.problems.checks.further_outputs import numbered_as
from fedsim.problems.given.options import GivenSplit
from fedsim.problems.labelled import set_sorts_names
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import gradients_of
from fedsim.problems.uses.optimized_copies import try_optimizer
from fedsim.problems.uses.run_needs import Arithmetic, RunNeeds, keep_split, take_needs
from fedsim.problems.uses.splits import split_seed
from fedsim.runs.limits import load_continuable
from fedsim.runs.preparation.convolutions import offer_convolutions
from fedsim.runs.provenance.initial_tests import split_to_keep
from fedsim.runs.trained.saved_encoding import has_started, prepare_encoded, read_saved
from fedsim.strategy import Strategy
from fedsim.training.native import kernel_for


def needs_of(strategy: Strategy) -> RunNeeds:
    """Return what the local rules of a strategy need from a problem."""
    rules = strategy.jobs.values()
    return RunNeeds(
        trains_below_adapters=any(getattr(rule, "replaces_adapters", False) for rule in rules),
        keeps_all_layers=any(rule.keeps_all_layers for rule in rules),
        trains_singly={rule.batch_size for rule in rules} == {1},
    )


def is_private(strategy: Strategy, privacy: Privacy) -> bool:
    """Return whether a run adds noise for differential privacy."""
    return privacy.active or strategy.adds_noise


def arithmetic_of(pool: Pool) -> Arithmetic:
    """Return the fastest code of a pool."""
    is_cpu = pool.device == "cpu"
    return Arithmetic(winograd=is_cpu and kernel_for(pool.kernel) == "native", flushes_subnormals=is_cpu)


def prepare_problem(
    problem: Problem, strategy: Strategy, arithmetic: Arithmetic, clients: int, randomness: Randomness, initial: Any,
    resumed: Any, fit: Fit, split: GivenSplit | None = None,
) -> None:  # fmt: skip
    """Prepare a problem for a strategy. Nodes get the server's ``split``; also see :func:`prepare_encoded`."""
    if isinstance(problem, Supervised):
        take_needs(problem, needs_of(strategy))
        keep_split(problem, split or split_to_keep(problem, clients, randomness.seed, initial, resumed))
    if isinstance(problem, LabelledProblem):
        has_drawn_numbers = isinstance(resumed, Path) and DRAWN_NUMBERS in load_continuable(resumed).manifest
        set_sorts_names(problem, not has_drawn_numbers)
    with numbered_as(_encoding_of(resumed)):
        prepare_encoded(problem, clients, randomness, initial, resumed, fit)
    if not isinstance(resumed, Path) and (seed := split_seed(problem)) is not None and split is None:
        warn_once(f"initial={initial}: takes partition.seed={seed} from its run, to hold out the same examples")
    if arithmetic.winograd:
        offer_convolutions(problem, strategy)
    if arithmetic.flushes_subnormals:
        _flush_subnormals(problem)
    for rule in strategy.jobs.values():
        try_optimizer(rule, problem)


def _encoding_of(resumed: Any) -> Encoding | None:
    """Return the encoding whose classes a resumed run keeps; None for a new run."""
    if not has_started(resumed):
        return None
    saved = read_saved(resumed)
    return Encoding() if saved is None else saved.encoding


def _flush_subnormals(problem: Problem) -> None:
    """Let the backward pass of LSTM layers treat subnormal numbers as zero, until the next preparation.

    Gradients vanish on their way back through time, and Intel's processors are very slow on the smallest floats.
    """
    for own, _ in each_model(problem):
        if isinstance(own, Supervised):
            flat = gradients_of(own).flat
            flat.flushes_subnormals = any(isinstance(part, nn.LSTM) for part in flat.module.modules())
