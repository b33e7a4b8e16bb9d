"""The tables and figures of a paper, for one comparison and for methods by scenarios."""

from __future__ import annotations

import io
import json
import re
import shutil
import subprocess
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from support.programs import program
from support.written_runs import FEDAVG, FEDBUFF, write_run

import fedsim
from fedsim.cli.main import main
from fedsim.report import Report, make_report
from fedsim.report.making import report_of_cases
from fedsim.report.wording.paper import paper_tables
from fedsim.report.writing.figures import comparison_figure, cost_figure, ratio_figure, vary_figure
from fedsim.report.writing.latex import as_paper_latex
from fedsim.report.writing.pair_files import ablation_csv
from fedsim.runs.grouping.cases import Case, case_list

TIMES = {"slow": [40.0, 50.0, 60.0], "fast": [10.0, 12.0, 16.0], "close": [11.0, 11.0, 17.0], "never": [None] * 3}
ENDS = {
    "slow": [0.90, 0.91, 0.93],
    "fast": [0.80, 0.812, 0.829],
    "close": [0.81, 0.80, 0.83],
    "never": [0.5, 0.51, 0.52],
}


@pytest.fixture(scope="module")
def groups(tmp_path_factory):
    folder, groups = tmp_path_factory.mktemp("study"), {}
    for label, times in TIMES.items():
        for seed, (time, end) in enumerate(zip(times, ENDS[label], strict=True)):
            table = {"accuracy": [0.1, 0.1, end, end], "time": [0.0, (time or 50) - 0.01, time or 50.0, 100.0]}
            strategy = FEDAVG if label == "slow" else FEDBUFF
            path = write_run(folder / f"{label}{seed}", seed=seed, table=table, strategy=strategy, time_limit=100)
            groups.setdefault(label, []).append(fedsim.load(path))
    return groups


@pytest.fixture(scope="module")
def cases(groups):
    """With the second value, the methods slow and fast have changed places."""
    first = Case("", "local.steps", "20", [0.75], baseline="slow", groups=groups)
    return [first, replace(first, value="5", groups=groups | {"slow": groups["fast"], "fast": groups["slow"]})]


def test_the_table_has_the_numbers_of_the_runs_with_the_best_in_bold_and_ties_underlined(cases):
    metric, time = report_of_cases(cases).text("latex").split(r"\end{table*}")[:2]
    ends = {label: 100 * np.array(each) for label, each in ENDS.items()}
    cells = {k: rf"{v.mean():.1f} $\pm$ {stats.t.ppf(0.975, 2) * stats.sem(v):.1f}" for k, v in ends.items()}
    assert rf"slow & \textbf{{{cells['slow']}}} & {cells['fast']} \\" in metric
    means = {}
    for label in ("slow", "fast", "close"):
        logs = np.log(TIMES[label])
        low, high = np.exp(stats.t.interval(0.95, 2, logs.mean(), stats.sem(logs)))
        means[label] = f"{stats.gmean(TIMES[label]):#.3g} ({low:#.3g}--{high:#.3g})"
    assert rf"slow & {means['slow']} & \textbf{{{means['fast']}}} \\" in time
    assert rf"close & \underline{{{means['close']}}} & \underline{{{means['close']}}} \\" in time
    assert r"never & $>$ 100 (0/3) & $>$ 100 (0/3) \\" in time
    assert rf"\label{{tab:{cases[0].groups['slow'][0].path.parent.name}:time}}" in time


def test_methods_that_misses_keep_from_being_tested_are_tied(groups):
    halves = {label: [groups[label][0], groups["never"][1]] for label in ("fast", "close")}
    cases = [Case(str(level), targets=[level], groups=halves) for level in (0.7, 0.75)]
    report = report_of_cases(cases)
    assert not report.reports["0.7"].rankings["time"].is_tested
    assert [[cell[0] for cell in row[1:]] for row in report.overview.rows] == [["*", "*"], ["†", "†"]]
    assert "accuracy 0.7 (0.7) or 0.75 (0.75)" in report.overview.heading
    assert "no lead could be tested" in report.verdict[0]


