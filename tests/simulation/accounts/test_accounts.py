"""Accounts and the table of costs: what is added outside the event loop takes effect everywhere."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import fields

import numpy as np
import yaml
from support import ROOT, TESTS

import fedsim
from fedsim.core.records.costs import limited_costs, optional_costs
from fedsim.devices import Faults
from fedsim.devices.availability import Markov
from fedsim.runs.limits import LIMITS
from fedsim.simulation.accounts import opening
from fedsim.simulation.accounts.base import Account, Accounts
from fedsim.strategies.fedbuff import FedBuff


def simulated(monkeypatch, kind, system=None):
    monkeypatch.setattr(opening, "ACCOUNTS", [kind])
    stop = fedsim.Stop(updates=60)
    return fedsim.simulate(FedBuff(buffer_size=2), fedsim.ScheduleOnly(), system, stop=stop, clients=8, cohort=2)


def test_a_new_total_with_a_limit_reaches_metrics_summary_resume_and_report(tmp_path):
    program = [sys.executable, "-P", TESTS / "support/added_total.py"]
    done = subprocess.run(program, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "\nsteps," in (tmp_path / "report/report_ranking.csv").read_text()


def test_each_row_of_the_table_of_costs_is_complete():
    config = yaml.safe_load((ROOT / "conf/config.yaml").read_text())
    assert set(LIMITS) == {each.name for each in fields(fedsim.Stop)} <= config.keys()
    assert optional_costs().keys() == {kind.column for kind in opening.ACCOUNTS} - {None}
    assert all(cost.text for cost in optional_costs().values())
    assert all(cost.if_missing and config[name] is None for name, cost in limited_costs().items() if cost.is_optional)


def test_each_event_of_an_account_has_its_list_of_calls():
    events = {name for name in vars(Account) if name.startswith("on_")}
    accounts = Accounts(fedsim.Stop(rounds=1), Account())
    assert {name: getattr(accounts, name) for name in events} == dict.fromkeys(events, ())


def test_an_account_sees_the_tasks_of_the_table_events(monkeypatch):
    class Outcomes(Account):
        def __init__(self):
            self.outcomes, self.resumed = Counter(), np.zeros(8, dtype=int)

        def on_task_close(self, sim, task, outcome):
            self.outcomes[outcome] += 1

        def on_task_resume(self, sim, task):
            self.resumed[task.client] += 1

        def summary(self, sim):
            return {"seen": dict(self.outcomes)}

        def client_columns(self, sim):
            return {"resumed": self.resumed}

    system = fedsim.System(availability=Markov(2, 1), faults=Faults(dropout=0.2, on_offline="pause"))
    run = simulated(monkeypatch, Outcomes, system)
    assert run.summary["seen"] == run.events.outcome.value_counts().to_dict()
    done = run.events[run.events.outcome == "applied"]
    paused = done.arrived - done.dispatched > done.down_seconds + done.train_seconds + done.up_seconds + 1e-6
    assert paused.any()
    assert (run.clients.resumed[done.client[paused]] > 0).all()


def test_an_account_retires_clients_and_ends_the_run(monkeypatch):
    class Batteries(Account):
        def __init__(self):
            self.left = np.full(8, 3)

        def on_tasks_start(self, sim, tasks):
            self.left[[task.client for task in tasks]] -= 1

        def retired(self, sim):
            return self.left == 0

        def reason_if_stuck(self, sim):
            return None if self.left.any() else "batteries"

    run = simulated(monkeypatch, Batteries)
    assert run.clients.tasks.tolist() == [3] * 8
    assert run.summary["stopped"] == "batteries"
