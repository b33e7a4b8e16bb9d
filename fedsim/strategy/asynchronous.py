"""Strategies whose server keeps a number of clients training."""

from __future__ import annotations

from typing_extensions import override

from fedsim.aggregation import Mean, PlainStep
from fedsim.client import LocalSGD
from fedsim.core.checks import check_optional_int
from fedsim.core.records.concurrency import Allowance
from fedsim.core.user_code.introspection import argument_defaults
from fedsim.federation import Federation
from fedsim.strategy.base import Integers, Strategy


class Asynchronous(Strategy):
    """A server that never waits: it keeps a number of clients training. A subclass defines :meth:`on_reply`.

    When a client has finished, a random idle client gets the next task.

    Args:
        local: the local rule: what clients compute when they train.
        concurrency: number of clients that train at the same time; None for the run's ``cohort``.
        server: the server's optimizer.
        aggregator: the rule that combines updates.
    """

    def __init__(
        self,
        local: LocalSGD | None = None,
        concurrency: int | None = None,
        server: PlainStep | None = None,
        aggregator: Mean | None = None,
    ) -> None:
        super().__init__(local, server, aggregator)
        self.concurrency = check_optional_int("concurrency", concurrency, minimum=1)

    @override
    def schedule(self, fed: Federation) -> None:
        missing = (self.concurrency or fed.cohort) - fed.in_flight
        if missing > 0:
            clients = fed.pick(missing)
            if len(clients):
                fed.dispatch(clients, steps=self.local_steps(fed, clients))

    @override
    def allowed_concurrency(self, fed: Federation) -> int | Allowance:
        if "concurrency" in argument_defaults(type(self)):
            return Allowance(self.concurrency or fed.cohort, "strategy.concurrency")
        return self.concurrency or Allowance(fed.cohort, "cohort")

    def local_steps(self, fed: Federation, clients: Integers) -> Integers | None:
        """Return how many local steps the next tasks of clients have, ``[k]``; None if the local rule decides it."""
        return None