def test_the_values_of_an_ablation_are_tested_against_each_other(groups):
    values = {"1": "slow", "-2": "fast", "=3": "close"}
    cases = [
        Case("", "local.steps", value, [0.75], groups={"A": groups[label], "Unaffected": groups["slow"]})
        for value, label in values.items()
    ]
    report = report_of_cases(cases)
    rows = pd.read_csv(io.StringIO(ablation_csv(report._ablations)), dtype={"value": str, "versus": str})
    assert (set(rows.group), set(rows.value) | set(rows.versus)) == ({"A"}, {"1", "-2", "'=3"})
    for measure, numbers, back in (
        ("time", {k: np.log(TIMES[k]) for k in values.values()}, np.exp),
        ("late", ENDS, np.array),
    ):
        own = rows[rows.measure == measure]
        pairs = [
            [numbers[values[each.lstrip("'")]] for each in pair] for pair in zip(own.value, own.versus, strict=True)
        ]
        tests = [stats.ttest_rel(*pair) for pair in pairs]
        np.testing.assert_allclose(
            own[["estimate_low", "estimate_high"]], [back(each.confidence_interval()) for each in tests]
        )
        holm = np.maximum.accumulate(np.sort([each.pvalue for each in tests]) * [3, 2, 1])
        np.testing.assert_allclose(np.sort(own.p_holm), holm)
        assert list(own.columns[-2:]) == ["p_holm", "p"]
    details = report._markdown().partition("## Details")[2]
    assert "time to 75 % accuracy: for A, -2 is significantly better than 1." in details
    assert ":vary-time}" in report.text("latex")


@pytest.mark.parametrize("kind", ["curves", "cost"])
def test_the_panels_of_one_metric_share_their_y_axis(groups, kind):
    report = report_of_cases([Case(label, groups={"A": groups[label]}) for label in ("slow", "never")])
    left, right = (report.figure() if kind == "curves" else cost_figure(report._outcomes)).axes
    assert left.get_ylim() == right.get_ylim()
    assert left.get_ylim()[0] < 0.51 < 0.92 < left.get_ylim()[1]


def test_each_column_says_what_it_is_compared_with_and_keeps_its_name_for_programs(groups):
    report = make_report(groups, target=0.75, baseline="slow")
    assert re.search(r"place vs\. fast .* over slow .* wins vs\. slow .* p vs\. slow ", report._markdown())
    assert {"place", "wins", "p"} < set(report.overview.columns)
    spanner, rule, heads = as_paper_latex(paper_tables(report._outcomes)).split("\\toprule\n")[1].splitlines()[:3]
    assert spanner.split(" & ") == ["", "", r"\multicolumn{2}{c}{vs. slow} \\"]
    assert rule == r"\cmidrule(lr){3-4}"
    assert heads.split(" & ")[2:4] == ["Speed-up", "Wins"]


@pytest.mark.parametrize("baseline", ["FedAvg", "FedCompass", "SCAFFOLD-M"])
def test_headings_that_name_the_baseline_do_not_split_a_small_table(groups, baseline):
    report = make_report({baseline: groups["slow"], "Ours": groups["fast"]}, target=0.75, baseline=baseline)
    assert as_paper_latex(paper_tables(report._outcomes)).count(r"\toprule") == 1


def test_error_bars_end_inside_the_frame(groups):
    wide = [groups[label][seed] for seed, label in enumerate(("fast", "fast", "never"))]
    cases = [
        Case("", "local.steps", "1", groups={"A": groups["fast"]}),
        Case("", "local.steps", "2", groups={"A": wide}),
    ]
    (ax,) = vary_figure(report_of_cases(cases)._outcomes).axes
    ends = np.array(ax.collections[0].get_segments())[:, :, 1]
    assert ax.get_ylim()[0] < ends.min() < 0.31
    assert ends.max() == 1 < ax.get_ylim()[1]


@pytest.mark.parametrize(
    ("tuned_by", "targets", "wanted"),
    [
        ("final val_accuracy", [0.75], "final val_accuracy, but methods are ranked by the time to the target"),
        ("late val_loss", [], "ranked by the mean accuracy over the last fifth"),
        ("time val_accuracy", [0.75], None),
        ("speed val_accuracy", [0.75], None),
        ("speed val_accuracy", [], "write 'tuning: {by: late}'"),
        ("mean val_accuracy", [0.75], "write 'tuning: {by: speed}'"),
        ("late val_accuracy", [], None),
        ("", [0.75], None),
    ],
)
def test_a_note_says_when_tuning_has_another_measure_than_the_verdict(groups, tuned_by, targets, wanted):
    case = Case(targets=targets, groups={label: groups[label] for label in ("slow", "fast")}, tuned_by=tuned_by)
    for report in map(report_of_cases, ([case], [replace(case, scenario=name) for name in "ab"])):
        assert not any("tuned" in line for line in report.warnings)
        for text in (" ".join(repr(report).split()), report._markdown()):
            assert wanted in text if wanted else "tuned" not in text


