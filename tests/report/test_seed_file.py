"""A reader can recompute the tests of a report from ``report_seeds.csv`` alone."""

from __future__ import annotations

import io
from dataclasses import replace
from itertools import combinations

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from support.written_runs import made_up_run, write_run

from fedsim.cli.main import main
from fedsim.report.making import report_of_cases
from fedsim.report.writing.pair_files import ablation_csv, claims_csv
from fedsim.report.writing.seed_file import SEEDS_FILE, seeds_csv
from fedsim.runs.grouping.cases import Case, Claim

SECONDS = np.arange(0.0, 101.0, 2)
A, B, C = [10, 14, 22, 8, 16], [12, 12, 26, 10, 20], [32, 38, 66, 26, 48]


def runs(times, first_seed=0, folds=1, exploded=False, **about):
    """Runs that reach an accuracy of 0.5 at their times. Each fold takes 4 s longer than the one before."""
    made = []
    for seed, time in enumerate(times, first_seed):
        for fold in range(folds):
            curve = SECONDS / (SECONDS + time + 4 * fold * (seed + 1))
            summary = {"stopped": "time_limit"} | ({"fold": fold, "folds": folds} if folds > 1 else {})
            columns = {"accuracy": curve, "val_accuracy": curve, "time": SECONDS, "version": SECONDS}
            columns["loss"] = np.where(SECONDS > 50, 1e9 if exploded else 0.5, 1.0)
            made.append(made_up_run(seed=seed, config={"time_limit": 100}, summary=summary, **columns, **about))
    return made


def read(text):
    return pd.read_csv(io.StringIO(text), float_precision="round_trip").fillna({"target": -1})


def two_sided(ours, theirs, is_ratio):
    """Return the p-value and the mean difference of two groups' rows, by the rules of the manual."""
    ours, theirs = (
        each.groupby("seed").agg({"value": "mean", "step": "mean", "missed": "any"}) for each in (ours, theirs)
    )
    scale, common = np.log if is_ratio else np.array, ours.index.intersection(theirs.index)
    if 2 * len(common) <= min(len(ours), len(theirs)):
        test = stats.ttest_ind(scale(ours.value), scale(theirs.value), equal_var=False)
        return test.pvalue, test.statistic
    telling = common[~(ours.missed[common] & theirs.missed[common])]
    ours, theirs = ours.loc[telling], theirs.loc[telling]
    gaps = scale(ours.value) - scale(theirs.value)
    ahead, behind = (ours, theirs) if gaps.mean() < 0 else (theirs, ours)
    if len(gaps) < 2 or (ahead.missed & (ahead.value < behind.value)).any():
        return 1.0, gaps.mean()
    error = stats.sem(gaps)
    if min(np.ptp(gaps), np.ptp(ours.value - theirs.value)) < 1e-9:
        variance = sum(np.mean((each.step / (each.value if is_ratio else 1)) ** 2) for each in (ours, theirs)) / 12
        error = max(error, np.sqrt(variance / len(gaps)))
    return 2 * stats.t.sf(abs(gaps.mean()) / error, len(gaps) - 1), gaps.mean()


def p_values(rows, by="group"):
    """Return ``p_holm`` and ``p`` of each ordered pair in the rows of one ranking."""
    groups, sign = dict(iter(rows[rows.ranked].groupby(by))), 1 if rows.better.iloc[0] == "larger" else -1
    tests = {
        pair: two_sided(*map(groups.get, pair), rows.compared_by.iloc[0] == "ratio") for pair in combinations(groups, 2)
    }
    in_order = sorted(tests, key=lambda pair: tests[pair][0])
    holm = np.maximum.accumulate([min(1, (len(tests) - rank) * tests[pair][0]) for rank, pair in enumerate(in_order)])
    tests |= {pair[::-1]: (p, -gap) for pair, (p, gap) in tests.items()}
    found = {}
    for pair, corrected in zip(in_order, holm, strict=True):
        p = corrected
        for label in pair:
            own = [tests[label, other] for other in groups if other != label]
            if all(sign * gap > 0 for _, gap in own):
                p = min(p, max(each for each, _ in own))
        found[pair] = found[pair[::-1]] = corrected, p
    return found


