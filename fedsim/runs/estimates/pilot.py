"""The pilot of one run: a few seconds of the run itself, from which its costs are extrapolated.

The estimate is the pilot's own time, which has the start, the warm-up and the end of the run, plus what the pilot has
left out: local steps, evaluations, and the server's work in the remaining rounds. Each has its own measured rate.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import torch

from fedsim.core.messages.repeats import shown_by, shown_texts
from fedsim.core.process import peak_memory
from fedsim.core.records.costs import limited_costs
from fedsim.runs.estimates.clock import real_seconds, seconds_when_idle, uses_gpu
from fedsim.runs.estimates.pilot_evaluation import PilotEvaluation
from fedsim.runs.estimates.pilot_pool import PilotPool
from fedsim.runs.estimates.run_cost import RunCost
from fedsim.runs.estimates.space import base_model_bytes, memory_of_workers, result_bytes
from fedsim.runs.monitoring.progress import completed_share
from fedsim.runs.preparation.memory import planned_space
from fedsim.runs.storage.checkpoint import CheckpointSchedule
from fedsim.simulation.engine import Simulation
from fedsim.simulation.program import ServerProgram

PILOT_SECONDS = 8.0
"""How long the pilots of one method and model measure, after their start."""

TRAINING, EVALUATING, COUNTING = 0.6, 0.15, 0.25
"""The shares of a pilot's time for training, for evaluations, and for rounds without both."""

FEWEST_ROUNDS = 2

WITHOUT_PROGRESS = 60.0
"""A pilot that has used none of its budget ends after so many seconds of the server, with a lower bound."""

STOPPED = "pilot"
"""The reason with which a pilot ends its run."""


class Mark(NamedTuple):
    """The totals of a run when it has used a ``share`` of its budget."""

    share: float
    steps: Counter[str]
    server: float
    """The real seconds outside training and evaluations."""
    rounds: int
    time: float
    rows: int
    """Those of the tables ``events`` and ``links``."""


