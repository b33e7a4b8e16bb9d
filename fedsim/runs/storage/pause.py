"""The point at which a study pauses its runs to compare them. It is no setting, and changes no result."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from fedsim.core.records.costs import limited_costs
from fedsim.core.records.log import read_table
from fedsim.runs.results import Run

if TYPE_CHECKING:
    from fedsim.simulation.engine import Simulation

NOT_RESUMABLE = "not_resumable"
"""Key of a summary: True if the run could not be saved at its pause, and so went on. Other runs lack it."""


class PausedError(Exception):
    """A run has reached its pause, and was saved."""


@dataclass(frozen=True)
class Pause:
    """The first evaluation at which a run has used a ``share`` of its budget, and which has ``metric``, if given.

    The table of metrics alone determines this point. So it is also known for a run that has gone further.
    """

    share: float
    metric: str | None = None

    def _is_reached(self, row: Mapping[str, Any], limits: Mapping[str, Any]) -> bool:
        if self.metric is not None and row.get(self.metric) is None:
            return False
        used = {**row, "bytes": row["up_bytes"] + row["down_bytes"]}
        return any(
            used[cost.column] >= self.share * limits[key] for key, cost in limited_costs().items() if limits.get(key)
        )

    def observer(self, on_pause: Callable[[Simulation], None]) -> Callable[[Simulation], None]:
        """Return an observer that calls ``on_pause`` after each evaluation from this point on, until the run ends."""
        seen = 0

        def check(sim: Simulation) -> None:
            nonlocal seen
            log = sim.evaluation.log
            if len(log) == seen or sim.stopped is not None:
                return
            rows = log.table(seen).to_pylist()
            seen = len(log)
            if any(self._is_reached(row, vars(sim.limits)) for row in rows):
                on_pause(sim)

        return check

    def cut(self, run: Run) -> Run | None:
        """Return a stored run as it was at the pause, or whole if it had ended by then; None if it is not that far.

        Raises:
            FedsimError: if its metrics cannot be read.
        """
        assert run.path is not None
        table = read_table(run.path / "metrics.parquet")
        rows = table.to_pylist()
        if run.finished:
            del rows[-1:]  # a run does not pause at its end
        for count, row in enumerate(rows, 1):
            if self._is_reached(row, run.config):
                summary = {key: run.summary.get(key) for key in ("better", NOT_RESUMABLE)}  # without the later totals
                return replace(run, finished=False, in_memory={"metrics": table.slice(0, count), "summary": summary})
        return run if run.finished else None
