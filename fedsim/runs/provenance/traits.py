"""Entries of a manifest that reports need to group and name runs, and that they cannot tell from the settings."""

from __future__ import annotations

import contextlib
import hashlib
import re
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from fedsim.client import LocalSGD
from fedsim.core.records.release_keys import EXACT_SUMS
from fedsim.core.user_code.introspection import argument_defaults
from fedsim.local_rules.terms import terms_of
from fedsim.problems import LabelledProblem, Problem, convex
from fedsim.problems.labelled import data_facts
from fedsim.problems.uses.splits import split_entries
from fedsim.runs.parts import PARTS, find
from fedsim.runs.provenance.initial_privacy import as_identity
from fedsim.runs.provenance.loaded_data import EXAMPLES
from fedsim.runs.provenance.python_models import LAYERS, has_own_module
from fedsim.runs.settings import is_command
from fedsim.simulation.engine import Simulation
from fedsim.strategy import Reference

LABELS = "labels_sha256"
"""Key of a manifest: hashes that show whether a user's training and test examples have changed, with any encoding."""


def traits_of(sim: Simulation, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return entries of a manifest.

    They are ``unused``, the settings and groups without effect; ``method``, the name of the strategy's class;
    ``reference``, which is ``pooled``, ``separate`` or None; ``known_solution``; ``hub_commit``;
    ``initial_privacy``; ``gradients_per_step``, which is None unless it is declared for all tasks; ``counts_passes``
    if the clock may charge more than that; ``step_terms``;
    ``data_use``; ``examples_sha256``; ``labels_sha256``; and for a module from Python a hash of its layers.
    """
    traits: dict[str, Any] = {"unused": _unused(sim, config), "method": type(sim.strategy).__name__, "reference": None}
    if isinstance(sim.strategy, Reference):
        traits["reference"] = "pooled" if sim.strategy.pools_examples else "separate"
    traits["known_solution"] = has_known_solution(sim.problem)
    traits["gradients_per_step"] = _gradients_per_step(sim.strategy.jobs.values())
    if sim.tasks.preparation.task_work.further.jobs:
        traits["counts_passes"] = True
    traits["step_terms"] = sorted(terms_of(sim.strategy.jobs.values()))
    if isinstance(sim.problem, LabelledProblem):
        traits |= _data_traits(sim.problem)
    if sim.channel.is_summed:
        traits[EXACT_SUMS] = True
    traits |= as_identity(sim.channel.inherited)
    return traits | model_traits(sim.problem, config)


def _unused(sim: Simulation, config: Mapping[str, Any]) -> list[str]:
    """Return the keys of the settings and groups that have no effect in a run."""
    owners = [
        sim.system,
        *(each for name in PARTS if PARTS[name].owner in (None, "channel") for each in find(sim, name)),
    ]
    unused = {key for each in owners if hasattr(each, "unused_settings") for key in each.unused_settings()}
    for name, place in PARTS.items():
        # A configuration of the command line has all groups, also those that the constructor of their owner lacks.
        if name in config and place.owner in PARTS and is_command(config):
            accepted = any(name in argument_defaults(type(owner)) for owner in find(sim, place.owner))
            if not accepted or place.owner in unused:
                unused.add(name)
    return sorted(unused)


def _data_traits(problem: LabelledProblem) -> dict[str, Any]:
    traits, facts = split_entries(problem), data_facts(problem)
    if entry := facts.use.entry:
        traits["data_use"] = entry
    if examples := facts.examples_sha256:
        traits[EXAMPLES] = examples
    if labels := facts.labels_sha256:
        traits[LABELS] = labels.split()
    return traits


def model_traits(problem: Problem, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the entries of :func:`traits_of` that describe the model."""
    traits: dict[str, Any] = {}
    if commit := getattr(getattr(problem, "interface", None), "hub_commit", ""):
        traits["hub_commit"] = commit
    if has_own_module(config) and (module := problem.loaded_module(problem.initial())) is not None:
        layers = re.sub(r"0x[0-9a-f]+", "", repr(module))  # addresses differ between processes
        traits[LAYERS] = hashlib.sha256(layers.encode(errors="replace")).hexdigest()
    return traits


def _gradients_per_step(rules: Iterable[LocalSGD]) -> int | None:
    """Return how many gradients the tasks of all rules compute for each step; None if there is no such number."""
    counts = set()
    with contextlib.suppress(Exception):  # a user's rule may only work for the clients of its run
        for rule in rules:
            counts.add(0 if np.any(rule.extra_gradients(np.array([1]))) else int(rule.gradients_per_step))
        return (counts.pop() or None) if len(counts) == 1 else None
    return None


def has_known_solution(problem: Problem) -> bool:
    """Return whether a problem is one of fedsim's with an exact solution, or extends one."""
    return any(each.__module__.startswith(convex.__name__) for each in type(problem).__mro__)
