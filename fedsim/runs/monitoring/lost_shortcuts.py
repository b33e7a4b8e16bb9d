"""The lines of ``run.log`` that name each override which has switched off a shortcut, its cost, and the remedy."""

from __future__ import annotations

from collections.abc import Iterator

from fedsim.client import LocalSGD
from fedsim.client.overrides import override_of_steps
from fedsim.client.sgd import has_stateless_sgd
from fedsim.simulation.engine import Simulation
from fedsim.simulation.tasks.large_models import large_bytes, may_sum, override_of_sums
from fedsim.strategy import Peers
from fedsim.strategy.peers import override_in_round


def lost_shortcuts(sim: Simulation) -> Iterator[str]:
    """Yield a line for each of the user's overrides that costs this run memory or time."""
    strategy, size = sim.strategy, large_bytes(sim.layout)
    if may_sum(strategy, sim.selection, sim.layout) and (found := override_of_sums(strategy)) and found.is_users:
        count = strategy.updates_at_once(sim)
        yield (
            f"{found} may read single updates, so the server keeps about {count} of them ({count * size / 1e6:.0f} MB "
            "for each uploaded vector) in place of a running sum. If it needs only their weighted sum, define it in a "
            "class that also has weights_on_arrival, which may just call super()"
        )
    if size and isinstance(strategy, Peers) and (found := override_in_round(strategy)):
        yield (
            f"{found} may keep or change the peers' models, so each peer has up to 2 more copies of its model "
            f"({2 * sim.clients * size / 1e6:.0f} MB in all). To save them, delete this method; an observer can log"
        )
    rules = (rule for rule in strategy.jobs.values() if rule._private is None and sim.layout.size)
    for found in dict.fromkeys(override_of_steps(rule, LocalSGD) for rule in rules if has_stateless_sgd(rule)):
        if found is not None and found.is_users:
            yield (
                f"{found} switches off compiled local steps, which are several times as fast for small models. If a "
                "step follows scale * (g - minus) + plus, derive the rule from fedsim.CorrectedSGD, and define "
                "corrected_by in place of this method"
            )
