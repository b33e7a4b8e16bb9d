"""Every output opens with one summary: a verdict of six lines, a table, and each kind of warning once."""

from __future__ import annotations

import html
import re
from dataclasses import replace

import numpy as np
import pytest
from matplotlib.figure import Figure
from scipy import stats
from support.written_runs import FEDAVG, FEDBUFF, made_up_run, write_run

import fedsim
from fedsim.cli.main import main
from fedsim.core.messages.warning_kinds import AT_EDGE, Warned
from fedsim.report import make_report
from fedsim.report.making import report_of_cases
from fedsim.report.writing.figures import ratio_figure, vary_figure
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
    assert max(len(verdict), len(report.verdict)) <= 6
    assert "runner-up" in _verdict(report)
    assert "95 % confidence interval" in " ".join(" ".join(legend).split())
    assert "has failed" in _verdict(report)
    assert "was edited" in _verdict(report)


def test_the_verdict_and_its_table_are_in_percent(groups):
    report = make_report({label: groups[label] for label in "AB"})
    assert re.search(r"92\.0 % \(3 seeds\)\. .* The runner-up, B, is 10\.00 points behind", _verdict(report))
    assert "92.00 ± 4.97" in str(report)
    assert "0.9200 ± 0.0497" in report.overview.rows[0]


def test_the_verdict_of_scenarios_says_who_leads_where(groups):
    pairs = {"IID": "AB", "Skewed": "CA"}
    cases = [Case(name, groups={"X": groups[x], "Y": groups[y]}) for name, (x, y) in pairs.items()]
    assert report_of_cases(cases).verdict == [
        "Only 1 of 2 cases has a significant winner in mean accuracy over the last fifth of the run (3 seeds): X wins "
        "in IID. Elsewhere Y is ahead in Skewed, but the lead is not significant.",
        "Across the cases, the runner-up is between 10.00 and 10.7 points behind.",
        "Run a new study with at least 5 seeds.",
    ]


@pytest.mark.parametrize("rival", "BC")
def test_a_single_scenario_has_the_summary_of_a_plain_study(groups, rival):
    pair = {"X": groups["A"], "Y": groups[rival]}
    assert str(report_of_cases([Case("Same rounds", groups=pair)])) == str(report_of_cases([Case(groups=pair)]))


@pytest.mark.parametrize("scenarios", [[""], ["IID", "Skewed"]])
def test_all_outputs_open_with_the_same_summary(groups, scenarios, monkeypatch):
    monkeypatch.setattr("fedsim.report.writing.page._other_figures", lambda *_: [])
    places = [f"{label}, {case}" for case in scenarios for label in groups]
    warnings = [Warned(f"{each}: the best value is {AT_EDGE}", AT_EDGE, f"<{each}>") for each in places]
    cases = [Case(each, groups=groups, limitations=["Only a toy"]) for each in scenarios]
    report, blank = report_of_cases(cases, warnings=warnings), Figure((1, 1))

    def words(text):
        return " ".join(re.findall(r"[\w.]+", html.unescape(re.sub("<[^>]*>", " ", text))))

    assert f"{len(places)} tuned values are at the edge of their grids" in " ".join(report.verdict)
    outputs = report._markdown(), report._page(blank, {}, {}), report._repr_html_(blank)
    for text in map(words, (repr(report), *outputs)):
        parts = " ".join(report.verdict), "Limitation Only a toy", "92.0", f"{len(places)} such warnings"
        assert re.search(".*".join(re.escape(words(each)) for each in parts), text)
        assert text.count("of their grids") == text.count("the best value is") == 1
    for text in map(words, outputs):
        assert text.endswith(words(" ".join(places)))
        assert text.count("runner up") == 1 + 2 * (len(scenarios) > 1)  # the cases' own verdicts are details


