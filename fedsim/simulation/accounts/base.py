"""Accounts: the optional things that a run counts, reports and may run out of, such as energy and privacy.

The event loop names no particular account. :mod:`fedsim.simulation.accounts.opening` decides which ones a run has.

To add a total, as ``tests/support/added_total.py`` does:

1. Append a ``Cost`` with ``is_optional=True`` and a ``text`` to ``COSTS`` of ``core/records/costs.py``. With
   ``ranked``, reports rank methods by it. Describe the column below ``METRIC_COLUMNS`` of ``core/records/log.py``.
2. Append a subclass of :class:`Account` with this ``column`` to ``ACCOUNTS`` of ``opening.py``. Its ``of`` returns None
   unless a setting asks for it, so that other runs keep their tables. The next round's tasks start before an
   evaluation, so count in ``on_task_close`` what only finished tasks should add.
3. For a limit, give the row a ``limit`` and the message ``if_missing``. Add a last field of this name to ``Stop``, and
   a key to ``conf/config.yaml``, both with the default None.

Metrics, summary, progress, studies, resumes and a report's verdict follow from the row. Detailed tables do not; add
them in ``report/wording/tables.py`` and ``writing/formats.py``. An account that ends a run without a total has no row.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, ClassVar, Self

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedsim.core.records.costs import optional_costs
from fedsim.simulation.network.messages import Transfer
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.simulation.state.run_state import RunState
from fedsim.simulation.state.stop import Stop


class AccountedRun(RunState):
    """The state of a run with its accounts, and what these may read of its tasks and messages."""

    accounts: Accounts

    @abstractmethod
    def open_tasks(self) -> Iterable[LiveTask]:
        """Return the tasks that are not closed."""

    @abstractmethod
    def open_transfers(self) -> Iterable[tuple[Transfer, NDArray[np.int64]]]:
        """Return the transfers that have not ended, each with the bytes of its messages that have arrived, ``[k]``."""

    @abstractmethod
    def waiting_clients(self) -> list[int]:
        """Return the client of each update that waits at the server, neither used nor rejected yet."""

    @abstractmethod
    def has_events(self) -> bool:
        """Return whether anything but changes of availability is left to happen."""


class Account:
    """Counts one thing. A subclass overrides the methods that it needs; the others cost no time.

    All methods get the run as ``sim``. An account must not store it: the run holds its accounts, and a reference cycle
    would keep the run's data in memory after its end.
    """

    key: ClassVar[str | None] = None
    """Its entry in checkpoints; None if it has no state of its own."""
    may_be_new: ClassVar[bool] = False
    """Whether a checkpoint may lack this entry, because another release or other code of the user has written it."""
    column: ClassVar[str | None] = None
    """The name of its :meth:`total`, with an optional row in :data:`fedsim.core.records.costs.COSTS`; or None."""

    @classmethod
    def of(cls, sim: AccountedRun) -> Self | None:
        """Return the account of a new run; None if the run needs none."""
        return cls()

    # ---- events ----------------------------------------------------------------------------------------

    def on_tasks_start(self, sim: AccountedRun, tasks: Sequence[LiveTask]) -> None:
        """Called when tasks of one job have their steps, and before they get their inputs. It may lower the steps."""

    def on_task_resume(self, sim: AccountedRun, task: LiveTask) -> None:
        """Called when a paused task goes on, before its planned times are moved."""

    def on_local_result(self, sim: AccountedRun, task: LiveTask) -> None:
        """Called when a task with ``transfer=False`` has its result, before the strategy gets it."""

    def on_task_close(self, sim: AccountedRun, task: LiveTask, outcome: str) -> None:
        """Called when a task gets its row in ``events``."""

    def on_direct_read(self, sim: AccountedRun, what: str) -> None:
        """Called when the ``"losses"`` or the ``"state"`` of a client are read without a declaration or a message."""

    def on_transfer_start(self, sim: AccountedRun, transfer: Transfer) -> None:
        """Called before the messages of ``fed.send`` or ``fed.exchange`` are sent."""

    def on_transfer_end(self, sim: AccountedRun, transfer: Transfer, arrived_bytes: NDArray[np.int64]) -> None:
        """Called when messages get their rows in ``links``."""

    def on_availability(
        self, sim: AccountedRun, came_online: NDArray[np.int64], went_offline: NDArray[np.int64]
    ) -> None:
        """Called when clients come online and go offline, before their tasks are paused, lost or resumed."""

    def on_clock_advance(self, sim: AccountedRun) -> None:
        """Called before the virtual clock moves on. A deployment does not call it."""

    def on_evaluation(self, sim: AccountedRun, views: Mapping[str, Tensor]) -> None:
        """Called before the strategy's views are evaluated."""

    def on_client_metrics(self, sim: AccountedRun, columns: dict[str, NDArray[np.float64]]) -> None:
        """Called at each evaluation of ``client_eval_every``, with the metrics of the clients, ``[clients]`` each."""

    def on_instant_end(self, sim: AccountedRun) -> None:
        """Called after the evaluation of an instant, and before the limits are checked."""

    def on_run_end(self, sim: AccountedRun) -> None:
        """Called before the open tasks are closed with the outcome ``pending``."""

    # ---- limits ----------------------------------------------------------------------------------------

    def total(self, sim: AccountedRun) -> float:
        """Return the value of :attr:`column` now; an ``int`` if the cost is whole.

        The end of a run closes its open tasks after the last check of the limit. Include what they have spent so far.
        """
        raise NotImplementedError(f"{type(self).__name__} has the column {self.column}, and must define total()")

    def has_used(self, sim: AccountedRun, limit: float) -> bool:
        """Return whether the total has reached its limit. A run with this limit calls it after every instant."""
        return self.total(sim) >= limit

    def retired(self, sim: AccountedRun) -> NDArray[np.bool_]:
        """Return which clients get no more tasks, ``[clients]``."""
        return np.zeros(sim.clients, dtype=np.bool_)

    def stop_reason(self, sim: AccountedRun) -> str | None:
        """Return why the run ends after this instant, if it has reached no limit of ``Stop``; None if it goes on."""
        return None

    def reason_if_stuck(self, sim: AccountedRun) -> str | None:
        """Return why a run in which nothing can happen has ended regularly; None if this is an error."""
        return None

    # ---- results and checkpoints -----------------------------------------------------------------------

    def metrics(self, sim: AccountedRun) -> Mapping[str, float]:
        """Return values of an evaluation besides the total. They replace those of the channel and the strategy."""
        return {}

    def summary(self, sim: AccountedRun) -> Mapping[str, Any]:
        """Return entries of ``summary.json``; by default the total."""
        return {} if self.column is None else {self.column: self.total(sim)}

    def client_columns(self, sim: AccountedRun) -> Mapping[str, NDArray[Any]]:
        """Return columns of the table ``clients``, ``[clients]`` each."""
        return {}

    def snapshot(self) -> Any:
        """Return the state for :meth:`restore`, if the account has a :attr:`key`; by default all its attributes."""
        return vars(self)

    def restore(self, sim: AccountedRun, snapshot: Any) -> None:
        """Load a state, after all other parts of the run have theirs. Without an entry, the state is empty."""
        vars(self).update(snapshot)


