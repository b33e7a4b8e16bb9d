"""Adapts today's objects to a run that an earlier release began."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from typing_extensions import override

from fedsim.communication.privacy import Accountant
from fedsim.core.introspection import is_fedsim
from fedsim.core.special_cases import (
    BROADCAST,
    CONVERTED_TEXT,
    EQUAL_GRAPHS,
    HIDDEN_SCHEDULE,
    IGNORED_CLASS,
    LOST_PAIRS,
    MISREAD_GRAPH,
    SLICED_MASK,
    SWAPPED_ADAPTER,
    TRIED_STATISTICS,
    UNPADDED,
)
from fedsim.data.batches import tensors_in
from fedsim.devices.edges import EdgeFile
from fedsim.legacy.old_runs import bypasses, checkpoints, clock, gossip, schedules
from fedsim.optimizers.from_torch import TorchOptimizer, texts_for_false
from fedsim.problems.flops.counter import FlopCounter
from fedsim.problems.flops.lengths import held_tensors, source
from fedsim.problems.scoring.metrics import is_of_sklearn
from fedsim.problems.supervised import Supervised
from fedsim.runs import Run
from fedsim.runs.grouping.corrections import BY_SPECIAL_CASE, PARAMETERS, RULED_OUT, began_in, corrections_since
from fedsim.runs.preparation.flops import prepare_flops
from fedsim.simulation.accounts import Account, AccountedRun
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state import logger
from fedsim.strategy import Peers
from fedsim.topology import Topology


class OldRun:
    """The steps of a resume that depend on the release that began ``run``."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._accountant: Accountant | None = None

    def is_before(self, *release: int) -> bool:
        """Return whether the run is known to have begun before a release."""
        return () < began_in(self._run) < release

    def prepare_clock(self, sim: Simulation) -> None:
        """Give a simulation the rules for virtual time that the run began with."""
        if self.is_before(0, 4):
            clock.prepare_clock(sim, self._run)
        elif self.is_before(0, 11) and _missed_graph_sizes(self._run, sim.problem):
            prepare_flops(sim)
        else:
            prepare_flops(sim, self._run.path)

    @contextmanager
    def restoring(self, sim: Simulation, state: dict[str, Any]) -> Iterator[None]:
        """Context in which ``sim`` can restore the state from one of the run's checkpoints."""
        self._accountant = checkpoints.outdated_accountant(sim, state)
        is_before_0_8 = "special_cases" not in state
        with checkpoints.restoring(sim, state):
            yield
        if self.is_before(0, 8):
            gossip.find_repeated_steps(sim, is_old_checkpoint=is_before_0_8)
        bypasses.recover(sim, state, self._run)

    def announce(self, sim: Simulation) -> dict[str, Any]:
        """Correct the epsilon of the restored ``sim``, and warn of each result that was corrected since it began.

        Returns:
            Entries for the run's identity, by which reports come to the same warnings.
        """
        if self._accountant is not None:
            checkpoints.correct(sim, self._accountant)
        sharing = sim.problem.sharing
        size = sim.layout.size if sharing is None else sharing.parameter_count
        entries: dict[str, Any] = {RULED_OUT: absent} if (absent := _absent_from_graphs(sim)) else {}
        if self.is_before(0, 9) and _misread_graph(self._run, sim):
            sim.special_cases.add(MISREAD_GRAPH)  # for further resumes, which find the new hash
        if MISREAD_GRAPH in sim.special_cases:
            entries[MISREAD_GRAPH] = True
        if self.is_before(0, 10):
            entries |= dict.fromkeys(_corrected_measures(sim.problem), True)
        if self.is_before(0, 11):
            entries |= dict.fromkeys(_corrected_steps(self._run, sim.problem), True)
        was_saved_by_0_9 = str(self._run.manifest.get("fedsim")).startswith("0.9.")
        if HIDDEN_SCHEDULE in self._run.manifest or (was_saved_by_0_9 and schedules.had_hidden_schedule(sim)):
            entries[HIDDEN_SCHEDULE] = True
        was_saved_by_0_10 = str(self._run.manifest.get("fedsim")).startswith("0.10.")
        for case in _measures_broken_in_0_10(sim.problem):
            if was_saved_by_0_10 or case in self._run.manifest:
                entries[case] = True
        if began_in(self._run) == (0, 12, 0) and _gives_text_for_false(sim):
            entries[CONVERTED_TEXT] = True
        run = replace(self._run, manifest={**self._run.manifest, **entries}, in_memory={PARAMETERS: size})
        known = corrections_since(run)
        for each in known:
            logger.warning("this run %s", each.mark)
        if self.is_before(0, 8):
            sim.add_account(
                _LaterMarks({case: each.mark for case, each in BY_SPECIAL_CASE.items() if each not in known})
            )
        return entries


