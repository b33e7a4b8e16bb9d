"""The limits that end a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from fedsim.core.checks import check_optional_int, check_optional_number, check_optional_seconds
from fedsim.core.errors import ConfigError
from fedsim.core.records.costs import limited_costs


@dataclass(frozen=True)
class Stop:
    """The limits of a run, which ends after the first instant in which a limit is reached.

    At least one limit other than ``target`` must be given.

    Args:
        rounds: number of rounds. In synchronous methods, a round ends when the server stops waiting for updates, even
            if none has arrived. In asynchronous methods, ``cohort`` received updates are a round, and in methods
            without a server, one exchange of models is. See :meth:`fedsim.Strategy.rounds`. With 0, the run only
            evaluates the initial model.
        time_limit: largest virtual time, in seconds.
        updates: number of updates received from clients.
        bytes: number of bytes sent, up and down together.
        target: value of the problem's main metric that ends the run: for example an accuracy on validation examples, in
            (0, 1], or for problems with a known solution the ``distance`` from it, which must fall to the target.
        patience: number of evaluations in a row without a better validation value. An unchanged model does not count,
            nor does an evaluation within a round that ``eval_every="auto"`` adds.
        joules: energy that all clients have used; needs :class:`~fedsim.devices.costs.Energy` in the system.
    """

    rounds: int | None = None
    time_limit: float | None = None
    updates: int | None = None
    bytes: int | None = None
    target: float | None = None
    patience: int | None = None
    joules: float | None = None

    _needs_limit: ClassVar[bool] = True

    def __post_init__(self) -> None:
        checked = {
            "rounds": check_optional_int("rounds", self.rounds, minimum=0),
            "time_limit": check_optional_seconds("time_limit", self.time_limit, above=0),
            "updates": check_optional_int("updates", self.updates, minimum=1),
            "bytes": check_optional_int("bytes", self.bytes, minimum=1),
            "target": check_optional_number("target", self.target, above=0),
            "patience": check_optional_int("patience", self.patience, minimum=1),
        }
        for name, cost in limited_costs().items():
            if cost.is_optional and cost.is_whole:
                checked[name] = check_optional_int(name, getattr(self, name), minimum=1)
            elif cost.is_optional:
                checked[name] = check_optional_number(name, getattr(self, name), above=0)
        for name, value in checked.items():
            object.__setattr__(self, name, value)
        if self._needs_limit and all(limit is None for name, limit in checked.items() if name != "target"):
            raise ConfigError("rounds: give at least one of rounds, time_limit, updates, bytes")
