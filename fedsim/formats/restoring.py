"""Gives the state from an older checkpoint the entries that only a prepared run can supply.

Checkpoints changed their shape within format 2, so each function tests for the entry that it adds. Unlike the steps,
this module works with live objects, and lies above ``simulation``.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from typing_extensions import override

from fedsim.client.numbers import is_admm
from fedsim.communication.privacy import Accountant
from fedsim.core.records.special_cases import LARGER_ROUND
from fedsim.core.settings.descriptions import dotted_name
from fedsim.formats.deployments import upgrade_server_state
from fedsim.problems.sharing import declared_last
from fedsim.simulation.accounts.privacy_accounts import exceeds_budget
from fedsim.simulation.engine import Simulation
from fedsim.simulation.exchanges.links import Links
from fedsim.simulation.state.live_tasks import Status
from fedsim.simulation.state.run_state import logger
from fedsim.strategy import ClientTerms, Peers, Strategy
from fedsim.strategy.synchronous import StartedRound

_TERMS = {
    "_FedADMM__terms": "terms_of_theta",
    "_FedDyn__terms": "terms_of_total",
    "_FedPE__terms": "terms_of_total",
    "_Scaffold__terms": "terms_of_control",
}
"""Today's names of the ``ClientTerms`` of 0.7.0. In 0.6.0 they were all ``_terms``."""


class _UnsharedLinks(Links):
    """Before 0.3.0, a checkpoint has no state of the peers' links, because each message had the whole bandwidth."""

    @override
    def _between_clients(self, src: Any, dst: Any, nbytes: int) -> tuple[Any, Any]:
        return 0, self.sim.system.network.link(src, dst, nbytes)


@contextmanager
def restoring(sim: Simulation, state: dict[str, Any]) -> Iterator[None]:
    """Context in which ``sim`` can restore ``state``, which is changed. The privacy that it has spent still counts."""
    tasks = state["tasks"]
    lacks_waiting, is_before_0_8 = "waiting_states" not in tasks, "special_cases" not in state
    accountant = _accountant_of_format_1(sim, state)
    upgrade_server_state(state)
    _add_entries(sim, state)
    _rename_terms(sim.strategy, state["strategy"])
    _rename_compass_rate(sim.strategy, state["strategy"])
    if is_before_0_8:
        _add_last_penalty(sim, tasks)
    yield
    if is_before_0_8 and isinstance(sim.strategy, Peers) and sim.strategy.in_round and not sim.in_flight:
        sim.strategy._mixed_after = sim.strategy.finished, sim.updates  # `mix` was called in this round
    if lacks_waiting:  # no task began from the state of a waiting update
        for task in tasks["open"]:
            if task.status == Status.ARRIVED:
                sim.tasks.client_states.add_waiting(task.client, task.id, task.result.state)
    if accountant is not None:
        _correct_epsilon(sim, accountant)


def _add_entries(sim: Simulation, state: dict[str, Any]) -> None:
    new = sim.snapshot()
    if "private_names" not in state:  # the head was the layer that is declared last
        state["private_names"] = _declared_head(sim) if getattr(sim.problem, "private", None) == "head" else []
    _add(state, accepted=0, statistics=new["statistics"], special_cases=[], read_round_limit=True)
    _add(state["tasks"], untrained={}, sums=None, server_link={}, server_queue={}, columns=[])
    _add(state["tasks"], **{name: new["tasks"][name] for name in ("waiting_states", "rule_changes", "further_passes")})
    _add(state["tasks"], computation=None)  # that of the earlier tasks is unknown
    _add(state["links"], logged_backhaul=0, peer_links=None)
    if state["links"]["peer_links"] is None:  # as in all later checkpoints of such a run
        sim.links.__class__ = _UnsharedLinks
    _add(state["evaluation"], due_time=None, losses=(0.0, 0), best={}, of_module=[])
    if "own_rounds" in new and "own_rounds" not in state and state["stopped"] == "rounds":
        state["own_rounds"] = {"unchecked": _last_round(sim, state)}


def _add(part: dict[str, Any], **entries: Any) -> None:
    for name, value in entries.items():
        part.setdefault(name, value)


def _last_round(sim: Simulation, state: dict[str, Any]) -> StartedRound:
    """Return the round that began when the run ended. An extended run must check it against its plan for privacy."""
    saved = state["strategy"]
    clients = np.array([task.client for task in state["tasks"]["busy"] if task.id in saved["_awaited"]], dtype=np.int64)
    drawn = clients
    if LARGER_ROUND in state["special_cases"]:  # the draw is not stored
        drawn = clients[: sim.cohort]
    return StartedRound(drawn, clients, saved["_needed_updates"])


def _declared_head(sim: Simulation) -> list[str]:
    module = sim.problem.network(sim.current)[0]
    return sorted(name for name in declared_last(module)[1] if module.get_parameter(name).requires_grad)


def _rename_terms(strategy: Strategy, saved: dict[str, Any]) -> None:
    members = dir(type(strategy))
    for old, new in _TERMS.items():
        terms = saved.get(old, saved.get("_terms"))
        if isinstance(terms, ClientTerms) and new in members:
            saved.setdefault(new, terms)


def _rename_compass_rate(strategy: Strategy, saved: dict[str, Any]) -> None:
    """Until 0.14.0, FedCompass computed with ``alpha``, which a subclass may have changed during the run."""
    is_compass = "fedsim.strategies.fedcompass.FedCompass" in map(dotted_name, type(strategy).__mro__)
    if is_compass and "alpha" in saved:
        saved.setdefault("server_lr", saved["alpha"])


def _add_last_penalty(sim: Simulation, tasks: dict[str, Any]) -> None:
    """Give the first rho to the states of FedADMM's clients."""
    of_untrained = [task.input.state for task in tasks["open"] if task.input is not None]
    for rule in filter(is_admm, sim.tasks.preparation.rule_changes.first_rules()):
        first = rule.initial_state(sim.layout).get("last_penalty")
        if first is not None:
            for each in (*tasks["client_states"].values(), *of_untrained):
                each.setdefault("last_penalty", first)


def _accountant_of_format_1(sim: Simulation, state: dict[str, Any]) -> Accountant | None:
    """Return the accountant in ``state`` if it has no neighbours. It gets those that its release has assumed."""
    accountant = state["strategy" if sim.strategy.adds_noise else "channel"].get("accountant")
    if not isinstance(accountant, Accountant) or "neighbours" in vars(accountant):
        return None
    accountant.neighbours = "zero_out"
    return accountant


def _correct_epsilon(sim: Simulation, accountant: Accountant) -> None:
    """Give the run's neighbours to such an accountant, and apply the budget again."""
    recorded = accountant.epsilon()
    accountant.neighbours = accountant.privacy.neighbours_if(sim.strategy.absence_leaves_gap)
    if accountant.epsilon() > recorded:
        logger.warning(
            "privacy: epsilon is %.4g so far; the earlier rows of the metrics, up to %.4g, only hold if a client's "
            "updates are replaced by zeros",
            accountant.epsilon(), recorded,
        )  # fmt: skip
    if exceeds_budget(sim):
        sim.stop("privacy budget")
