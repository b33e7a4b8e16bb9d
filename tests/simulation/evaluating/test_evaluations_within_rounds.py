"""``eval_every=auto`` adds evaluations within the rounds of asynchronous methods, and changes nothing else."""

import signal

import numpy as np
import pandas as pd
import pytest
from support import every_strategy
from support.written_runs import made_up_run

import fedsim
from fedsim.plots.bands import evaluations
from fedsim.report import make_report
from fedsim.report.computed.choice import Criterion
from fedsim.report.computed.late import late_mean
from fedsim.report.computed.targets import Target, cost_to_target
from fedsim.strategies.fedasync import FedAsync

ROUNDS = fedsim.Stop(rounds=8)


def run(stop=ROUNDS, lr=0.05, **more):
    strategy = FedAsync(fedsim.LocalSGD(lr=lr, steps=2))
    return fedsim.simulate(strategy, fedsim.Quadratic(), stop=stop, clients=20, cohort=10, **more)


def test_the_rows_follow_from_the_times_at_which_models_are_published():
    published = []
    auto = run(observer=lambda sim: published.append((sim.now, sim.version, sim.round)))
    expected = [(0, 0, 0)]
    for time, version, round in published:
        last_time, last_version, last_round = expected[-1]
        if round > last_round or (version > last_version and time > 1.05 * last_time):
            expected.append((time, version, round))
    assert list(auto.metrics[["time", "version", "round"]].itertuples(index=False, name=None)) == expected
    assert len(expected) > 20


@pytest.mark.parametrize(
    ("name", "has_more_rows"),
    [
        *((name, True) for name in ("fedasync", "fedcompass", "fedat", "dadao")),
        *((name, False) for name in ("fedavg", "scaffold", "dfedavg", "hierfavg", "masha1", "svrs", "centralized")),
    ],
)
def test_training_and_the_rows_of_rounds_are_those_of_one_evaluation_per_round(name, has_more_rows, tmp_path):
    words = [*every_strategy.SMALLEST.get(name, ["problem=quadratic", "clients=8", "cohort=4"]), "rounds=3"]
    auto = every_strategy.run(name, *words, out=tmp_path / "auto")
    plain = every_strategy.run(name, *words, "eval_every=1", out=tmp_path / "plain")
    for key in ("model_sha256", "events_sha256"):
        assert auto.manifest[key] == plain.manifest[key]
    pd.testing.assert_frame_equal(auto.metrics.drop_duplicates("round", ignore_index=True), plain.metrics)
    assert (len(auto.metrics) > len(plain.metrics)) == has_more_rows


@pytest.mark.parametrize("patience", [1, 2, 4])
def test_patience_counts_the_evaluations_of_rounds(patience):
    stop = fedsim.Stop(rounds=200, patience=patience)
    auto, plain = run(stop, lr=0.5), run(stop, lr=0.5, eval_every=1)
    assert auto.summary["stopped"] == "patience"
    assert auto.manifest["model_sha256"] == plain.manifest["model_sha256"]
    assert auto.summary["best"]["metrics"]["distance"] == auto.metrics["distance"].min()


@pytest.mark.parametrize("updates", [3, 17, 34])
def test_a_resumed_run_has_the_same_rows(updates, tmp_path):
    def interrupt(sim):
        if sim.updates == updates:
            signal.raise_signal(signal.SIGINT)

    stop = fedsim.Stop(rounds=200, patience=4)
    with pytest.raises(KeyboardInterrupt):
        run(stop, lr=0.5, out=tmp_path / "run", observer=interrupt)
    resumed = run(stop, lr=0.5, out=tmp_path / "run", resume=True)
    pd.testing.assert_frame_equal(resumed.metrics, run(stop, lr=0.5).metrics)


def test_a_grid_of_time_gets_no_further_rows():
    times = run(eval_seconds=0.25).metrics["time"].to_numpy()
    assert times[:-1] == pytest.approx(0.25 * np.arange(len(times) - 1))


@pytest.mark.parametrize("stop", [ROUNDS, fedsim.Stop(time_limit=1.3)])
def test_tables_and_figures_by_rounds_are_those_of_one_evaluation_per_round(stop):
    auto, plain = run(stop), run(stop, eval_every=1)
    np.testing.assert_array_equal(evaluations(auto, "round", "distance"), evaluations(plain, "round", "distance"))
    assert late_mean(auto, "distance") == late_mean(plain, "distance")
    level = float(auto.metrics["distance"].iloc[3])
    rounds = [
        make_report({"A": [each]}, target=level).comparison.summaries[0]["A"].rounds.mean for each in (auto, plain)
    ]
    assert rounds == [plain.metrics.query(f"distance <= {level}")["round"].iloc[0]] * 2


def test_rounds_to_a_target_are_counted_at_the_ends_of_rounds():
    def rounds_to(level, accuracies):
        made_up = made_up_run(accuracy=accuracies, round=[0, 0, 1, 1, 2, 2], version=[0, 3, 10, 14, 20, 22])
        cost = cost_to_target(made_up, Target("accuracy", "accuracy", level, False), "round")
        speed = Criterion("accuracy", True, "speed", level, cost="rounds", horizon=3).score(made_up)
        return cost.value, cost.missed, pytest.approx(speed)

    assert rounds_to(0.5, [0.1, 0.6, 0.4, 0.3, 0.7, 0.2]) == (2, False, 0.4)
    assert rounds_to(0.5, [0.1, 0.2, 0.4, 0.3, 0.4, 0.9]) == (3, False, 0.3)
    assert rounds_to(0.5, [0.1, 0.9, 0.4, 0.9, 0.4, 0.3]) == (2, True, 0.3)


def test_another_word_is_refused():
    with pytest.raises(fedsim.ConfigError, match="eval_every=often: must be auto or a whole number >= 0"):
        run(eval_every="often")
