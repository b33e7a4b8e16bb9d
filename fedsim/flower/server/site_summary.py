"""The account of a deployment that puts a record of each site into its summary."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, replace
from typing import Any

from flwr.app import RecordDict
from typing_extensions import override

from fedsim.flower.checks.site_checks import UNCHECKED, received_findings
from fedsim.flower.server.attendance import Attendance
from fedsim.flower.server.site_evaluation import SiteEvaluation
from fedsim.runs.site_records import SITES, SiteRecord
from fedsim.simulation.accounts.base import Account, AccountedRun
from fedsim.simulation.engine import Simulation
from fedsim.simulation.state.live_tasks import LiveTask
from fedsim.simulation.state.run_state import logger


class SiteSummary(Account):
    """Counts each site's updates, and keeps the findings in its data."""

    def __init__(self, attendance: Attendance, evaluation: SiteEvaluation) -> None:
        self._attendance, self._evaluation = attendance, evaluation
        self.records = [SiteRecord(client) for client in range(len(attendance.absences))]

    def add_own_data(self, sim: Simulation, client: int, description: RecordDict) -> None:
        """Record and show the findings of a node with its own data that has joined."""
        site, encoding = self.records[client], getattr(sim.problem, "encoding", None)
        site.own_data = True
        if encoding is None or encoding.inputs["kind"] != "table":  # other data are rejected if they do not fit
            return
        findings, unchecked = received_findings(description, encoding)
        for line in findings:
            logger.warning("client %d: %s", client, line)
        if unchecked and unchecked != site.unchecked:
            log = logger.info if unchecked == UNCHECKED["loader"] else logger.warning
            log("the data of client %d are unchecked: %s", client, unchecked)
        earlier = site.findings if site.updates else []  # a mended file does not mend the model
        site.findings, site.unchecked = list(dict.fromkeys([*earlier, *findings])), unchecked
        self._evaluation.with_findings = [each.client for each in self.records if each.findings]

    @override
    def on_task_close(self, sim: AccountedRun, task: LiveTask, outcome: str) -> None:
        self.records[task.client].updates += outcome == "applied"

    @override
    def summary(self, sim: AccountedRun) -> Mapping[str, Any]:
        attendance, replied, best = self._attendance, self._evaluation.query.replied, self._evaluation.best
        sites = (
            replace(
                site, absences=int(count), absent_seconds=round(float(seconds), 3), evaluated=site.client in replied
            )
            for site, count, seconds in zip(self.records, attendance.absences, attendance.absent_seconds, strict=True)
        )
        return {SITES: list(map(asdict, sites))} | ({"sites_of_best": sorted(best.compared)} if best.compared else {})
