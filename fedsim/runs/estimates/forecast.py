"""The result of ``--dry-run`` and ``--estimate``: what a command would do with each run, why, and at what cost."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from fedsim.core.errors import one_line
from fedsim.runs.estimates.totals import Estimate
from fedsim.runs.listing.plan_table import bounds, print_text, wrapped
from fedsim.runs.status import WAITING

__all__ = ["Forecast", "Intent"]

ACTIONS = REUSE, CONTINUE, REPEAT, LEAVE, START = "reuse", "continue", "repeat", "leave", "start"

MOST_NAMED = 6
"""The number of runs that are named for each reason."""


class Intent(NamedTuple):
    """What would happen to a run.

    Attributes:
        action: ``reuse``, ``continue``, ``repeat``, ``start``, or ``leave`` if another process has to make it.
        reason: a text, such as ``ours.py has changed``.
        status: as ``fedsim list`` would show it when the command has begun.
    """

    action: str
    reason: str = "new"
    status: str = WAITING


@dataclass(frozen=True, repr=False)
class Forecast:
    """What :func:`fedsim.compare` and :func:`fedsim.sweep` print and return with ``dry_run=True``.

    With ``estimate=True``, these and :func:`fedsim.simulate` also give it the costs.

    Attributes:
        path: the folder; None for a new one.
        runs: the intent for each run that is known already, by its path within the folder.
        undecided: the least and the most further runs to make, whose values a tuning or a search has to choose.
        table: that of ``fedsim list``; empty for a single run.
        estimate: the costs for each method and in all; None without ``estimate=True``.
    """

    path: Path | None
    runs: Mapping[str, Intent]
    undecided: tuple[int, int]
    table: str
    estimate: Estimate | None = None

    @property
    def seconds(self) -> float | None:
        """The estimated time of the runs that remain, on this machine; None without ``estimate=True``."""
        return None if self.estimate is None else self.estimate.total.seconds

    def __str__(self) -> str:
        lines = [*wrapped(f"{self.path or 'a new folder'}: dry run, nothing was changed"), *self.table.splitlines()]
        alike: dict[tuple[str, str], list[str]] = {}
        for name, each in sorted(self.runs.items(), key=lambda item: ACTIONS.index(item[1].action)):
            alike.setdefault((each.action, each.reason), []).append(name)
        for (action, reason), names in alike.items():
            lines += wrapped(f"would {action} {len(names)}: {reason}")
            if action not in (REUSE, START):
                lines += [f"  {one_line(name)}" for name in names[:MOST_NAMED]]
                if len(names) > MOST_NAMED:
                    lines.append(f"  and {len(names) - MOST_NAMED} more")
        if any(self.undecided):
            lines.append(f"would start {bounds(*self.undecided)}: their settings depend on earlier runs")
        if self.estimate is not None:
            lines += ["", str(self.estimate)]
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<Forecast of {len(self.runs)} known runs>"

    def print(self) -> None:
        """Print the table, the reasons and the estimate."""
        print_text(str(self))
