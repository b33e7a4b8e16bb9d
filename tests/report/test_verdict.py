"""The sentences and the short table with which a report begins."""

from __future__ import annotations

import csv
import io
import itertools
import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from support.written_runs import write_run

from fedsim.cli.main import main
from fedsim.core.errors import ConfigError
from fedsim.report import make_report
from fedsim.report.wording.tables import TextTable
from fedsim.report.wording.verdict import _rounded
from fedsim.report.writing.pair_files import ranking_csv
from fedsim.report.writing.terminal import print_verdict
from fedsim.runs import load

WINNER = "A is significantly the better of 2 methods in"
SECONDS = np.arange(0.0, 101.0)
CENTRALIZED = {"_target_": "fedsim.strategies.centralized.Centralized"}
TIMES = {"A": [10, 13, 21, 8, 16], "B": [11, 12, 23, 8, 15], "C": [31, 38, 66, 25, 47], "D": [90, 999, 999, 80, 999]}


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return a function that makes a run for each time, at which its accuracy reaches 0.5."""

    def make(times, first_seed=0, summary=None, columns=None, **config):
        folder, made = tmp_path_factory.mktemp("group"), []
        for seed, time in enumerate(times, first_seed):
            accuracy = SECONDS / (SECONDS + time)
            table = {"accuracy": accuracy, "val_accuracy": accuracy, "loss": 1 - accuracy, "time": SECONDS}
            config = {"rounds": None, "time_limit": 100} | config
            path = write_run(folder / str(seed), seed=seed, table=table | (columns or {}), **config)
            (path / "summary.json").write_text(json.dumps(summary or {"stopped": "time_limit"}))
            made.append(load(path))
        return made

    return make


@pytest.fixture(scope="module")
def groups(runs):
    return {label: runs(times) for label, times in TIMES.items()} | {"Pooled": runs([1] * 5, strategy=CENTRALIZED)}


def verdict(groups, **options):
    sentences = make_report(groups, warn=lambda _: None, **{"target": 0.5} | options).verdict
    assert len(sentences) <= 6
    return " ".join(sentences)


def only(groups, labels, seeds=5):
    return {label: groups[label][:seeds] for label in labels}


def test_the_numbers_are_those_of_the_run_files(groups):
    report = make_report(groups, target=0.5, baseline="C")
    files = {label: [pd.read_parquet(run.path / "metrics.parquet") for run in groups[label]] for label in TIMES}
    times = {label: np.array([min([*t.time[t.val_accuracy >= 0.5], 100]) for t in files[label]]) for label in TIMES}
    late = {label: np.array([t.accuracy[t.time > 80].mean() for t in files[label]]) for label in TIMES}
    rows = pd.read_csv(io.StringIO(ranking_csv(report.comparison, report.rankings))).set_index(["measure", "group"])
    assert list(rows.columns[-2:]) == ["p_holm", "p"]
    for measure, values, back in (("time", {k: np.log(v) for k, v in times.items()}, np.exp), ("late", late, np.array)):
        tests = {pair: stats.ttest_rel(*map(values.get, pair)) for pair in itertools.combinations(TIMES, 2)}
        in_order = sorted(tests, key=lambda pair: tests[pair].pvalue)
        corrected = np.maximum.accumulate([(6 - rank) * tests[pair].pvalue for rank, pair in enumerate(in_order)])
        for label in "AB":
            row = rows.loc[measure, label]
            assert row["mean"] == pytest.approx(back(values[label].mean()))
            assert [row.estimate_low, row.estimate_high] == pytest.approx(back(tests[label, "C"].confidence_interval()))
            assert row.p_holm == pytest.approx(corrected[in_order.index((label, "C"))])
            assert row.p == pytest.approx(min(row.p_holm, 1 if label == "B" else tests["A", "B"].pvalue))
            assert (row.wins, row["first"]) == (5, True)
    cells = {row[0]: row for row in report.overview.rows}
    mean, speed_up = stats.gmean(times["D"]), stats.gmean(times["C"] / times["D"])
    assert cells["D"][2:5] == [f"> {mean:.1f} (2/5)", f"< {speed_up:.2f}", "0 of 5"]
    assert cells["Pooled"][1:3] == ["reference", "-"]
    assert report.frame.set_index("group").time["D"] == times["D"].mean()
    ratio = stats.gmean(times["B"] / times["A"])
    assert re.fullmatch(
        r"No winner .* A is ahead in time .*, but its lead over B is not significant\.", report.verdict[0]
    )
    assert report.verdict[1].startswith(f"The runner-up, B, needs {ratio:.2f} times as long")
    assert report.verdict[2].startswith(f"The baseline C needs {stats.gmean(times['C'] / times['A']):.2f} times as")
    assert (
        report.verdict[3] == f"A has a mean accuracy of {100 * late['A'].mean():.1f} % over the last fifth of the run."
    )


@pytest.mark.parametrize(
    ("labels", "seeds", "options", "wanted"),
    [
        ("ACD", 5, {"baseline": "D"}, r"^A is significantly the best of 3 .*\)\. The baseline D needs more than"),
        ("AC", 1, {}, r"^No winner .* no difference could be tested\. .* C, needs 3\.10 times .* at least 5 seeds"),
        (
            "ABC",
            2,
            {},
            r"2 seeds\), but its lead over B is not significant\. .* C is behind, but not significantly after",
        ),
        ("A", 5, {}, "^A is the only method"),
        ("AC", 5, {"target": 0.99}, "^No method reaches 99 % validation accuracy. A is sig.* in mean accuracy over "),
        ("AC", 5, {"target": 1, "metric": "loss"}, "^The initial model already reaches loss <= 1"),
        ("CA", 5, {"target": None, "metric": "loss"}, r"^A is sig.* in mean loss over .* C, is 0\.\d+ behind"),
        (
            "CA",
            5,
            {"target": None},
            r"^A is significantly the better of 2 methods in mean accuracy over the last fifth",
        ),
        ("AD", 5, {"target": 0.6}, "D, never reaches the target, which A reaches with 5 of 5 seeds"),
        (["Pooled", "C", "A"], 5, {"target": None, "metric": "loss"}, "^A is significantly the better of 2"),
        ("AC", 5, {"failed": ["E"]}, r"\. E has failed"),
    ],
)
def test_the_verdict_says_what_is_decided(groups, labels, seeds, options, wanted):
    assert re.search(wanted, verdict(only(groups, labels, seeds), **options))


def test_other_seeds_are_not_paired(groups, runs):
    assert "the seeds are not paired" in verdict({"A": groups["A"], "C": runs(TIMES["C"][:2], first_seed=5)})


def test_a_diverged_method_does_not_compete_by_its_metric(groups, runs):
    wild = runs([1, 2], columns={"loss": np.where(SECONDS < 50, 1, 1e9)})
    text = verdict(only(groups, "AC") | {"Wild": wild}, target=0.999)
    assert re.search(
        "A is significantly the better of 2 ranked methods in mean accuracy .* beats C .* Wild has diverged", text
    )
    assert verdict({"Wild": wild}, target=0.999) == "Nothing is ranked, because Wild has diverged."


@pytest.mark.parametrize(("limit", "name"), [("bytes", "traffic"), ("joules", "energy"), ("rounds", "rounds")])
def test_the_budget_chooses_the_cost(runs, limit, name):
    settings = {"time_limit": None, limit: 100, "summary": {"stopped": limit}, "columns": {"joules": SECONDS}}
    assert verdict({each: runs(TIMES[each][:3], **settings) for each in "AC"}).startswith(f"{WINNER} {name} to")


def test_rounds_decide_if_a_method_has_used_them_up_before_the_other_reached_the_target(runs):
    settings = {"time_limit": None, "rounds": 100, "summary": {"stopped": "rounds"}}
    hasty = runs([999] * 3, columns={"time": SECONDS / 100}, **settings)
    assert verdict({"hasty": hasty, "A": runs([10, 11, 12], **settings)}).startswith(f"{WINNER} rounds to")


def test_a_run_that_gives_up_counts_with_the_whole_budget(runs):
    report = make_report({"a": runs([999], time_limit=500, summary={"stopped": "patience"})}, target=0.5)
    assert report.rankings["time"].estimates["a"].value == pytest.approx(500)


def test_evaluations_in_a_row_ignore_a_lucky_one(runs):
    lucky = {"a": runs([1], columns={"val_accuracy": np.isin(SECONDS, [3, 7, 8, 20, 21, 22, 99, 100]) * 1.0})}
    reports = [make_report(lucky, target=0.5, in_a_row=count) for count in (1, 2, 3, 4, 500)]
    assert [each.rankings["time"].samples["a"]["0"][:2] for each in reports] == [
        (3, False), (7, False), (20, False), (100, True), (100, True),
    ]  # fmt: skip
    assert all("3 evaluations in a row" in text for text in (reports[2].verdict[0], reports[2].text("markdown")))
    with pytest.raises(ConfigError, match="in_a_row=0"):
        make_report(lucky, in_a_row=0)


def test_the_terminal_has_one_table_of_100_columns(groups, capsys):
    long = {f"{label}, {'strategy.a_long_setting=0.001, ' * 2}": runs for label, runs in groups.items()}
    report = make_report(long, target=[0.5, 0.4], baseline=next(iter(long)))
    report.print()
    lines = capsys.readouterr().out.splitlines()
    assert report.verdict[0].startswith(lines[0].strip())
    assert max(map(len, lines)) <= 100
    assert sum(line.startswith("group") for line in lines) == 1
    assert repr(report).split() == " ".join(lines).split()


def test_pages_have_the_percentages_of_the_terminal(groups, monkeypatch):
    monkeypatch.setattr("fedsim.report.writing.page._other_figures", lambda *_: [])
    monkeypatch.setattr("fedsim.report.writing.page.as_png", lambda *_: b"")
    report = make_report([groups["A"][0].path.parent], target=0.5)
    figure = report.figure()
    for page in (report._repr_html_(figure), report._page(figure, {}, {})):
        assert "<th>time to 50 % [s]</th>" in page
        assert "<th>late accuracy [%]</th>" in page
        assert "<caption>" not in page  # it would not wrap at the window's edge
    assert "late accuracy" in report.overview.columns


def test_files_begin_with_the_verdict_and_labels_stay_text(groups, tmp_path: Path, capsys, monkeypatch):
    monkeypatch.setattr("fedsim.report.writing.page._other_figures", lambda *_: [])
    label = "=[b]<i>*x*|"
    folders = [str(groups[each][0].path.parent) for each in ("A", "Pooled")]
    words = ["report", *folders, "--out", str(tmp_path), "--target", "0.5", "--label", f"fedavg={label}"]
    assert main([*words, "--in-a-row", "2", "--html"]) == 0
    assert capsys.readouterr().out.startswith(f"{label} is the only method")
    page = (tmp_path / "report.html").read_text("utf-8")
    assert "<i>" not in page
    assert page.index("is the only method") < page.index("<table")
    with (tmp_path / "report_ranking.csv").open() as file:
        assert next(csv.DictReader(file))["group"] == f"'{label}"
    assert main([*words, "--format", "markdown"]) == 0
    printed, written = capsys.readouterr().out, (tmp_path / "report.md").read_text("utf-8")
    assert written.startswith(r"=[b]&lt;i>\*x\*\| is the only method")
    assert written.splitlines()[-1] == printed.splitlines()[-1]
    assert "only method" not in printed


def test_the_verdict_counts_names_that_do_not_fit_a_line(groups, runs):
    assert " E, F, G, H, I and J have failed" in verdict(only(groups, "AC"), failed=list("EFGHIJ"))
    assert " 3 methods have failed" in verdict(only(groups, "AC"), failed=[30 * each for each in "EFG"])
    assert "Too many runs miss" in verdict({"A": runs([10, 999]), "B": runs([20, 999])})


def test_needed_seeds_are_rounded_up_to_coarser_steps():
    assert [_rounded(each) for each in (7, 19, 21, 41, 51, 91)] == [7, 19, 25, 45, 60, 100]


def test_a_noisy_method_behind_a_beaten_one_is_not_marked_but_named(runs):
    times = {"A": [10, 13, 21, 8, 16], "steady": [13, 17, 27, 10, 21], "noisy": [5, 60, 15, 40, 30]}
    report = make_report({label: runs(each) for label, each in times.items()}, target=0.5)
    assert [row[:2] for row in report.overview.rows] == [["A", "best"], ["steady", "worse"], ["noisy", "behind"]]
    assert report.verdict[0].startswith("No winner is established: A is ahead")
    assert report.verdict[2] == "noisy is behind, but not significantly."
    assert report.rankings["time"].first == ["A", "noisy"]


def test_a_full_table_keeps_each_row_in_one_line():
    names = ["group", "place", "time to 0.75 [s]", "speed-up over FedAvg", "wins", "p", "late accuracy"]
    numbers = ["16.7 (11.4 to 24.3)", "1.56 (1.02 to 2.39)", "10 of 10", "< 0.001", "0.8023 ± 0.0162"]
    rows = [["FedAvg, deadline", "not significant", *numbers], ["DFedSAM-MGS", "", *numbers]]
    print_verdict([], TextTable("", names, rows), file := io.StringIO())
    assert re.search("FedAvg, deadline +not significant .* 0.8023", file.getvalue())