class Pilot:
    """Measures one run for about ``seconds``. Create it before the run's parts, whose time belongs to the start."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._created = real_seconds()
        self._marks: list[Mark] = []
        """One for each round."""
        self._cost: RunCost | None = None
        """The costs without the end of the run; None until the pilot has ended it."""
        self._sim: Simulation | None = None

    def run(self, simulate: Callable[..., Any], arguments: Mapping[str, Any]) -> RunCost:
        """Call :func:`fedsim.simulate` with the arguments of a run, but without its outputs, and return its costs."""
        self._checkpoint = arguments.get("checkpoint") or CheckpointSchedule()
        without_outputs = {
            "out": None,
            "overwrite": False,
            "resume": False,
            "checkpoint": CheckpointSchedule(client_gigabytes=getattr(self._checkpoint, "client_gigabytes", None)),
            "tracker": None,
            "progress": False,
        }
        with contextlib.ExitStack() as self._during_run:
            try:
                simulate(**{**arguments, **without_outputs, "observer": self})
            except Exception:
                # A strategy may fail on copied results, although its run would not.
                if self._sim is None or not self._marks or not self._pool.has_copied or self._pool.has_errors:
                    raise
                self._cost = self._cost or self._extrapolate(self._sim)
            finally:
                self._sim = None
        assert self._cost is not None
        end = real_seconds() - self._ended
        return self._cost._replace(seconds=self._cost.seconds + end, start=self._cost.start + end)

    def begin(self, sim: Simulation) -> None:
        """Replace the pool, the evaluation and the limits of a run before its first instant."""
        self._sim, self._has_workers = sim, sim.pool.trains_in_background
        self._during_run.enter_context(_without_warnings())
        self._is_program = isinstance(sim.strategy, ServerProgram)
        self._is_open = all(getattr(sim.limits, name) is None for name in limited_costs())
        self._ends_by = _early_end(sim)
        training = None if self._is_program else TRAINING * self._seconds
        sim.pool = self._pool = PilotPool(sim.pool, sim.tasks.preparation.specs, training)
        sim.evaluation = self._evaluation = PilotEvaluation(sim.evaluation, EVALUATING * self._seconds)
        self._space = planned_space(sim, getattr(self._checkpoint, "client_gigabytes", None))
        _without_early_end(sim)
        self._began = seconds_when_idle(sim.pool.device)
        self._origin = self._mark(sim)

    def __call__(self, sim: Simulation) -> None:
        """Note the progress after an instant, and end the run if enough is measured."""
        if self._cost is not None:
            return
        if sim.round > (self._marks[-1].rounds if self._marks else 0):
            self._marks.append(self._mark(sim))
        if sim.stopped is not None or self._has_enough(sim):
            self._cost = self._extrapolate(sim)
            sim.stop(STOPPED)

    def _has_enough(self, sim: Simulation) -> bool:
        now, pool = real_seconds(), self._pool
        if now - self._began < self._seconds:
            return False
        if len(self._marks) < FEWEST_ROUNDS:  # the rounds of a strategy may be very long, or never end
            of_server = now - self._began - pool.training - self._evaluation.spent
            return of_server > (2 * self._seconds if completed_share(sim) else WITHOUT_PROGRESS)
        if self._is_program or not pool.times:  # there will be no copies
            return True
        return pool.copies_since is not None and now - pool.copies_since >= COUNTING * self._seconds

    def _mark(self, sim: Simulation) -> Mark:
        pool = self._pool
        server = seconds_when_idle(pool.device) - self._began - pool.training - pool.copying - self._evaluation.spent
        rows = len(sim.tasks.log) + len(sim.links.log)
        return Mark(completed_share(sim), pool.planned.copy(), server, sim.round, sim.now, rows)

    def _extrapolate(self, sim: Simulation) -> RunCost:
        """Return the costs of the whole run, without its end."""
        pool, evaluation, now = self._pool, self._evaluation, self._mark(sim)
        end = now if sim.stopped is not None else self._end_of_budget(now)
        further = evaluation.further(end.rounds - now.rounds, end.time - now.time)
        pool.finish_measuring()
        if further:
            evaluation.measure_rare()
        self._ended = seconds_when_idle(pool.device)
        training = sum((end.steps[job] - each.steps) * each.seconds_per_step() for job, each in pool.times.items())
        left_out = training + evaluation.missing_seconds(further) + end.server - now.server
        start = self._began - self._created
        is_open = self._is_open and not self._is_program
        if sim.stopped is None and not now.share:
            is_open = True
        return RunCost(
            steps=sum(end.steps.values()),
            seconds=max(start, self._ended - self._created - pool.copying + left_out),
            start=start,
            memory=max(self._space.memory, peak_memory() + (memory_of_workers() if self._has_workers else 0)),
            gpu_memory=torch.cuda.max_memory_reserved(pool.device) if uses_gpu(pool.device) else 0,
            files=result_bytes(sim, self._checkpoint, end.rows + end.rounds, self._space.state),
            state=self._space.state,
            checkpoints=self._space.checkpoints,
            base_model=base_model_bytes(sim),
            ends_by="" if is_open else self._ends_by,
            is_open=is_open,
        )

    def _end_of_budget(self, now: Mark) -> Mark:
        """Return the totals at the end, by the rates of the later rounds. The first ones fill the clients' queue."""
        first, last = self._origin, now
        if len(self._marks) >= FEWEST_ROUNDS:
            first, last = self._marks[len(self._marks) // 4], self._marks[-1]
        if last.share <= first.share:
            return now
        factor = (1 - last.share) / (last.share - first.share)

        def at_end(before: float, after: float) -> int:
            return round(after + factor * (after - before))

        return Mark(
            share=1.0,
            steps=Counter({job: at_end(first.steps[job], last.steps[job]) for job in now.steps}) | now.steps,
            server=max(now.server, last.server + factor * (last.server - first.server)),
            rounds=max(now.rounds, at_end(first.rounds, last.rounds)),
            time=max(now.time, last.time + factor * (last.time - first.time)),
            rows=at_end(first.rows, last.rows),
        )


def _early_end(sim: Simulation) -> str:
    """Return a setting by which a run may end before its budget; empty if it has none."""
    given = {
        "target": sim.limits.target,
        "patience": sim.limits.patience,
        "privacy.budget": getattr(sim.channel.privacy, "budget", None),
    }
    return next((key for key, value in given.items() if value is not None), "")


def _without_early_end(sim: Simulation) -> None:
    """Remove the limits that depend on metrics. A run with only ``patience`` gets its least length."""
    limits, evaluation = sim.limits, sim.evaluation
    least: dict[str, Any] = {}
    if limits.patience is not None and all(getattr(limits, name) is None for name in limited_costs()):
        least = {"rounds": limits.patience * evaluation.every}
        if evaluation.due_time is not None and evaluation.seconds is not None:
            least = {"time_limit": limits.patience * evaluation.seconds}
    sim.limits = replace(limits, target=None, patience=None, **least)


@contextlib.contextmanager
def _without_warnings() -> Iterator[None]:
    """Context whose warnings are not shown, because they may be about copied results. The real run can repeat them."""
    shown = set(shown_texts())
    try:
        with shown_by(lambda _: None):
            yield
    finally:
        shown_texts().intersection_update(shown)
