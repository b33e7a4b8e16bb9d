"""Decides which accounts a run has."""

from __future__ import annotations

from typing import Self

from typing_extensions import override

from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import BACKHAUL, limited_costs
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.accounts.energy import Meter
from fedsim.simulation.accounts.privacy_accounts import ClientPrivacy


class Backhaul(Account):
    """The bytes between the edge servers and the server. Tasks and messages count them, and save them."""

    column = BACKHAUL

    @classmethod
    @override
    def of(cls, sim: AccountedRun) -> Self | None:
        return None if sim.edge_of is None else cls()

    @override
    def total(self, sim: AccountedRun) -> int:
        return sim.backhaul_bytes()


ACCOUNTS: list[type[Account]] = [Meter, Backhaul, ClientPrivacy]
"""The accounts that a new run may have, in the order of their columns. ``ExamplePrivacy`` is added later, when the
run's private steps are planned, and so are those that only check a strategy."""


def open_accounts(sim: AccountedRun) -> list[Account]:
    """Return the accounts of a new run.

    Raises:
        ConfigError: if the run has a limit that none of them counts.
    """
    accounts = [account for kind in ACCOUNTS if (account := kind.of(sim)) is not None]
    counted = {each.column for each in accounts}
    for name, cost in limited_costs().items():
        if cost.is_optional and cost.column not in counted and (limit := getattr(sim.limits, name)) is not None:
            raise ConfigError(f"{name}={limit:g}: {cost.if_missing}")
    return accounts
