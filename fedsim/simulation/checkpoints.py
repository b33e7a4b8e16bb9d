"""What a checkpoint contains of a simulation, and how a run continues from it."""

from __future__ import annotations

from abc import abstractmethod
from typing import TYPE_CHECKING, Any

from fedsim.core.errors import ConfigError
from fedsim.core.event_queue import to_ns
from fedsim.core.user_code.introspection import attributes_of
from fedsim.simulation.accounts.base import AccountedRun
from fedsim.simulation.checks.strategy_checks import StrategyChecks
from fedsim.simulation.evaluating.evaluation import Evaluation
from fedsim.simulation.exchanges.links import Links
from fedsim.simulation.selection import Selection
from fedsim.simulation.state.statistics import RunningStatistics
from fedsim.simulation.tasks.lifecycle import Lifecycle

if TYPE_CHECKING:
    import pyarrow as pa

SAVED = (
    "current", "updates", "samples_done", "staleness_sum", "stopped", "warnings", "picks", "trains_from", "_version",
    "_idle_changes",
)  # fmt: skip
"""Attributes of a simulation that checkpoints contain, besides those of its parts."""


class RestorableRun(AccountedRun):
    """A run that can be saved between two instants. :class:`~fedsim.simulation.engine.Simulation` sets its parts."""

    tasks: Lifecycle
    links: Links
    evaluation: Evaluation
    selection: Selection
    _statistics: RunningStatistics
    _checks: StrategyChecks
    _started: bool

    @abstractmethod
    def check_limits(self, round: int) -> None:
        """Stop the run if it has reached a limit other than ``time_limit``; ``round`` is the present one."""

    def snapshot(self) -> dict[str, Any]:
        """Return the state between two instants for :meth:`restore`. Its objects are shared with the run, not copied.

        Of the device models, only the availability is saved. The others do not change during a run, and are drawn again
        from the seed. Random numbers have no state.
        """
        return {
            **{name: getattr(self, name) for name in SAVED},
            "queue": self.queue.snapshot(),
            "tasks": self.tasks.snapshot(),
            "links": self.links.snapshot(),
            "channel": self.channel.snapshot(),
            "evaluation": self.evaluation.snapshot(),
            "statistics": self._statistics.snapshot(),
            **self.accounts.snapshot(),
            "accepted": self.accepted,
            "special_cases": sorted(self.special_cases),
            "read_round_limit": self.read_round_limit,
            "private_names": self._private_names(),
            "strategy": attributes_of(self.strategy),
            "selection": attributes_of(self.selection),
            "availability": attributes_of(self.system.availability),
        }

    def restore(self, snapshot: dict[str, Any], events: list[pa.Table], links: list[pa.Table]) -> None:
        """Load a state returned by :meth:`snapshot`; the run continues from there.

        Args:
            snapshot: the state of a run with the same strategy, problem and devices.
            events: the first rows of ``events``, read from disk.
            links: the rows of ``links``, read from disk.

        Raises:
            ConfigError: if the clients of that run have kept other layers.
        """
        self._check_head(snapshot["private_names"])
        for name in SAVED:
            setattr(self, name, snapshot[name])
        self.accepted = snapshot["accepted"]
        self.special_cases = set(snapshot["special_cases"])
        self.read_round_limit = snapshot["read_round_limit"]
        self.queue.restore(snapshot["queue"])
        self.tasks.restore(snapshot["tasks"], events)
        self.links.restore(snapshot["links"], links)
        self.channel.restore(snapshot["channel"])
        budget = self.tasks.client_states.budget
        if budget is not None:  # the run may have had none before
            for state in (*self.tasks.client_states.stored.values(), *self.channel.feedback_vectors.values()):
                state.update(budget.keep(state))
        self.evaluation.restore(snapshot["evaluation"])
        self._statistics.restore(snapshot["statistics"])
        parts = {"strategy": self.strategy, "selection": self.selection, "availability": self.system.availability}
        for saved, part in parts.items():
            vars(part).clear()
            for name, value in snapshot[saved].items():
                object.__setattr__(part, name, value)
        self._started = True
        self._checks.after_restore(self)
        self.tasks.preparation.rule_changes.restore(self, snapshot["tasks"]["rule_changes"])
        self.accounts.restore(self, snapshot)
        if self.stopped in vars(self.limits):  # the run may have got other limits since
            self.stopped = None
            self.check_limits(self.round)
        if self.limits.time_limit is not None and self.queue.now > to_ns(self.limits.time_limit):
            self.stop("time_limit")

    def _private_names(self) -> list[str]:
        """Return the names of the parameters that clients keep, sorted."""
        sharing = self.problem.sharing
        if sharing is None:
            return []
        return sorted(sharing.private_parameters)

    def _check_head(self, stored: list[str]) -> None:
        """Reject a checkpoint with another head. It may have the same size, and would be put into the wrong layer."""
        if getattr(self.problem, "private", None) == "head" and stored != self._private_names():
            raise ConfigError(
                f"problem.private=head: the clients of this run have kept {', '.join(stored)}, but the model's output "
                f"is made by {', '.join(self._private_names())}; it cannot be resumed, start it again with another out"
            )
