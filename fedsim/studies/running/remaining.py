"""``fedsim compare --estimate``: the runs that a study still has to make, also those that depend on its tuning."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from fedsim.configuration.deriving import Composed
from fedsim.runs.estimates.forecast import CONTINUE, LEAVE, REUSE, Intent
from fedsim.runs.estimates.one_run import share_left
from fedsim.runs.grouping.study_plan import FINAL, MethodPlan, StudyPlan
from fedsim.studies.planning.plan import Plan, PlannedRun
from fedsim.studies.reuse.kept_states import keeping_states
from fedsim.studies.running.search import FEWEST_KEPT
from fedsim.sweeps.estimating.work import Work


class RemainingRuns:
    """The work of a study, as its dry run has found it. Runs are named by their paths within the study's folder.

    Args:
        plan: the study's plan.
        foreseen: its runs, as far as the tuning has decided them.
        runs: the settings of each of these.
        intents: what would happen to each.
        stored: the folder from which each run would continue.
        may_be_stored: whether the tuning may choose values whose final runs exist.
    """

    def __init__(
        self, plan: Plan, foreseen: StudyPlan, runs: Mapping[str, PlannedRun], intents: Mapping[str, Intent],
        stored: Mapping[str, Path], may_be_stored: bool,
    ) -> None:  # fmt: skip
        self._plan, self._foreseen, self._runs, self._intents, self._stored = plan, foreseen, runs, intents, stored
        self._may_be_stored = may_be_stored
        self._composed: dict[tuple[str, ...], Composed] = {}

    def work(self) -> list[Work]:
        """Return the runs in the order of the study. One that two methods share counts for the first."""
        work, seen, undecided = list[Work](), set[str](), self._foreseen.undecided
        for method in self._foreseen.methods:
            for name in (*method.tuning, *method.final):
                if name not in seen and self._intents[name].action not in (REUSE, LEAVE):
                    work.append(self._known(method, name))
                seen.add(name)
            if method in undecided:
                work += self._unchosen(method)
        return work

    def methods(self) -> list[str]:
        """Return the labels of all methods."""
        return [each.method for each in self._foreseen.methods]

    def configs(self) -> list[dict[str, Any]]:
        """Return the configurations of the known runs that would train."""
        return [run.config for name, run in self._runs.items() if self._intents[name].action != REUSE]

    def upper_bounds(self) -> list[str]:
        """Return the reasons why the study may need fewer or shorter runs."""
        undecided, reasons = self._foreseen.undecided, []
        if self._plan.study.prune and any(len(each.trials) > FEWEST_KEPT for each in undecided):
            reasons.append("pruning stops some tuning runs early")
        if any(each.possible for each in undecided):
            reasons.append("the grids may not need all their extensions")
        if self._may_be_stored:
            reasons.append("the tuning may choose values whose final runs exist")
        return reasons

    def _known(self, method: MethodPlan, name: str) -> Work:
        run, share, stage = self._runs[name], 1.0, Path(name).parent
        if self._intents[name].action == CONTINUE:
            share = share_left(self._stored[name], run.config)
        keeps_state = bool(keeping_states([run], stage))
        return Work(method.method, [self._settings(name)], share, int(stage.name == FINAL), keeps_state)

    def _unchosen(self, method: MethodPlan) -> Iterator[Work]:
        """Yield the extensions of a method's grids and its final runs, which may have the settings of any trial."""
        trials = [runs[0] for runs in method.trials.values()]
        settings = list(map(self._settings, trials))
        keeps_state = bool(keeping_states([self._runs[trials[0]]], Path(FINAL)))
        yield from [Work(method.method, settings)] * method.possible
        yield from [Work(method.method, settings, stage=1, keeps_state=keeps_state)] * method.unchosen

    def _settings(self, name: str) -> Composed:
        """Return the settings of the first run that differs from this one at most in its seed."""
        overrides = self._runs[name].overrides
        key = tuple(each for each in overrides if not each.startswith("seed="))
        if key not in self._composed:
            self._composed[key] = self._plan.composer.settings(overrides)
        return self._composed[key]
