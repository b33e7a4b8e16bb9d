"""What a dry run of a sweep or a study would do with a run, given the result of its check."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from pathlib import Path

from fedsim.runs.estimates.forecast import CONTINUE, LEAVE, REPEAT, REUSE, START, Intent
from fedsim.runs.pause_marks import PAUSED, PRUNED
from fedsim.runs.status import DONE, FAILED, STOPPED, WAITING
from fedsim.sweeps.one_run.members import Action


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


def unused_folder() -> Path:
    """Return a path that stands for a new folder. It is never created."""
    return Path("runs", f"new_{secrets.token_hex(8)}")