@pytest.mark.external
@pytest.mark.parametrize("packages", ["booktabs", "booktabs,hyperref"])
def test_tables_have_the_label_of_their_study_and_the_old_one_unless_it_is_taken(cases, tmp_path, packages):
    tables = paper_tables(report_of_cases(cases)._outcomes)
    first, second = (as_paper_latex(tables, study=name) for name in ("one", "a_b {%é"))
    names = ["tab:metric", "tab:time", "tab:one:metric", "tab:one:time", "tab:a-b-u00e9:time"]
    own = r"\begin{table*}\caption{Mine}\label{tab:time}\end{table*}"
    refs = "".join(rf"\ref{{{each}}}" for each in names)
    shown = "".join(rf"\typeout{{number \getrefnumber{{{each}}}}}" for each in names)
    start = rf"\documentclass{{article}}\usepackage{{refcount,{packages}}}"
    (tmp_path / "paper.tex").write_text(rf"{start}\begin{{document}}{refs}{first}{second}{own}{shown}\end{{document}}")
    command = [program("pdflatex"), "-interaction=nonstopmode", "-halt-on-error", "-no-shell-escape", "paper.tex"]
    for _ in range(2):
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, errors="replace", timeout=600)
        assert done.returncode == 0, done.stdout
        assert "multiply" not in done.stdout
    assert "undefined" not in done.stdout
    assert re.findall(r"^number (\d)", done.stdout, re.M) == ["1", "5", "1", "2", "4"]


def test_the_folder_of_a_study_gets_the_verdict_of_the_study(groups, tmp_path, capsys, monkeypatch):
    for run in (run for runs in groups.values() for run in runs):
        shutil.copytree(run.path, tmp_path / run.path.name)
    (tmp_path / "groups.json").write_text(json.dumps({k: [run.path.name for run in v] for k, v in groups.items()}))
    case = Case(targets=[0.85], baseline="close", groups=groups, in_a_row=2, failed=["lost"], figure={"smooth": 0.2})
    (tmp_path / "cases.json").write_text(case_list([case]))
    wanted = make_report(groups, target=0.85, baseline="close", in_a_row=2, failed=["lost"])
    assert make_report(tmp_path).tables == wanted.tables
    changed = make_report(tmp_path, target=0.75, in_a_row=1, labels={"slow": "Base"}, baseline="slow").comparison
    assert (changed.target.level, changed.target.in_a_row, changed.baselines["fast"]) == (0.75, 1, "Base")

    written = []
    monkeypatch.setattr(
        Report, "write", lambda report, *_, x, smooth, **__: written.append((report.verdict, x, smooth))
    )
    assert main(["report", str(tmp_path)]) == 0
    assert " ".join(capsys.readouterr().out.split()).startswith(" ".join(wanted.verdict[:2]))
    assert main(["report", str(tmp_path), "--format", "csv"]) == 0
    assert capsys.readouterr().out == wanted.text("csv")
    assert written == [(wanted.verdict, ["time", "ratios"], 0.2)] * 2


def test_the_ratios_are_ranked_with_intervals_and_a_miss_is_a_bound(groups):
    (ax,) = ratio_figure([make_report(groups, target=0.75, baseline="slow")._outcome]).axes
    labels = [(each.get_text(), each.get_fontweight(), each.get_fontstyle()) for each in ax.get_yticklabels()]
    assert labels[:2] == [("fast", "bold", "normal"), ("close", "normal", "italic")]
    assert labels[2:] == [("slow", "normal", "normal"), ("never", "normal", "normal")]
    logs = np.log(TIMES["slow"]) - np.log(TIMES["fast"])
    interval = next(line for line in ax.lines if line.get_gid() == "interval")
    np.testing.assert_allclose(interval.get_xdata(), np.exp(stats.t.interval(0.95, 2, logs.mean(), stats.sem(logs))))
    assert interval.get_marker() == "|"
    assert ax.texts[-1].get_text() == f"< {stats.gmean(TIMES['slow']) / 100:.2f}\u00d7"


