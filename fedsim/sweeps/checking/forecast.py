"""The result of ``--dry-run``: what a sweep or a study would do with each of its runs, and why."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from fedsim.core.errors import one_line
from fedsim.runs.listing.plan_table import bounds, print_text, wrapped
from fedsim.runs.pause_marks import PAUSED, PRUNED
from fedsim.runs.status import DONE, FAILED, STOPPED, WAITING
from fedsim.sweeps.one_run.members import Action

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


def intent_of(action: Action, status: str, overwrite: bool) -> Intent:
    """Return the intent for a stored run, given the result of :func:`~fedsim.sweeps.one_run.members.next_action`."""
    shown = WAITING if status in (DONE, PAUSED, PRUNED) else status
    if action is Action.SKIP:
        return Intent(REUSE, "complete", DONE)
    if action is Action.WAIT:
        return Intent(LEAVE, "for another processor" if status == STOPPED else "running in another job", shown)
    if action is Action.RESUME:
        reasons = {DONE: "larger budget", PRUNED: PAUSED}
        return Intent(CONTINUE, reasons.get(status, status), shown)
    if status == WAITING:
        return Intent(START)
    if overwrite:
        return Intent(REPEAT, "overwrite=true")
    return Intent(REPEAT, status if status == FAILED else f"{status}, and cannot be resumed", shown)


def after_edits(names: Sequence[str]) -> Intent:
    """Return the intent for a run whose inputs have changed."""
    return Intent(REPEAT, f"another version of {', '.join(names)}")


@dataclass(frozen=True, repr=False)
class Forecast:
    """What :func:`fedsim.compare` and :func:`fedsim.sweep` print and return with ``dry_run=True``.

    Attributes:
        path: the folder; None for a new one.
        runs: the intent for each run that is known already, by its path within the folder.
        undecided: the least and the most further runs to make, whose values a tuning or a search has to choose.
        table: that of ``fedsim list``.
    """

    path: Path | None
    runs: Mapping[str, Intent]
    undecided: tuple[int, int]
    table: str

    def __str__(self) -> str:
        lines = [*wrapped(f"{self.path or 'a new folder'}: dry run, nothing was changed"), self.table]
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
        return "\n".join(lines)

    def __repr__(self) -> str:
        return f"<Forecast of {len(self.runs)} known runs>"

    def print(self) -> None:
        """Print the table and the reasons."""
        print_text(str(self))


def unused_folder() -> Path:
    """Return a path that stands for a new folder. It is never created."""
    return Path("runs", f"new_{secrets.token_hex(8)}")
