"""A terminal shows a verdict of three lines, the table, and a legend of two lines."""

from __future__ import annotations

from dataclasses import replace

import pytest
from support.written_runs import FEDAVG, FEDBUFF, write_run

import fedsim
from fedsim.report import make_report
from fedsim.report.making import report_of_cases
from fedsim.runs.grouping.cases import Case, Claim

ENDS = {"A": [0.90, 0.92, 0.94], "B": [0.80, 0.821, 0.839], "C": [0.91, 0.60, 0.93]}


def _runs(folder, ends, **settings):
    tables = ({"accuracy": [0.1, end, end], "time": [0.0, 10 / end, 100.0], "version": [0, 5, 10]} for end in ends)
    return [
        fedsim.load(write_run(folder / str(seed), seed=seed, table=each, **settings))
        for seed, each in enumerate(tables)
    ]


@pytest.fixture(scope="module")
def groups(tmp_path_factory):
    return {label: _runs(tmp_path_factory.mktemp(label), ends, time_limit=100) for label, ends in ENDS.items()}


def _verdict(report):
    return " ".join(str(report).split("\n\n")[0].split())


@pytest.mark.parametrize("scenarios", [[""], [f"Scenario number {n}" for n in range(6)]])
@pytest.mark.parametrize("claims", [0, 1, 5])
@pytest.mark.parametrize("targets", [[], [0.75]])
def test_a_crowded_report_keeps_to_its_lines_and_names_what_went_wrong(groups, scenarios, claims, targets):
    long = {f"{label}, local.lr=0.01, strategy.buffer_size=10": runs for label, runs in groups.items()}
    first, *others = long
    stated = [Claim("Ours is much better than the others on non-IID data", first, others, "late", cases=scenarios)]
    case = Case(targets=targets, groups=long, baseline=others[0], failed=["D"], claims=stated * claims)
    report = report_of_cases([replace(case, scenario=each) for each in scenarios], caveats=["the target was edited"])
    verdict, _, legend = (each.splitlines() for each in str(report).split("\n\n"))
    assert len(verdict) <= 3
    assert len(legend) <= 2
    assert "95 % confidence interval" in " ".join(" ".join(legend).split())
    assert "has failed" in _verdict(report)
    assert "was edited" in _verdict(report) or "Read the warnings" in _verdict(report)


def test_the_verdict_and_its_table_are_in_percent(groups):
    report = make_report({label: groups[label] for label in "AB"})
    assert "(92.0 %, 3 seeds). B is 10.00 points behind" in _verdict(report)
    assert "92.00 ± 4.97" in str(report)
    assert "0.9200 ± 0.0497" in report.overview.rows[0]


def test_the_verdict_of_scenarios_says_who_leads_where(groups):
    pairs = {"IID": "AB", "Skewed": "CA"}
    cases = [Case(name, groups={"X": groups[x], "Y": groups[y]}) for name, (x, y) in pairs.items()]
    wanted = "In accuracy, X is ahead with IID; Y with Skewed. The lead is significant with IID."
    assert _verdict(report_of_cases(cases)) == wanted


@pytest.mark.parametrize(("rival", "lead"), [("B", "each other method is"), ("C", "at least one method is not")])
def test_the_verdict_of_a_single_scenario_does_not_name_it(groups, rival, lead):
    report = report_of_cases([Case("Same rounds", groups={"X": groups["A"], "Y": groups[rival]})])
    assert _verdict(report) == f"In accuracy, X is ahead. The lead over {lead} significant."


def test_two_seeds_with_the_same_gap_are_not_tested(tmp_path):
    report = make_report({"A": _runs(tmp_path / "a", [0.8, 0.9]), "B": _runs(tmp_path / "b", [0.7, 0.8])})
    assert report.rankings["late"].first == ["A", "B"]
    assert "p" not in report.overview.columns
    assert "same gap; run more seeds" in _verdict(report)


@pytest.mark.parametrize("target", [None, 0.5])
def test_rare_evaluations_matter_only_for_a_given_target(groups, target):
    assert ("evaluations are rare" in make_report(groups, target=target).frame["warnings"][0]) == bool(target)


@pytest.mark.parametrize("other", [FEDAVG, FEDBUFF])
def test_a_sweep_of_the_weighting_is_no_unfair_comparison(tmp_path, other):
    for weighting, strategy in (("samples", FEDAVG), ("uniform", other)):
        _runs(tmp_path / weighting, [0.8], strategy=strategy | {"weighting": weighting})
    assert any("weight clients" in line for line in make_report(tmp_path).warnings) == (other is FEDBUFF)


def test_a_library_that_only_some_runs_have_used_is_no_difference(tmp_path):
    def warnings(name, *versions):
        runs = [write_run(tmp_path / f"{name}{at}", seed=at, manifest={"versions": x}) for at, x in enumerate(versions)]
        return str(make_report(runs).warnings)

    assert "scikit-learn" not in warnings("a", {"scikit-learn": "1.9"}, {})
    assert "scikit-learn (1.8, 1.9)" in warnings("b", {"scikit-learn": "1.9"}, {}, {"scikit-learn": "1.8"})