@pytest.mark.parametrize(("times", "is_cut"), [([5.0, 60.0, 20.0], True), (TIMES["slow"], False)])
def test_the_note_says_whether_an_interval_is_cut_off(groups, tmp_path, times, is_cut):
    rival = []
    for seed, time in enumerate(times):
        table = {"accuracy": [0.1, 0.1, 0.9, 0.9], "time": [0.0, time - 0.01, time, 100.0]}
        rival.append(fedsim.load(write_run(tmp_path / str(seed), seed=seed, table=table, time_limit=100)))
    outcome = make_report({"fast": groups["fast"], "rival": rival}, target=0.75)._outcome
    for figure in (ratio_figure([outcome]), comparison_figure(outcome, ["time", "ratios"], {}, None)):
        ax = figure.axes[-1]
        left, right = ax.get_xlim()
        ends = np.concatenate([line.get_xdata() for line in ax.lines if line.get_gid() == "interval"])
        assert ((ends < left) | (ends > right)).any() == is_cut
        note = " ".join(figure.legends[0].get_title().get_text().split())
        assert ("no end cap: the interval continues beyond the axis" in note) == is_cut


def test_the_metric_is_drawn_against_the_setting_and_against_the_traffic(cases):
    outcomes = report_of_cases(cases)._outcomes
    line = vary_figure(outcomes).axes[0].lines[0]
    np.testing.assert_allclose(line.get_data(), [[5, 20], [np.mean(ENDS["fast"]), np.mean(ENDS["slow"])]])
    np.testing.assert_allclose(cost_figure(outcomes[:1]).axes[0].lines[0].get_ydata(), np.mean(ENDS["slow"]))


def test_report_and_plot_keep_the_cases_of_a_folder_apart(cases, groups, capsys):
    folder = groups["slow"][0].path.parent
    paths = {f"{k}, {case.label}": [run.path.name for run in runs] for case in cases for k, runs in case.groups.items()}
    (folder / "groups.json").write_text(json.dumps(paths))
    (folder / "cases.json").write_text(case_list(cases))
    assert main(["report", str(folder), "--label", "fast=<b>", "--html"]) == 0
    assert "<b> is ahead with local.steps=20, slow with" in " ".join(capsys.readouterr().out.split())
    assert "<b>" not in (folder / "report.html").read_text()
    for name, text in (("time", "local.steps = 5"), ("ratios", "speed-up over slow"), ("vary", "local.steps")):
        assert main(["plot", name, str(folder), "--out", str(folder / "f.svg")]) == 0
        assert f"<!-- {text} -->" in (folder / "f.svg").read_text()
    assert main(["plot", "vary", str(folder), "--band", "none"]) == 2
    (folder / "cases.json").write_text('{"cases": [{"scenario": 1}]}')
    with pytest.raises(fedsim.ConfigError, match="is not a list of cases"):
        make_report(folder)


@pytest.mark.external
@pytest.mark.parametrize("start", [r"\documentclass[12pt]{article}", r"\documentclass[twocolumn]{article}"])
def test_long_labels_and_many_scenarios_fit_the_page(groups, tmp_path, start):
    labels = [
        "W" * 70,
        r"\input{x} $_^& 5% #1 {~}",
        "中" * 9,
        "a long label with many words, " * 4,
        "[*]",
        "λ=0.1,x_y" * 6,
    ]
    runs = list(groups.values())
    methods = {f"{labels[number % 6]}{number}": runs[number % 4] for number in range(8)}
    scenarios = [Case(label, targets=[0.75], groups=methods) for label in labels]
    both = [replace(each, setting="x_y." * 20, value=value) for each in scenarios[:2] for value in labels[:2]]
    single = make_report(methods, target=0.75, baseline=next(iter(methods)), warn=print)
    (tmp_path / "report.tex").write_text(single.text("latex"))
    (tmp_path / "report_table.tex").write_text(as_paper_latex(paper_tables([single._outcome])))
    texts = [report_of_cases(each, warn=print).text("latex") for each in (scenarios, both)]
    wide = r"\input{report}" if "twocolumn" in start else ""
    body = "\\clearpage\n".join([*texts, r"\input{report_table}", wide])
    start += r"\usepackage{booktabs}"
    if wide:
        start += r"\textwidth=6.75in\textheight=9in"
    (tmp_path / "paper.tex").write_text(rf"{start}\begin{{document}}{body}\end{{document}}")
    command = [program("pdflatex"), "-interaction=nonstopmode", "-halt-on-error", "-no-shell-escape", "paper.tex"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, errors="replace", timeout=600)
    assert done.returncode == 0, done.stdout
    assert "Overfull" not in done.stdout
    assert "Float too large" not in done.stdout
