"""The experiment on the verdict's error rates: its counting, its tables, and its pages."""

import numpy as np
import pandas as pd
import pytest
from support.written_runs import made_up_run

from experiments.verdict.pages import by_scenario, ranges
from experiments.verdict.studies import BEST_RATE, Studies, outcomes
from experiments.verdict.tables import HERE, SETTINGS, make_table, read_table, write_table
from fedsim import load
from fedsim.report.computed.choice import criterion_for
from fedsim.runs.grouping.paired import Value


def run_with(seed, time, last=0.9):
    curve = [0.1, 0.8, last]
    return made_up_run(seed=seed, time=[0.0, time, 1000.0], val_accuracy=curve)


def test_a_verdict_is_judged_by_the_true_times():
    noise = {"A": [1.0, 1.02, 0.98], "B": [1.01, 0.98, 1.01]}
    samples = {
        name: {str(at): Value(time * each) for at, each in enumerate(noise[name])}
        for name, time in (("A", 4), ("B", 2))
    }
    right = {"true_winner": 1, "false_winner": 0, "false_difference": 0, "winner_if_equal": 0, "difference_if_equal": 0}
    assert outcomes(samples, {"A": 4, "B": 2}, "A") == right | {"contained": 1}
    wrong = {name: not each for name, each in right.items()}
    assert outcomes(samples, {"A": 2, "B": 3}, "A") == wrong | {"contained": 0}


def test_the_mean_of_drawn_seeds_varies_as_that_of_new_ones():
    rng = np.random.default_rng(0)
    logs = rng.normal(3, 0.3, 20)
    studies = Studies(
        {"M": {0.1: {seed: run_with(seed, np.exp(each)) for seed, each in enumerate(logs)}}}, "val_accuracy", 0.8
    )
    samples = [studies.sample("M", 0.1, rng.choice(20, 10, replace=False).tolist()) for _ in range(2000)]
    means = [np.log([each.value for each in sample.values()]).mean() for sample in samples]
    assert np.std(means) == pytest.approx(logs.std(ddof=1) / np.sqrt(10), rel=0.05)


def test_the_tuning_of_each_study_counts():
    def grid(factor):
        """The slower rate takes twice as long, and ends higher."""
        rates = {0.1: (2 * factor, 0.9), 1.0: (factor, 0.85)}
        return {
            rate: {seed: run_with(seed, time * (1 + seed), last) for seed in range(8)}
            for rate, (time, last) in rates.items()
        }

    studies = Studies({"A": grid(10), "B": grid(5)}, "val_accuracy", 0.8)
    assert studies.true_times["A"] == pytest.approx(2 * studies.true_times["B"])
    lost = [studies.shares(by, "A", 3, draws=5)["time_lost"] for by in ("final", "speed", BEST_RATE)]
    assert lost == pytest.approx([1, 0, 0])


def test_a_stored_table_ranks_its_runs_as_their_folders_do(tmp_path, monkeypatch):
    scenario = SETTINGS["scenarios"]["mild"] | {"rates": [0.1, 30.0]}
    scenario["settings"] = scenario["settings"] | {"time_limit": 4}
    monkeypatch.setitem(SETTINGS, "scenarios", {"mild": scenario})
    monkeypatch.setitem(SETTINGS, "methods", {"FedAvg": {"strategy": "fedavg"}})
    write_table(make_table("mild", 1, tmp_path / "runs"), tmp_path / "table.parquet")
    stored = [runs[0] for runs in read_table(tmp_path / "table.parquet", 4)["FedAvg"].values()]
    real = sorted(load(tmp_path / "runs/mild/FedAvg"), key=lambda run: run.setting("local.lr"))
    criterion = criterion_for(real, "speed", None, None, 0.3, print)
    assert list(map(criterion.score, stored)) == pytest.approx(list(map(criterion.score, real)))
    assert list(map(criterion.has_diverged, stored)) == list(map(criterion.has_diverged, real)) == [False, True]


@pytest.mark.parametrize("name", SETTINGS["scenarios"])
def test_a_table_has_the_whole_grid(name):
    keys = pd.read_parquet(HERE / f"{name}.parquet", columns=["method", "rate", "seed"]).drop_duplicates()
    rates = SETTINGS["scenarios"][name]["rates"]
    assert (set(keys.method), set(keys.rate)) == (set(SETTINGS["methods"]), set(rates))
    assert len(keys) == len(SETTINGS["methods"]) * len(rates) * SETTINGS["seeds"]


def test_the_pages_have_the_stored_results():
    results = pd.read_csv(HERE / "results.csv")
    assert by_scenario(results, seeds=5) in (HERE / "README.md").read_text()
    assert ranges(results) in (HERE / "README.md").read_text()
