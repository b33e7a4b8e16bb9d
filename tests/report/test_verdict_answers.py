"""The verdict says who is first, how far ahead of the baseline, and at what accuracy, in one case or in several."""

from __future__ import annotations

import io
import re

import numpy as np
import pytest
from scipy import stats
from support.written_runs import made_up_run

from fedsim.core.messages.warning_kinds import AT_EDGE, Warned
from fedsim.report.making import report_of_cases
from fedsim.report.wording.opening import verdict_lines
from fedsim.report.wording.tables import TextTable
from fedsim.report.writing.figures import _ratio_key
from fedsim.report.writing.terminal import print_verdict
from fedsim.runs.grouping.cases import Case

SECONDS = np.arange(101.0)
FAST, CLOSE, SLOW = np.array([10, 13, 21, 8, 16]), np.array([11, 12, 23, 8, 16]), np.array([31, 38, 66, 25, 47])
NEVER = [999] * 5


def runs(times, end=0.75):
    """Runs that jump to about the accuracy ``end`` at their times."""
    noise = np.random.default_rng(sum(times)).permutation([0, 0.004, -0.004, 0.002, -0.002])
    about = {"config": {"time_limit": 100}, "summary": {"stopped": "time_limit"}, "time": SECONDS, "version": SECONDS}
    return [
        made_up_run(seed=seed, val_accuracy=(curve := np.where(time <= SECONDS, end + noise[seed], 0.3)), **about,
                    accuracy=curve)
        for seed, time in enumerate(times)
    ]  # fmt: skip


def report(*cases, **options):
    """The report of one case or of two scenarios. The first method is the baseline."""
    names = ["IID", "Skewed"] if cases[1:] else [""]
    made = [
        Case(name, groups=each, targets=[0.5], baseline=next(iter(each)))
        for name, each in zip(names, cases, strict=True)
    ]
    return report_of_cases(made, lambda _: None, **options)


def verdict(*cases, **options):
    return " ".join(report(*cases, **options).verdict)


TIE = {"FedAvg": runs(SLOW, 0.8), "FedBuff": runs(FAST), "Ours": runs(CLOSE, 0.76)}
EQUAL = {"FedAvg": runs(FAST), "Ours": runs(FAST, 0.8)}
WON = {"FedAvg": runs(2 * CLOSE), "Ours": runs(FAST, 0.8)}


def test_a_tie_of_the_best_two_hides_neither_the_baseline_nor_the_most_accurate_method():
    low, high = np.exp(stats.ttest_rel(np.log(SLOW), np.log(FAST)).confidence_interval())
    assert report(TIE).verdict[2:4] == [
        f"The baseline FedAvg needs {stats.gmean(SLOW / FAST):.2f} times as long "
        f"(95 % confidence interval {low:.2f} to {high:.2f}), which is significant.",
        "FedAvg has significantly the best accuracy over the last fifth of the run (80.0 %); "
        "Ours is 4.00 points behind.",
    ]


def test_a_winner_is_given_with_its_accuracy():
    assert "Ours also has significantly the best accuracy" in verdict(WON)
    worse = {"FedAvg": runs(SLOW, 0.8), "Other": runs(2 * CLOSE, 0.801), "Ours": runs(FAST)}
    assert "Ours has a mean accuracy of 75.0 % over the last fifth of the run; that of Other is sig" in verdict(worse)


def test_several_cases_give_ranges_and_where_the_baseline_is_beaten():
    least, most = stats.gmean(2 * CLOSE / FAST), stats.gmean(SLOW / FAST)
    text = verdict(TIE, WON)
    assert f"FedAvg needs between {least:.2f} and {most:.2f} times as long; this is significant in each case." in text
    assert "FedAvg has significantly the best accuracy in IID, Ours in Skewed; the next method is between 4" in text
    assert "this is significant only in IID." in verdict(WON, {"FedAvg": runs(CLOSE), "Ours": runs(FAST)})
    assert "best accuracy" not in verdict(WON, WON)


def test_the_range_of_gaps_is_ordered_by_number_and_not_as_text():
    cases = [{"FedAvg": runs(factor * np.array([4, 5, 6, 7, 8])), "Ours": runs([4, 5, 6, 7, 8])} for factor in (3, 12)]
    for order in (cases, cases[::-1]):
        assert "FedAvg, needs between 3.00 and 12.0 times as long" in verdict(*order)


def test_equal_methods_have_no_lead_and_no_runner_up():
    for text in (verdict(EQUAL), verdict(EQUAL, EQUAL), verdict(*[EQUAL | {"Third": runs(SLOW)}] * 2)):
        assert re.search("FedAvg and Ours are identical .* Ours has significantly the best accuracy", text)
        assert not re.search("runner-up|lead|No difference", text)
    assert f"The runner-up, FedAvg, needs {stats.gmean(2 * CLOSE / FAST):.2f} times as long in Skewed" in verdict(
        EQUAL | {"Third": runs(SLOW)}, dict(reversed(WON.items()))
    )