STUDIES = {
    "plain": {"A": runs(A), "B": runs(B), "C": runs(C)},
    "misses": {"A": runs([10, 14, 999, 8, 16]), "B": runs([60, 999, 999, 50, 70]), "C": runs([999] * 5)},
    "folds": {"A": runs(A, folds=3), "B": runs(B, folds=3), "C": runs([32, 38, 90, 26, 48], folds=3)},
    "equal differences": {"A": runs([10] * 3), "B": runs([12] * 3), "C": runs([20] * 3)},
    "equal differences of unequal times": {"A": runs(A), "B": runs(np.add(A, 2))},
    "unpaired": {"A": runs(A), "C": runs(C[:4], first_seed=7)},
    "outsiders": {"A": runs(A), "C": runs(C), "Wild": runs(B, exploded=True), "Open": runs(B, finished=False)},
}


@pytest.mark.parametrize("name", STUDIES)
def test_the_file_gives_the_p_values_of_the_rankings(name):
    case = Case(groups=STUDIES[name], targets=[0.5, 0.6], baseline="A")
    report = report_of_cases([case], lambda _: None)
    rows, tested = read(seeds_csv(report._outcomes, ())), read(report._ranking_csv()).dropna(subset="p")
    assert {"time", "rounds", "bytes", "late", "final"} == set(tested.measure) == set(rows.measure)
    assert len(rows) == 8 * sum(map(len, case.groups.values()))
    for (measure, target), pairs in tested.groupby(["measure", "target"]):
        found = p_values(rows[(rows.measure == measure) & (rows.target == target)])
        for each in pairs.itertuples():
            assert (each.p_holm, each.p) == pytest.approx(found[each.group, each.versus], rel=1e-6)


def test_the_file_gives_the_tests_of_a_varied_setting_and_of_claims():
    claim = Claim("M is faster", "M", ["N"], "updates", cases=["=IID, alpha=1"])
    case = Case("=IID", "alpha", targets=[0.5], claims=[claim])
    times = {"1": (A, C), "2": (B, B), "3": (C, A)}
    cases = [replace(case, value=value, groups={"M": runs(m), "N": runs(n)}) for value, (m, n) in times.items()]
    report = report_of_cases(cases, lambda _: None)
    rows = read(seeds_csv(report._outcomes, report.claims))
    assert set(rows.scenario) == {"'=IID"}
    for each in pd.read_csv(io.StringIO(ablation_csv(report._ablations))).itertuples():
        found = p_values(rows[(rows.measure == each.measure) & (rows.group == each.group)], by="case")
        assert (each.p_holm, each.p) == pytest.approx(
            found[f"'=IID, alpha={each.value}", f"'=IID, alpha={each.versus}"]
        )
    (stated,) = pd.read_csv(io.StringIO(claims_csv(report.claims))).itertuples()
    updates = np.log(rows[rows.measure == "updates"].pivot(index="seed", columns="group", values="value"))
    interval = np.exp(stats.ttest_rel(updates.N, updates.M).confidence_interval())
    assert [stated.lead_low, stated.lead_high] == pytest.approx(interval)


def test_a_file_of_the_user_stays_and_blocks_nothing(tmp_path, capsys):
    write_run(tmp_path / "0")
    path = tmp_path / SEEDS_FILE
    path.write_text("mine")
    for options in ([], ["--overwrite"]):
        assert main(["report", str(tmp_path), *options]) == 0
        assert (path.read_text(), f"{SEEDS_FILE}: is not fedsim" in capsys.readouterr().err) == ("mine", True)
    path.unlink()
    for label in ("First", "=1+1"):
        assert main(["report", str(tmp_path), "--label", f"fedavg={label}"]) == 0
    assert set(pd.read_csv(path).group) == {"'=1+1"}
    assert SEEDS_FILE not in capsys.readouterr().err