class Accounts:
    """The accounts of a run.

    For each event of :class:`Account`, an attribute of the same name has the methods to call. Most runs have none, and
    a loop over an empty tuple is as fast as a condition.

    Args:
        limits: the limits of the run.
        accounts: its accounts, in the order of their columns.
    """

    def __init__(self, limits: Stop, *accounts: Account) -> None:
        def overriding(name: str) -> tuple[Callable[..., Any], ...]:
            default = getattr(Account, name)
            return tuple(getattr(each, name) for each in accounts if getattr(type(each), name) is not default)

        self.all = accounts
        self.by_column = {each.column: each for each in accounts if each.column is not None}
        names = {column: optional_costs()[column].limit for column in self.by_column}
        self.by_limit = {name: self.by_column[column] for column, name in names.items() if name and vars(limits)[name]}
        """The accounts that have a limit in this run, by its name."""
        self.on_tasks_start = overriding("on_tasks_start")
        self.on_task_resume = overriding("on_task_resume")
        self.on_local_result = overriding("on_local_result")
        self.on_task_close = overriding("on_task_close")
        self.on_direct_read = overriding("on_direct_read")
        self.on_transfer_start = overriding("on_transfer_start")
        self.on_transfer_end = overriding("on_transfer_end")
        self.on_availability = overriding("on_availability")
        self.on_clock_advance = overriding("on_clock_advance")
        self.on_evaluation = overriding("on_evaluation")
        self.on_client_metrics = overriding("on_client_metrics")
        self.on_instant_end = overriding("on_instant_end")
        self.on_run_end = overriding("on_run_end")
        self.retired = overriding("retired")
        self.stop_reason = overriding("stop_reason")
        self.metrics = overriding("metrics")

    def used_limit(self, sim: AccountedRun) -> str | None:
        """Return the name of the first limit that an account has reached; None if there is none."""
        for name, account in self.by_limit.items():
            if (limit := getattr(sim.limits, name)) is not None and account.has_used(sim, limit):
                return name
        return None

    def snapshot(self) -> dict[str, Any]:
        """Return the entries of the accounts in a checkpoint."""
        return {each.key: each.snapshot() for each in self.all if each.key is not None}

    def restore(self, sim: AccountedRun, snapshot: Mapping[str, Any]) -> None:
        """Load the entries of :meth:`snapshot`."""
        for each in self.all:
            if each.key is None or (each.may_be_new and each.key not in snapshot):
                each.restore(sim, {})
            else:
                each.restore(sim, snapshot[each.key])