class _LaterMarks(Account):
    """Warns of a corrected result as soon as the run meets its special case."""

    def __init__(self, marks: dict[str, str]) -> None:
        self._marks = marks

    @override
    def on_instant_end(self, sim: AccountedRun) -> None:
        for case in sorted(sim.special_cases & self._marks.keys()):
            logger.warning("this run %s", self._marks.pop(case))


def _misread_graph(run: Run, sim: Simulation) -> bool:
    """Return whether a run began with other edges than its file with ``%`` comments has. Only then its hash differs."""
    file = getattr(sim.strategy, "topology", None)
    if not (isinstance(file, EdgeFile) and file._fedsim_percent_lines):
        return False
    return bool(run.manifest.get("traces", {}).get(type(file).__name__, file.sha256) != file.sha256)


def _corrected_steps(run: Run, problem: object) -> list[str]:
    """Return the special cases of detectors, masks and graphs, which releases before 0.11.0 got wrong."""
    cases = {
        TRIED_STATISTICS: getattr(problem, "_fedsim_restored_buffers", False),
        SLICED_MASK: getattr(problem, "_fedsim_keeps_channel", False),
        EQUAL_GRAPHS: EQUAL_GRAPHS in run.manifest or _missed_graph_sizes(run, problem),
    }
    return [case for case, applies in cases.items() if applies]


def _missed_graph_sizes(run: Run, problem: object) -> bool:
    """Return whether a run's FLOPs were counted without the tensors within objects, although their sizes matter."""
    if "pass_flops" not in run.manifest or EQUAL_GRAPHS in run.manifest or not isinstance(problem, Supervised):
        return False
    examples, rows = source(problem)
    batch = examples.read(rows[:1])
    has_objects = len(list(held_tensors(batch))) > len(list(tensors_in(batch)))
    return has_objects and len(FlopCounter(problem).lengths.polynomial) > 1


def _absent_from_graphs(sim: Simulation) -> list[str]:
    """Return which of self-loops and edge weights no gossip step has had, if the topology is the user's."""
    strategy = sim.strategy
    if not isinstance(strategy, Peers) or is_fedsim(type(strategy.topology).__module__):
        return []
    if type(strategy.topology).mixing_matrix is not Topology.mixing_matrix:  # it may call `metropolis` with any graph
        return []
    from scipy.sparse import coo_array

    has_loops = has_weights = False
    try:
        topology = copy.deepcopy(strategy.topology)  # a call may change it
        for step in range(max(strategy.gossip_steps, strategy.finished, 1)):
            graph = coo_array(topology.adjacency(sim.clients, sim.rng("topology", step)))
            has_loops |= bool(graph.diagonal().any())
            has_weights |= not set(graph.data.tolist()) <= {0, 1}
    except Exception:  # the user's code may raise anything
        return []
    lacking = []
    if not has_loops:
        lacking.append("self-loops")
    if not has_weights:
        lacking.append("edge weights")
    return lacking


def _gives_text_for_false(sim: Simulation) -> bool:
    """Return whether an optimizer function gets a text such as ``no``, which 0.12.0 has replaced by false."""
    optimizers = [getattr(rule, "optimizer", None) for rule in sim.strategy.jobs.values()]
    return any(texts_for_false(each, each.make) for each in optimizers if isinstance(each, TorchOptimizer))


def _measures_broken_in_0_10(problem: object) -> list[str]:
    """Return the special cases of a prepared problem's loss and metrics, which only release 0.10.0 got wrong."""
    if not isinstance(problem, Supervised):
        return []
    functions: list[Any] = [each.function for each in problem._metrics.values()]
    adapters = [each for each in functions if getattr(each, "func", None) and not isinstance(each, partial)]
    cases = {
        LOST_PAIRS: problem._fedsim_keeps_pairs,
        SWAPPED_ADAPTER: any(is_of_sklearn(each.func) for each in adapters),
    }
    return [case for case, applies in cases.items() if applies]


def _corrected_measures(problem: object) -> list[str]:
    """Return the special cases of a prepared problem's loss and metrics, which releases before 0.10.0 got wrong."""
    if not isinstance(problem, Supervised):
        return []
    metrics = problem._metrics.values()
    cases = {
        BROADCAST: problem._fedsim_was_broadcast,
        IGNORED_CLASS: problem._label_fit.of_loss and any(each.is_named for each in metrics),
        UNPADDED: problem._fedsim_evaluates_singly,
    }
    return [case for case, applies in cases.items() if applies]