@pytest.mark.parametrize("cases", [[TIE], [TIE, TIE]])
def test_the_answers_stay_within_six_lines_beside_a_caveat_and_the_rest_moves_to_the_details(cases):
    edges = [Warned(f"{each} is {AT_EDGE}", AT_EDGE) for each in "AB"]
    crowded = report(*cases, warnings=edges, caveats=[" ".join(["doubt"] * 22)])
    text, details = " ".join(crowded.verdict), crowded._markdown().partition("## Details")[2]
    assert len(verdict_lines(text)) == 6
    assert re.search("baseline FedAvg needs .* FedAvg has significantly the best .* edge .* However, doubt", text)
    assert ("runner-up" in text, "runner-up" in details) == (False, True)


def test_a_method_that_never_reaches_the_target_is_said_to_do_so_in_all_outputs():
    made = report({"A": runs([40, 999, 90, 999, 70]), "B": runs([30, 999, 999, 95, 999]), "Slow": runs(NEVER)})
    assert "Slow never reaches the target; with the whole budget" in " ".join(made.verdict)
    assert made.overview.rows[-1][:2] == ["Slow", "misses target"]
    for text in (made._paper_latex(), _ratio_key(made._outcomes)):
        assert "arget never reached, but not significantly worse: Slow" in text


def test_the_legend_has_only_the_intervals_of_its_table():
    assert report(TIE).overview.heading.startswith("± and (a to b): 95 % confidence interval. Means with (a to b)")
    misses = report({"A (1 to 2)": runs([40, 999, 90]), "B": runs([30, 999, 999])})
    assert misses.overview.heading.startswith("±: 95 % confidence interval. A run that misses")
    names = ["group", "place", "time to 0.5", "speed-up", "another speed-up", "late accuracy"]
    rows = [["A long label of a method", "not significant", *["16.7 (11.4 to 24.3)"] * 3, "0.80 ± 0.01"]]
    print_verdict([], TextTable("± and (a to b): 95 % confidence interval. Late.", names, rows), file := io.StringIO())
    assert ("±" in file.getvalue(), "\n(a to b): 95 % confidence interval." in file.getvalue()) == (False, True)


def test_several_cases_give_the_accuracy_of_their_leaders():
    lower = {"FedAvg": runs(2 * CLOSE, 0.6), "Ours": runs(FAST, 0.7)}
    assert "reaches the target first is between 70.0 % and 80.0 % over the last fifth" in verdict(WON, lower)


def test_a_study_that_ranks_by_its_metric_says_that_the_initial_model_reaches_the_target_only_if_it_does():
    texts = [
        " ".join(report_of_cases([Case(groups=WON, targets=[level], rank_by="late")], lambda _: None).verdict)
        for level in (0.2, 0.5, 0.9)
    ]
    assert [re.findall("^The initial model already|^No method", each) for each in texts] == [
        ["The initial model already"], [], ["No method"]
    ]  # fmt: skip


def test_a_significant_ratio_is_not_rounded_to_one():
    def at(times):
        columns = {"version": [0, 1, 2], "accuracy": [0.1, 0.1, 0.9]}
        return [made_up_run(seed=seed, time=[0, time - 1e-4, time], **columns) for seed, time in enumerate(times)]

    text = verdict({"A": at(FAST * (1.0008 + 1e-5 * np.arange(5))), "B": at(1.0 * FAST)})
    assert "needs 1.00082 times as long" in text


def test_a_leader_that_has_diverged_is_named_so_at_once_and_gets_no_advice_on_seeds():
    def wild(seed):
        return made_up_run(seed=seed, time=[0.0, 5 + seed, 100], val_accuracy=[0.1, 0.6, 0.1], accuracy=[0.1, 0.6, 0.1],
                           loss=[2, 1, 1e9], version=[0, 1, 2])  # fmt: skip

    text = verdict({"A": runs([40, 6, 90]), "Wild": list(map(wild, range(3)))})
    assert re.match("No winner is established: Wild, which has diverged, is ahead .* not significantly ahead", text)
    assert "new study" not in text


def test_equal_leaders_with_a_distant_but_not_significant_rival_get_a_whole_sentence():
    text = verdict({"A": runs([40, 6, 90]), "B": runs([5, 6, 7]), "C": runs([5, 6, 7])})
    assert re.match("No winner is established: B and C are identical .*, but are not significantly ahead of all", text)


def test_the_legend_says_when_a_ratio_lacks_the_seeds_with_which_both_miss():
    both, either = ({"A": runs([40, 999, 90]), "B": runs(times)} for times in ([30, 999, 50], [999, 30, 50]))
    assert ["both methods miss" in report(each).overview.heading for each in (both, either)] == [True, False]