@pytest.mark.parametrize("format", [None, "csv"])
def test_the_table_with_standard_deviations_keeps_the_verdict(groups, format, tmp_path, capsys):
    folders = [str(groups["A"][0].path.parent), str(_runs(tmp_path / "b", ENDS["C"], strategy=FEDBUFF)[0].path.parent)]
    options = ["--format", format] if format else []
    assert main(["report", *folders, "--table", "--out", str(tmp_path), *options]) == 0
    out, error = (" ".join(each.split()) for each in capsys.readouterr())
    verdict = (tmp_path / "report.md").read_text().splitlines()[0]
    assert out.startswith("method," if format else verdict)
    assert (verdict in error) == bool(format)


def test_places_marks_and_the_verdict_name_the_same_rivals(tmp_path):
    ends = {
        "A": [0.60, 0.61, 0.62],
        "Close": [0.605, 0.59, 0.61],
        "Steady": [0.5, 0.511, 0.52],
        "Wild": [0.55, 0.2, 0.3],
    }
    report = make_report({label: _runs(tmp_path / label, each) for label, each in ends.items()}, baseline="Steady")
    assert [row[1] for row in report.overview.rows] == ["best", "not significant", "worse", "behind"]
    assert "its lead over Close is not significant. The runner-up, Close," in _verdict(report)
    assert "Wild is behind, but not significantly." in _verdict(report)
    assert re.search(r"place vs\. A .* p vs\. Steady ", report._markdown())
    latex = report._paper_latex()
    assert re.findall(r"(\w+) & \\underline", latex) == ["Close"]
    assert "Behind, but not significantly: Wild." in latex
    (ax,) = ratio_figure(report._outcomes).axes
    assert [tick.get_text() for tick in ax.get_yticklabels() if tick.get_style() == "italic"] == ["Close"]
    assert {len(text.get_text().partition(".")[2]) for text in ax.texts if text.get_text() != "0"} == {1}


def test_long_labels_take_two_lines_of_an_axis_and_figures_have_captions():
    metric = "share_of_the_held_out_images_of_all_hospitals_that_the_global_model_gets_right"
    named = {
        f"{label} with a rather long name, local.lr=0.01": [
            made_up_run(seed=seed, **{metric: [0.1, end]}) for seed, end in enumerate(ends)
        ]
        for label, ends in ENDS.items()
    }
    case = Case(setting="alpha", groups=named, metric=metric, better="larger")
    report = report_of_cases([replace(case, value=each) for each in "12"])
    figures = {"ratios": ratio_figure(report._outcomes), "vary": vary_figure(report._outcomes)}
    for ax in (each for figure in (report.figure(), *figures.values()) for each in figure.axes):
        assert max(ax.get_xlabel().count("\n"), ax.get_ylabel().count("\n")) <= 1
    blank = Figure((1, 1))
    captions = re.findall("<figcaption>(.*?)<", report._page(blank, dict.fromkeys(figures, blank), {}))
    assert [len(each.split()) > 5 for each in captions] == [True] * 3


def test_two_seeds_with_the_same_gap_are_not_tested(tmp_path):
    report = make_report({"A": _runs(tmp_path / "a", [0.8, 0.9]), "B": _runs(tmp_path / "b", [0.7, 0.8])})
    assert report.rankings["late"].first == ["A", "B"]
    assert "p" not in report.overview.columns
    assert "no difference could be tested" in _verdict(report)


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


def test_the_table_of_cases_has_the_measure_that_decides_each(groups):
    pair = {label: groups[label] for label in "AB"}
    report = report_of_cases([Case("Easy", targets=[0.5], groups=pair), Case("Hard", targets=[0.99], groups=pair)])
    (table,) = report._opening.tables
    time = stats.gmean(10 / np.array(ENDS["A"]))
    assert [cell.split()[0] for cell in table.rows[0]] == ["A", f"*{time:.1f}", "*92.0"]
    assert re.search(r"needs 1\.12 times as long in Easy, and is 10\.00 points behind in Hard", _verdict(report))
