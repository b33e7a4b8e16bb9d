"""The account of client-level privacy. It ends a run when the budget is spent."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Self

from typing_extensions import override

from fedsim.communication.privacy import Accountant
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.strategy import Synchronous

SPENT = "privacy budget"
"""Why a run has stopped if privacy has ended it."""


def exceeds_budget(sim: AccountedRun) -> bool:
    """Return whether the next release of the channel could exceed ``privacy.budget``."""
    channel = sim.channel
    if channel.accountant is None or channel.accountant.privacy.budget is None:
        return False
    one_each = channel.clients_add_noise or isinstance(sim.strategy, Synchronous)  # no two updates in one release
    return channel.accountant.is_spent(tuple if one_each else sim.waiting_clients)


class ClientPrivacy(Account):
    """Privacy of whole clients. The channel, or a strategy with its own noise, counts the releases and saves them."""

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        return cls() if sim.channel.accountant is not None or sim.strategy.adds_noise else None

    @override
    def stop_reason(self, sim: AccountedRun) -> str | None:
        return SPENT if exceeds_budget(sim) else None

    @override
    def metrics(self, sim: AccountedRun) -> Mapping[str, float]:
        # A strategy with its own noise reports its run alone, without those behind the initial model.
        earlier, own = sim.channel.inherited.releases, getattr(sim.strategy, "accountant", None)
        return {"epsilon": own.epsilon(earlier)} if earlier and isinstance(own, Accountant) else {}

    @override
    def restore(self, sim: AccountedRun, snapshot: Any) -> None:
        if sim.stopped == SPENT and sim.channel.accountant is not None and not exceeds_budget(sim):
            sim.stopped = None  # the budget was raised
