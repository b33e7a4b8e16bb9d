"""Reports show how many clients each method has used, and warn if methods were allowed different numbers."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from support.every_strategy import NAMES, WALKING, assembled

import fedsim
from fedsim.core.records.concurrency import Allowance
from fedsim.devices.network import NoNetwork
from fedsim.report import make_report
from fedsim.report.making import report_of_cases
from fedsim.runs.grouping.cases import Case, Claim
from fedsim.strategies.fedbuff import FedBuff
from fedsim.studies.definition.file import read_study
from fedsim.studies.planning.plan import Plan

SMALL = "problem=quadratic", "clients=12", "cohort=2", "rounds=4"


class Greedy(FedBuff):
    def schedule(self, fed: fedsim.Federation) -> None:
        fed.dispatch(fed.idle())


class Modest(FedBuff):
    def schedule(self, fed: fedsim.Federation) -> None:
        super().schedule(fed)


def run(strategy: fedsim.Strategy, **options: Any) -> fedsim.Run:
    options = {"clients": 6, "cohort": 2, "system": fedsim.devices.System(network=NoNetwork())} | options
    return fedsim.simulate(strategy, fedsim.Quadratic(), stop=fedsim.Stop(time_limit=3), **options)


@pytest.mark.parametrize("name", sorted(set(NAMES) - WALKING))
def test_a_strategy_trains_as_many_clients_as_it_states(name: str, tmp_path: Path) -> None:
    busy = []
    more = ["edges.count=2"] if name == "hierfavg" else []
    done = assembled(name, *SMALL, *more, out=tmp_path).run(lambda sim: busy.append((sim.version, sim.in_flight)))
    later = [
        count for version, count in busy if version > 1 or name in ("fedat", "fedfix")
    ]  # some begin with all clients
    assert done.manifest["allowed_concurrency"]["clients"] == max(later)


def test_clients_that_never_rest_train_for_the_whole_run() -> None:
    report = make_report({"Two": run(FedBuff()), "Five": run(FedBuff(concurrency=5))})
    assert report.frame.mean_concurrency.tolist() == pytest.approx([2, 5])
    assert report.frame.total_train_seconds.tolist() == pytest.approx([2 * 3, 5 * 3])
    assert report.tables[1].rows[1][-2:] == ["5.00", "15.0"]
    assert report.verdict[-1] == "However, methods are allowed to train different numbers of clients at once."
    assert report.warnings[0].endswith("(Five: 5; Two: 2); for equal concurrency, set strategy.concurrency=5 for Two")


class WithoutConcurrency(FedBuff):
    def __init__(self, local: fedsim.LocalSGD | None = None) -> None:
        super().__init__(local)


def test_the_remedy_names_only_a_setting_that_the_method_has() -> None:
    report = make_report({"Two": run(WithoutConcurrency()), "Five": run(FedBuff(concurrency=5))})
    assert report.warnings[0].endswith("for equal concurrency, set cohort=5 for Two")


def test_a_claim_has_the_warning_only_beside_a_rival_with_a_different_allowance() -> None:
    groups = {"Five": [run(FedBuff(concurrency=5))], "Two": [run(FedBuff())], "Same": [run(FedBuff(concurrency=5))]}
    claim = Claim("Better", "Five", ["Two", "Same", "Failed"], "final")
    (result,) = report_of_cases([Case(groups=groups, claims=[claim])], lambda _: None).claims
    (remark,), *others = (each.remarks for each in result.comparisons)
    assert remark.startswith("The methods are allowed to train different numbers of clients at once (Five: 5; Two: 2)")
    assert others == [[], []]


def test_an_own_schedule_is_measured() -> None:
    rival = run(FedBuff())
    assert "(Ours: 6; Rival: 2)" in make_report({"Ours": run(Greedy()), "Rival": rival}).warnings[0]
    assert not make_report({"Ours": run(Modest()), "Rival": rival}).caveats


def test_a_sweep_over_cohorts_or_sizes_is_fair() -> None:
    assert not make_report([run(FedBuff()), run(FedBuff(), cohort=3)]).caveats
    assert not make_report({"Small": run(FedBuff(), clients=4), "Large": run(FedBuff(), cohort=3)}).caveats


def test_the_remedy_allows_for_over_selection() -> None:
    assert [Allowance(2, "cohort", factor).value_for(11) for factor in (1, 1.1, 5)] == [11, 10, 3]


def test_a_study_warns_before_it_runs_and_its_remedy_works(capsys: Any) -> None:
    methods = {name: {"strategy": name} for name in ("fedavg", "fedbuff", "fedcompass")}
    settings = {"problem": "quadratic", "clients": 30, "cohort": 10}
    study = {"settings": settings, "budget": {"time_limit": 1}, "methods": methods}
    Plan(read_study(study, {}), [], True, False)
    said = capsys.readouterr().err
    assert "(fedcompass: 30; fedavg and fedbuff: 10)" in said
    for key, value, label in re.findall(r"(\S+)=(\d+) for (\w+)", said):
        methods[label][key] = int(value)
    Plan(read_study(study, {}), [], True, False)
    assert not capsys.readouterr().err
