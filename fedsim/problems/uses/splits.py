"""How a prepared problem has chosen its held-out examples, for manifests and for the nodes of a deployment."""

from __future__ import annotations

from typing import Any

from fedsim.problems.base import Problem
from fedsim.problems.examples.held_out import BY_EXAMPLE, SPLIT_SEED
from fedsim.problems.labelled import data_facts
from fedsim.problems.supervised import Supervised
from fedsim.problems.supervised_state.held_objects import examples_of, options_of


def split_seed(problem: Problem) -> int | None:
    """Return the seed of another run by which a problem has divided its examples; None if it took its own run's."""
    if not isinstance(problem, Supervised):
        return None
    return options_of(problem).split_seed(data_facts(problem).sha256)


def split_entries(problem: Problem) -> dict[str, Any]:
    """Return the entries of a manifest that say how a problem has chosen its held-out examples."""
    entries: dict[str, Any] = {}
    seed = split_seed(problem)
    if seed is not None:
        entries[SPLIT_SEED] = seed
    if isinstance(problem, Supervised) and examples_of(problem).holds_out_shared:
        entries[BY_EXAMPLE] = True
    return entries
