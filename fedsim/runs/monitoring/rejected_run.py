"""Lets the command of a single run fail if all updates were rejected. Sweeps count such a run as diverged."""

from __future__ import annotations

from fedsim.core.errors import SimulationError
from fedsim.runs.results import Run


def require_accepted_update(run: Run) -> None:
    """Raise a :class:`SimulationError` if a complete run has rejected all updates, apart from late ones."""
    rejected = run.outcomes.get("rejected", 0)
    may_be_accepted = run.summary["updates"] - rejected - run.outcomes.get("late", 0)
    if rejected and not run.outcomes.get("applied") and may_be_accepted <= 0:
        raise SimulationError(
            f"{run.path}: all updates were rejected, so the saved model is untrained; its run.log says why"
        )
